"""A time in the wrong unit, or in place of an offset, is noticed however the number is written."""

from datetime import UTC, datetime

import numpy as np
import pytest

from millpond import TopicPartition, embedded
from millpond.cli.texts import time_of
from millpond.errors import InvalidRequest, OffsetOutOfRange
from millpond.tasks import App
from millpond_gateway.http.operations import milliseconds_of

SECONDS = 1_801_011_200
"""Its digits begin like the ISO 8601 date 1801-01-12."""
MILLISECONDS = SECONDS * 1000 + 123
OTHER_UNITS = (SECONDS, MILLISECONDS * 1000, MILLISECONDS * 1_000_000)
REJECTED = (TypeError, ValueError, InvalidRequest, OffsetOutOfRange)


def spellings(*numbers):
    kinds = (int, float, str, np.int64, np.uint64, np.float64, np.float32)
    whole = [kind(number) for number in numbers for kind in kinds]
    return [*whole, *(number + 0.5 for number in numbers), *(f"{number}.5" for number in numbers)]


def accepted(call, values):
    found = []
    for value in values:
        try:
            call(value)
        except REJECTED:
            continue
        found.append(value)
    return found


@pytest.fixture
def filled(sync_client, name):
    """A topic of one partition with five records."""
    sync_client.admin.create_topic(name, partitions=1)
    with sync_client.producer() as producer:
        producer.send_many(name, [b"x"] * 5)
    return name


def test_a_time_is_rejected_as_an_offset(sync_client, filled):
    admin = sync_client.admin

    def start(value):
        with sync_client.consumer(filled, start=value, stop="end") as consumer:
            list(consumer)

    def seek(value):
        with sync_client.consumer(filled) as consumer:
            consumer.seek(filled, 0, offset=value)
            consumer.poll(timeout=30)

    with sync_client.consumer(filled, group=filled, stop=2) as consumer:
        list(consumer)
    times = [*spellings(MILLISECONDS, *OTHER_UNITS), datetime.now(UTC).date(), np.datetime64(SECONDS, "s")]
    calls = {
        "reset": lambda value: admin.reset_offsets(filled, filled, to=value),
        "trim": lambda value: admin.trim_topic(filled, before=value),
        "start": start,
        "seek": seek,
    }
    assert {key: accepted(call, times) for key, call in calls.items()} == {key: [] for key in calls}
    assert [each.committed for each in admin.describe_group(filled).offsets] == [2]


@pytest.mark.parametrize("kind", [int, float, np.int64, np.float64])
def test_a_whole_number_of_any_type_is_an_offset(sync_client, filled, kind):
    admin, partition = sync_client.admin, TopicPartition(filled, 0)
    with sync_client.consumer(filled, group=filled) as consumer:
        consumer.poll(timeout=30)
        consumer.seek(filled, 0, offset=kind(3))
        assert consumer.poll(timeout=30)[0].offset == 3
        consumer.seek(filled, 0, offset=kind(99))  # a group continues at the end
        assert consumer.position(filled, 0) == 5
    assert admin.reset_offsets(filled, filled, to=kind(2)) == {partition: 2}
    assert admin.reset_offsets(filled, filled, to=float("inf")) == {partition: 5}
    assert admin.trim_topic(filled, before=kind(1)) == {0: 1}


def test_a_time_as_the_stop_offset_is_rejected_or_gets_a_warning(sync_client, filled, tmp_path, caplog):
    def consume(stop):
        with sync_client.consumer(filled, stop=stop) as consumer:
            assert len(list(consumer)) == 5

    with embedded.open(tmp_path) as queue:
        for call in (consume, lambda stop: list(queue.consume("group", stop=stop))):
            caplog.clear()
            assert accepted(call, [5, 10**9, 2**63 - 1]) == [5, 10**9, 2**63 - 1]
            assert not caplog.records
            times = accepted(call, spellings(MILLISECONDS, *OTHER_UNITS))
            assert [record.levelname for record in caplog.records] == ["WARNING"] * len(times)


def test_another_unit_is_rejected_as_milliseconds(sync_client, filled, tmp_path):
    admin = sync_client.admin
    task = App("times").task(name="nothing")(lambda: None)
    with (
        sync_client.producer() as producer,
        sync_client.consumer(filled) as consumer,
        embedded.open(tmp_path) as queue,
    ):
        calls = {
            "send": lambda value: producer.send(filled, b"x", timestamp=value),
            "send_many": lambda value: producer.send_many(filled, [b"x"], timestamps=[value]),
            "schedule": lambda value: producer.schedule(filled, b"x", at=value),
            "seek": lambda value: consumer.seek(filled, 0, timestamp=value),
            "list_offsets": lambda value: admin.list_offsets(filled, at=value),
            "redrive": lambda value: admin.redrive(filled, "group", since=value),
            "task": lambda value: task.using(at=value),
            "embedded schedule": lambda value: queue.schedule(b"k", b"x", at=value),
            "embedded redrive": lambda value: queue.redrive("group", since=value),
        }
        wrong = {key: accepted(call, spellings(*OTHER_UNITS)) for key, call in calls.items()}
    assert wrong == {key: [] for key in calls}


def test_another_unit_is_rejected_in_a_command_or_a_url():
    texts = [f"{number}{fraction}" for number in OTHER_UNITS for fraction in ("", ".0", ".25")]
    texts.append(f"{MILLISECONDS}.0")
    assert accepted(lambda text: time_of(text, datetime.now(UTC)), texts) == []
    assert accepted(lambda text: milliseconds_of(text, "at"), [*texts, *OTHER_UNITS]) == []
    assert time_of("20261121", datetime.now(UTC)).year == 2026


def test_a_time_as_the_start_offset_of_a_group_is_rejected_and_skips_nothing(sync_client, filled):
    for stop in "end", None:
        options = {"group": filled, "start": 1_790_000_000, "stop": stop}
        with pytest.raises(InvalidRequest), sync_client.consumer(filled, **options) as consumer:
            consumer.poll(timeout=20)
    with sync_client.consumer(filled, group=filled, stop="end") as consumer:
        assert next(consumer).offset == 0
