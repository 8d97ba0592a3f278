"""One broker in this process for all tests of a module, and a client of bare messages."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import count

import pytest
import pytest_asyncio

from tests.support.raw_client import RawClient
from tests.support.served_broker import Served

NewTopic = Callable[..., Awaitable[bytes]]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def raw(served: Served) -> AsyncIterator[RawClient]:
    async with RawClient(served.address) as made:
        yield made


_numbers = count()


@pytest.fixture
def new_topic(raw: RawClient) -> NewTopic:
    """Makes a topic of its own for a test; its id."""

    async def make(partitions: int = 1, **config: str) -> bytes:
        return await raw.create_topic(f"topic-{next(_numbers)}", partitions, **config)

    return make
