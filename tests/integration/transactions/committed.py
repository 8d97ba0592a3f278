"""Reads what transactions have committed."""

from __future__ import annotations

from millpond.client import Client


async def read(client: Client, topic: str) -> list[bytes | None]:
    """Everything that is committed."""
    async with client.consumer(topic, stop="end") as consumer:
        return [record.value async for record in consumer]
