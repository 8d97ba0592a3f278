"""Where `reset_offsets` lets a group continue, on real brokers."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from millpond.client import Client
from millpond.errors import InvalidRequest, UnknownPartition, UnknownTopic
from tests.integration.consumer.writing import KEPT, write

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)


async def fill(client: Client, topic: str) -> None:
    """Ten records, one a minute from noon on; the first two are deleted."""
    times = [int((NOON + timedelta(minutes=minute)).timestamp()) * 1000 for minute in range(10)]
    await write(client, topic, [b"x"] * 10, timestamps=times)
    await client.admin.trim_topic(topic, before=2, partition=0)


async def read_to_the_end(client: Client, topic: str) -> list[int]:
    """The offsets that the group of the topic's name reads."""
    async with client.consumer(topic, group=topic, stop="end") as consumer:
        return [record.offset async for record in consumer]


async def test_a_group_continues_at_an_offset_a_time_or_an_end_of_the_log(
    client: Client, millpond_topic: str
) -> None:
    """Offsets outside the log become its nearest end."""
    topic = millpond_topic
    await client.admin.create_topic(topic, partitions=1, config=KEPT)
    await fill(client, topic)
    assert await read_to_the_end(client, topic) == list(range(2, 10))
    reset = client.admin.reset_offsets
    for to, offset in (
        ("beginning", 2),
        ("end", 10),
        (5, 5),
        (0, 2),
        ((1 << 63) - 1, 10),
        (NOON, 2),
        (NOON + timedelta(minutes=4, seconds=1), 5),
        (NOON + timedelta(days=9), 10),
    ):
        assert await reset(topic, topic, to=to, dry_run=True) == {(topic, 0): offset}, to
    for shift, offset in ((-3, 7), (-1, 6), (2, 8), (-100, 2), (100, 10), (-1, 9)):
        assert await reset(topic, topic, shift=shift) == {(topic, 0): offset}, shift
        (found,) = (await client.admin.describe_group(topic)).offsets
        assert (found.committed, found.lag_records) == (offset, 10 - offset)
    for time in (20260301, *(int(NOON.timestamp()) * 1000**power for power in range(4))):
        with pytest.raises(InvalidRequest, match="the time 2026-03-01"):
            await reset(topic, topic, to=time)
    with pytest.raises(InvalidRequest):
        await reset(topic, topic, to=datetime.now(UTC) + timedelta(hours=1))
    async with client.consumer(topic, group=topic) as consumer:
        with pytest.raises(InvalidRequest):
            await consumer.seek(topic, 0, timestamp=datetime.now(UTC) + timedelta(hours=1))
    assert await read_to_the_end(client, topic) == [9]
    with pytest.raises(UnknownPartition):
        await reset(topic, topic, to=1, partitions=[1])
    with pytest.raises(UnknownTopic):
        await reset(topic, f"{topic}-other", to=1)
    with pytest.raises(InvalidRequest, match="internal"):
        await reset(topic, "__groups", to=1)


async def test_a_topic_that_was_made_again_has_no_offsets_until_they_are_reset(
    client: Client, millpond_topic: str
) -> None:
    """The topic may also be empty."""
    topic = millpond_topic
    await client.admin.create_topic(topic, partitions=1, config=KEPT)
    await fill(client, topic)
    await read_to_the_end(client, topic)
    await client.admin.delete_topic(topic)
    await client.admin.create_topic(topic, partitions=2, config=KEPT)
    assert (await client.admin.describe_group(topic)).offsets == ()
    for to in (7, "end", NOON):
        assert set((await client.admin.reset_offsets(topic, topic, to=to)).values()) == {0}
    assert await client.admin.reset_offsets(topic, topic, shift=3, partitions=[1]) == {(topic, 1): 0}
    found = (await client.admin.describe_group(topic)).offsets
    assert [(each.committed, each.lag_records, each.lag_seconds) for each in found] == [(0, 0, 0)] * 2
    await fill(client, topic)
    assert await read_to_the_end(client, topic) == list(range(2, 10))
