"""Waits for a broker's role."""

from __future__ import annotations

import asyncio

from millpond.client import Client
from tests.support.cluster import HEALED_SECONDS


async def state_of(client: Client, broker_id: int) -> str:
    """As the cluster sees it."""
    return next(broker.state for broker in await client.admin.brokers() if broker.id == broker_id)


async def becomes(client: Client, broker_id: int, state: str) -> None:
    async with asyncio.timeout(HEALED_SECONDS):
        while await state_of(client, broker_id) != state:
            await asyncio.sleep(0.1)
