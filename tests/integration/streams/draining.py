"""Reads a stream to its end."""

from __future__ import annotations

import asyncio

from millpond_broker.peers.port import PeerStream, StreamClosed
from tests.integration.peers.voters import WAIT_SECONDS


async def taken_until_the_end(stream: PeerStream) -> int:
    """How many messages came before it."""
    taken = 0
    async with asyncio.timeout(WAIT_SECONDS):
        while True:
            try:
                taken += len(await stream.receive())
            except StreamClosed:
                return taken
