"""A broker in this process, whose disk a test may hold, and a client of it."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest_asyncio

import millpond
from tests.support.served_broker import Served


@pytest_asyncio.fixture
async def client(served: Served) -> AsyncIterator[millpond.Client]:
    async with millpond.connect(served.address, timeout=10.0) as made:
        yield made
    served.syncs.release()
