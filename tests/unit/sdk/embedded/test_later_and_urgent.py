"""Delays, priorities and times to live in an embedded queue, and what retention leaves for workers."""

from __future__ import annotations

import shutil
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from millpond import embedded
from millpond.embedded import scheduled, sending, upkeep
from millpond.errors import InvalidConfig
from tests.unit.sdk.embedded.taking import WAIT_SECONDS, taken

HOUR = timedelta(hours=1)


class Clock:
    """The time of day of the embedded queue, which a test moves ahead."""

    def __init__(self) -> None:
        self.ahead = timedelta()

    def __call__(self) -> int:
        return round(1000 * (time.time() + self.ahead.total_seconds()))


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    for module in (scheduled, sending, upkeep):
        monkeypatch.setattr(module, "_now_ms", made)
    return made


def entered(directory: Path, flush="commit") -> list[bytes]:
    """What has entered a queue that is not open. Opening it produces what is due."""
    with embedded.open(directory, flush=flush) as queue:
        return sorted(record.value for record in queue.consume("all", timeout=0))


@pytest.mark.parametrize("flush", ["commit", "interval"])
def test_a_message_for_later_survives_restarts_and_comes_once(directory: Path, clock: Clock, flush) -> None:
    with embedded.open(directory, flush=flush) as queue:
        queue.schedule(b"k", b"first", delay=HOUR)
        queue.schedule(None, b"second", at=datetime.now(UTC) + 3 * HOUR)
    with embedded.producer(directory) as producer:
        producer.schedule(None, b"outside", delay=3600)
    assert entered(directory, flush) == []
    clock.ahead = 2 * HOUR
    assert entered(directory, flush) == entered(directory, flush) == [b"first", b"outside"]
    clock.ahead = 4 * HOUR
    assert entered(directory, flush) == [b"first", b"outside", b"second"]


def test_a_waiting_consumer_gets_messages_in_the_order_of_their_times(directory: Path, clock: Clock) -> None:
    with embedded.open(directory) as queue:
        for hours in (3, 1, 2):
            queue.schedule(b"k", b"%d" % hours, delay=hours * HOUR)
        clock.ahead = 4 * HOUR
        records = queue.consume("g", timeout=timedelta(seconds=WAIT_SECONDS))
        found = [next(records) for _ in range(3)]
        assert [(each.value, dict(each.headers)) for each in found] == [(b"1", {}), (b"2", {}), (b"3", {})]


def test_a_kill_at_any_step_of_producing_neither_loses_nor_repeats(
    directory: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    with embedded.open(directory) as queue, embedded.producer(directory) as producer:
        queue.schedule(b"a", b"inside", delay=HOUR)
        producer.schedule(b"b", b"outside", delay=HOUR)
    copies, wait = [], scheduled.Scheduler._wait_durable

    def wait_and_copy(self, ticket) -> None:
        wait(self, ticket)
        copies.append(shutil.copytree(directory, directory.with_name(f"killed-{len(copies)}")))

    clock.ahead = 2 * HOUR
    with monkeypatch.context() as patch:
        patch.setattr(scheduled.Scheduler, "_wait_durable", wait_and_copy)
        entered(directory)
    assert len(copies) >= 3
    for copy in copies:
        entered(copy)
        assert entered(copy) == [b"inside", b"outside"]


def test_a_distant_message_keeps_no_others_on_disk_and_backups_follow(
    directory: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduled, "SPARE_RECORDS", 2)
    copy = directory.with_name("copy")
    with embedded.open(directory, partitions=1) as queue, embedded.producer(directory) as producer:
        queue.schedule(None, b"distant", delay=HOUR)
        queue.backup(copy)
        records = queue.consume("g", timeout=WAIT_SECONDS)
        for _ in range(10):
            producer.schedule(None, b"soon", delay=0)
            assert next(records).value == b"soon"
        start, end = queue._store.places.scheduled.bounds()
        assert end - start < 10
        queue.backup(copy)
        killed = shutil.copytree(directory, directory.with_name("killed"))
    clock.ahead = 2 * HOUR
    for each in (directory, copy, killed):
        assert entered(each) == [b"distant", *[b"soon"] * 10]


def test_workers_take_priorities_in_proportion_also_from_a_backup(directory: Path) -> None:
    copy = directory.with_name("copy")
    with embedded.open(directory) as queue, embedded.producer(directory) as producer:
        queue.produce_many([(None, b"normal")] * 100)
        assert queue.produce_many([(None, b"low")] * 100, priority="low")[-1] == (0, 99)
        producer.produce_many([(None, b"high")] * 100, priority="high")
        queue.backup(copy)
    for each in (directory, copy):
        with embedded.open(each) as queue, queue.worker("g", priorities={"high": 3, "low": 1}) as worker:
            messages = taken(worker, 200)
            assert Counter(message.value for message in messages[:40]) == {b"high": 30, b"low": 10}
            assert messages[0].id == "queue.high-0-0"
            for message in messages:
                message.ack()
        with embedded.open(each) as queue, queue.worker("g") as worker:
            messages = taken(worker, 100)
            assert {message.value for message in messages} == {b"normal"}
            for message in messages:
                message.ack()


def test_a_running_worker_gets_the_first_message_of_a_priority(directory: Path) -> None:
    with embedded.open(directory) as queue, queue.worker("g", retries=[timedelta(0)]) as worker:
        queue.schedule(None, b"urgent", delay=0, priority="critical")
        for attempt in (1, 2):
            (message,) = taken(worker, 1)
            assert (message.topic, message.attempt) == ("queue.critical", attempt)
            message.nack().result(WAIT_SECONDS)
        queue.produce(None, b"next")
        taken(worker, 1)[0].ack().result(WAIT_SECONDS)
        assert [letter.headers["millpond-dead-topic"] for letter in queue.dead_letters()] == [
            b"queue.critical"
        ]


def test_no_worker_gets_a_message_after_its_time_to_live(directory: Path, clock: Clock) -> None:
    with embedded.open(directory, partitions=1) as queue, embedded.producer(directory) as producer:
        queue.produce(None, b"stale", ttl=HOUR)
        producer.produce(None, b"stale", ttl=3600)
        queue.schedule(None, b"stale", delay=60, ttl=HOUR)
        queue.schedule(None, b"lives from its time on", delay=1.5 * HOUR, ttl=HOUR)
        clock.ahead = 2 * HOUR
        with queue.worker("g") as worker:
            (message,) = worker.poll(timeout=WAIT_SECONDS)
            assert message.value == b"lives from its time on"
            message.ack()
        assert not list(queue.dead_letters())


def test_options_that_make_no_sense_are_refused(directory: Path) -> None:
    with embedded.open(directory, config={"cleanup_policy": "compact"}) as queue:
        for error, options in (
            (TypeError, {}),
            (TypeError, {"delay": 1, "at": datetime.now(UTC)}),
            (ValueError, {"delay": -1}),
            (ValueError, {"delay": timedelta(days=4000)}),
            (ValueError, {"delay": 1, "ttl": 0}),
            (ValueError, {"delay": 1, "priority": "urgent"}),
            (InvalidConfig, {"delay": 1, "priority": "high"}),
        ):
            with pytest.raises(error):
                queue.schedule(b"k", b"v", **options)


# --- retention ----------------------------------------------------------------------------------------

SMALL = {"segment_bytes": 1 << 20}


def fill(queue: embedded.Queue, **options) -> None:
    for _ in range(6):
        queue.produce(None, bytes(600_000), **options)


@pytest.mark.parametrize("priority", ["normal", "low"])
def test_retention_removes_jobs_only_once_they_are_finished(
    directory: Path, clock: Clock, caplog: pytest.LogCaptureFixture, priority
) -> None:
    config = SMALL | {"retention_ms": 1000}
    with embedded.open(directory, partitions=1, config=config) as queue:
        queue.worker("g").close()
        fill(queue, priority=priority)
    clock.ahead = HOUR
    with embedded.open(directory, config=config) as queue, queue.worker("g") as worker:
        for message in taken(worker, 6):
            message.ack()
    with embedded.open(directory, config=config) as queue, queue.worker("new") as worker:
        queue.produce(None, b"last", priority=priority)
        messages = worker.poll(timeout=WAIT_SECONDS)
        assert messages[0].offset > 0
        for message in messages:
            message.ack()
    assert "retention" not in caplog.text


@pytest.mark.parametrize(
    ("limit", "group", "said"),
    [
        ({"retention_ms": 1000}, None, "no worker had got"),
        ({"retention_bytes": 1 << 20}, "g", "group g had not all finished"),
    ],
)
def test_retention_says_when_it_removes_what_nobody_has_handled(
    directory: Path, clock: Clock, caplog: pytest.LogCaptureFixture, *, limit, group, said
) -> None:
    with embedded.open(directory, partitions=1, config=SMALL) as queue:
        if group:
            queue.worker(group).close()
        fill(queue)
    clock.ahead = HOUR
    embedded.open(directory, config=SMALL | limit).close()
    assert said in caplog.text
