"""Reads back what a producer has sent."""

from __future__ import annotations

from typing import Any

import millpond


async def records_of(client: millpond.Client, topic: str) -> list[millpond.Record[Any, Any]]:
    async with client.consumer(topic, stop="end") as consumer:
        return [record async for record in consumer]
