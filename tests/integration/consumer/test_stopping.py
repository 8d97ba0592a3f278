"""`stop=` with an offset or a time."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from millpond import embedded
from millpond.errors import InvalidConfig

BEGIN = datetime.now(UTC).replace(microsecond=0) - timedelta(minutes=1)


def second(number):
    return BEGIN + timedelta(seconds=number)


@pytest.fixture
async def timed_topic(client, name):
    """Partition 0 has a record in each of five seconds, and partition 1 in the first two."""
    await client.admin.create_topic(name, partitions=2)
    async with client.producer() as producer:
        for partition, count in enumerate((5, 2)):
            times = [second(number) for number in range(count)]
            await producer.send_many(name, [b"v"] * count, partition=partition, timestamps=times)
    return name


async def read(client, topic, **options):
    async with client.consumer(topic, **options) as consumer:
        found = sorted([(record.partition, record.offset) async for record in consumer])
        assert consumer.finished
    return [[offset for partition, offset in found if partition == number] for number in (0, 1)]


@pytest.mark.parametrize("in_group", [False, True])
@pytest.mark.parametrize(
    ("start", "stop", "expected"),
    [
        ("beginning", 3, [[0, 1, 2], [0, 1]]),
        ("beginning", 0, [[], []]),
        (2, 1, [[], []]),
        (second(1), second(3), [[1, 2], [1]]),
        (1, second(10_000), [[1, 2, 3, 4], [1]]),
    ],
    ids=["offset", "zero", "before the start", "times", "future"],
)
async def test_a_consumer_ends_before_its_stop(client, timed_topic, *, in_group, start, stop, expected):
    assert (
        await read(client, timed_topic, start=start, stop=stop, group=timed_topic if in_group else None)
        == expected
    )


async def test_a_group_continues_where_it_has_stopped_within_a_batch(client, timed_topic):
    assert await read(client, timed_topic, group=timed_topic, stop=1) == [[0], [0]]
    assert await read(client, timed_topic, group=timed_topic, stop=second(3)) == [[1, 2], [1]]
    assert await read(client, timed_topic, group=timed_topic, stop=2) == [[], []]
    assert await read(client, timed_topic, group=timed_topic, stop="end") == [[3, 4], []]


async def test_a_stop_that_is_no_position_is_refused(client):
    for stop in (-1, True, 1.5, "beginning", BEGIN.replace(tzinfo=None)):
        with pytest.raises(ValueError, match="stop="):
            client.consumer("t", stop=stop)


async def test_a_worker_refuses_to_stop_at_an_offset(client):
    with pytest.raises(InvalidConfig, match="only a consumer"):
        client.worker("t", group="g", stop=3)


def test_an_embedded_queue_stops_without_waiting(tmp_path):
    with embedded.open(tmp_path, partitions=1) as queue:
        queue.produce_many([(None, b"v")] * 3)
        to_the_end = queue.consume("g", stop="end")
        queue.produce(None, b"later")
        first, *others = to_the_end
        assert len(others) == 2
        for stop, count in ((0, 0), (2, 2), (99, 4), (first.datetime, 0), (second(10_000), 4)):
            assert [record.offset for record in queue.consume("g", stop=stop)] == list(range(count))
