"""Topics for one test, and ways to fill and read them."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

import pytest

from millpond.client import Client

NUMBERS = {"value_serializer": lambda number: b"%d" % number, "value_deserializer": int}


class Names(NamedTuple):
    """Topics with one partition, and a name for groups and transactional ids."""

    source: str
    target: str
    table: str
    name: str


@pytest.fixture
async def names(client: Client, millpond_topic: str) -> Names:
    made = Names(*(f"{millpond_topic}-{each}" for each in Names._fields))
    await client.admin.create_topic(made.source, partitions=1)
    await client.admin.create_topic(made.target, partitions=1)
    await client.admin.create_topic(made.table, partitions=1, config={"cleanup_policy": "compact"})
    return made


async def fill(client: Client, topic: str, count: int, partitions: int = 1) -> list[int]:
    """Send the numbers below `count`, to each partition in turn."""
    async with client.producer() as producer:
        for number in range(count):
            await producer.enqueue(topic, b"%d" % number, partition=number % partitions)
    return list(range(count))


async def numbers(client: Client, topic: str, **options) -> list[int]:
    """Everything that is committed, in ascending order."""
    async with client.consumer(topic, stop="end", **options) as consumer:
        return sorted([int(record.value) async for record in consumer])


async def take(consumer, count: int) -> list:
    """The next records, in as many polls as it takes."""
    records: list = []
    async with asyncio.timeout(60):
        while len(records) < count:
            records += await consumer.poll(count - len(records))
    return records


async def committed(client: Client, group: str) -> int:
    """The sum of a group's offsets."""
    return sum(each.committed or 0 for each in (await client.admin.describe_group(group)).offsets)
