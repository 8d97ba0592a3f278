"""Writes and reads the records of transactions."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from millpond.client import Client
from millpond.consumer import Isolation
from millpond.producer import Producer

PARTITIONS = range(3)


async def read(client: Client, topic: str, isolation: Isolation = "committed") -> list[bytes | None]:
    """Everything that is there for this reader now."""
    async with asyncio.timeout(30), client.consumer(topic, stop="end", isolation=isolation) as consumer:
        return sorted([record.value async for record in consumer], key=str)


async def write(producer: Producer, topic: str, values: Sequence[bytes]) -> None:
    """One value to each partition in turn."""
    for number, value in enumerate(values):
        await producer.enqueue(topic, value, partition=number % len(PARTITIONS))
