"""Reads for data frames and sinks: joined batches, ranges of offsets and times, and manual commits."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from millpond import TopicPartition, group_consumer
from millpond._core.consumer import reader
from millpond.errors import (
    DeserializationError,
    InvalidConfig,
    OffsetOutOfRange,
    UnknownPartition,
    UnknownTopic,
)
from tests.support.waiting import until

NOON = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=12)
HOUR = timedelta(hours=1)


async def send_singly(client, name, values, partition=0):
    async with client.producer() as producer:
        for value in values:
            await producer.send(name, value, partition=partition)


async def places(client, name, **options):
    async with client.consumer(name, **options) as consumer:
        return sorted([(record.partition, record.offset) async for record in consumer])


def warnings_in(caplog):
    count = sum(record.levelno == logging.WARNING for record in caplog.records if record.name == "millpond")
    caplog.clear()
    return count


async def test_small_batches_are_joined_up_to_a_bound_and_around_markers(client, name, monkeypatch):
    monkeypatch.setattr(reader, "JOINED_RECORDS", 4)
    await client.admin.create_topic(name, partitions=1)
    await send_singly(client, name, [b"0", b"1"])
    async with client.producer(transactional_id=name) as producer:
        with suppress(KeyError):
            async with producer.transaction():
                await producer.send(name, b"aborted")
                raise KeyError
    await send_singly(client, name, [b"2", b"3", b"4", b"bad", b"5", b"6"])
    async with client.consumer(name, group=name, stop="end", value_deserializer=int) as consumer:
        await until(lambda: all(cursor.fetched_all for cursor in consumer._fetcher.cursors.values()))
        batches = consumer.batches()
        first = await anext(batches)
        assert (first.values, first.offsets) == ([0, 1, 2, 3], [0, 1, 4, 5])
        assert consumer.position(name, 0) == first.next_offset == 6
        assert (await anext(batches)).values == [4]
        with pytest.raises(DeserializationError) as raised:
            await anext(batches)
        await consumer.seek(name, 0, offset=raised.value.record.offset + 1)
        await until(lambda: all(cursor.fetched_all for cursor in consumer._fetcher.cursors.values()))
        assert [batch.values async for batch in batches] == [[5, 6]]


def test_read_all_in_a_group_commits_only_when_asked(sync_client, name):
    sync_client.admin.create_topic(name, partitions=2)
    with sync_client.producer() as producer:
        producer.send_many(name, [b"v"] * 10, keys=[b"%d" % number for number in range(10)])
    assigned, counts = [], []
    for commits in False, True, True:
        options = {"group": name, "commit": "manual", "stop": "end", "on_assign": assigned.extend}
        with sync_client.consumer(name, **options) as consumer:
            counts.append(len(consumer.read_all()))
            if commits:
                consumer.commit()
    assert counts == [10, 10, 0]
    assert assigned


async def test_two_members_in_read_all_do_not_wait_for_each_other(client, name, monkeypatch):
    monkeypatch.setattr(group_consumer, "COMMIT_SECONDS", 1.0)
    await client.admin.create_topic(name, partitions=2)
    for partition in 0, 1:
        await send_singly(client, name, [b"v"], partition)
    options = {"group": name, "commit": "manual", "stop": "end", "session_timeout": 2.0}
    async with client.consumer(name, **options) as one, client.consumer(name, **options) as other:
        await until(lambda: len(one.assignment) == len(other.assignment) == 1)
        assert list(map(len, await asyncio.gather(one.read_all(), other.read_all()))) == [1, 1]


async def test_read_all_returns_a_record_once_if_its_partition_is_assigned_again(client, name):
    await client.admin.create_topic(name, partitions=3)
    for partition in range(3):
        await send_singly(client, name, [b"v"], partition)
    options = {"group": name, "commit": "manual", "stop": "end"}
    async with client.consumer(name, **options) as consumer:
        await until(lambda: len(consumer.assignment) == 3)
        consumer.pause(TopicPartition(name, 0))
        reading = asyncio.create_task(consumer.read_all())
        await until(lambda: len(consumer._collected or ()) == 2)
        async with client.consumer(name, **options), client.consumer(name, **options):
            await until(lambda: len(consumer.assignment) == 1)
        await until(lambda: len(consumer.assignment) == 3)
        consumer.resume()
        assert len(await reading) == 3


@pytest.mark.parametrize("in_group", [False, True])
async def test_offsets_by_partition_repeat_a_run(client, name, in_group):
    await client.admin.create_topic(name, partitions=3)
    for partition in range(3):
        await send_singly(client, name, [b"v"] * 2, partition)
    ends = await client.admin.list_offsets(name, at="end", partitions=[0, 1])
    await send_singly(client, name, [b"later"])
    options = {"group": name if in_group else None, "start": {(name, 0): 1}}
    assert await places(client, name, stop=ends, **options) == [(0, 1), (1, 0), (1, 1)]
    options = {"group": f"{name}-2" if in_group else None, "start": ends}
    assert await places(client, name, stop="end", **options) == [(0, 2), (2, 0), (2, 1)]


@pytest.mark.parametrize("option", ["start", "stop"])
async def test_offsets_that_cannot_be_followed_are_rejected(client, name, option):
    await client.admin.create_topic(f"{name}-2", partitions=1)
    await client.admin.create_topic(name, partitions=1)
    for offsets, error in (
        ({0: 0}, TypeError),
        ({(name, 0): "0"}, TypeError),
        ({(name, 0): -1}, ValueError),
        ({("other", 0): 0}, UnknownTopic),
        ({(f"{name}-2", 0): 0}, ValueError),
        ({(name, 1): 0}, UnknownPartition),
        ({TopicPartition(name, 0): 1}, OffsetOutOfRange),
    ):
        with pytest.raises(error):
            await places(client, name, **{"stop": "end", option: offsets})


@pytest.mark.parametrize("in_group", [False, True])
async def test_a_start_time_before_the_oldest_record_warns_if_records_were_deleted(
    client, name, caplog, in_group
):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        await producer.send_many(name, [b"v"] * 3, timestamps=[NOON + hours * HOUR for hours in (1, 2, 3)])
    found = []
    for trimmed, hours in (0, 0), (1, 0), (1, 2.5):
        await client.admin.trim_topic(name, before=trimmed)
        group = f"{name}-{len(found)}" if in_group else None
        rows = await places(client, name, group=group, start=NOON + hours * HOUR, stop="end", on_gap="raise")
        found.append((len(rows), warnings_in(caplog)))
    assert found == [(3, 0), (2, 1), (1, 0)]
    await client.admin.list_offsets(name, at=NOON)
    assert warnings_in(caplog) == 1
    expired = {"group": name if in_group else None, "start": {(name, 0): 0}, "stop": {(name, 0): 1}}
    with pytest.raises(OffsetOutOfRange):
        await places(client, name, on_gap="raise", **expired)
    assert await places(client, name, **expired) == []


@pytest.mark.everyday
async def test_a_read_between_two_times_has_exactly_the_records_stamped_in_them(client, name, caplog):
    await client.admin.create_topic(name, partitions=1)
    minutes = [[-5, 10, -3], [70], [20, 90], [-1], [120, 59, 60], [130]]
    async with client.producer() as producer:
        for batch in minutes:
            times = [NOON + timedelta(minutes=minute) for minute in batch]
            await producer.send_many(name, [b"%d" % minute for minute in batch], timestamps=times)

    async def read(way, **options):
        async with client.consumer(name, **options) as consumer:
            if way == "batches":
                return [int(value) async for batch in consumer.batches() for value in batch.values]
            return [int(record.value) async for record in consumer]

    for way in "batches", "records":
        assert await read(way, start=NOON, stop=NOON + HOUR) == [10, 20, 59]
        assert await read(way, start=NOON, stop=NOON + HOUR, value_deserializer=int) == [10, 20, 59]
        assert await read(way, stop=NOON) == [-5, -3, -1]
        assert await read(way, start=NOON + HOUR, stop="end") == [70, 90, 120, 60, 130]
    assert warnings_in(caplog) == 0
    # These resume from where they stop, so they must leave no record out.
    assert await read("records", start=0, stop=NOON + HOUR) == [-5, 10, -3]
    assert await read("records", group=name, start=NOON, stop=NOON + HOUR) == [10, -3]
    assert (await read("records", start=NOON + HOUR, stop=NOON), warnings_in(caplog)) == ([], 1)


async def test_one_start_offset_is_rejected_if_priorities_have_their_own(client, name):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        for priority in ("normal", "normal", "high"):
            await producer.send(name, priority.encode(), priority=priority)
    with pytest.raises(InvalidConfig):
        await client.consumer(name, start=1)
    for options, expected in (({"start": 0}, 3), ({"start": 1, "partitions": [0]}, 1)):
        async with client.consumer(name, stop="end", **options) as consumer:
            assert len([record async for record in consumer]) == expected
