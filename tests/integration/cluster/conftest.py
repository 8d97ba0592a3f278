"""A cluster of three real brokers for the tests of each file. Each test leaves it whole."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from millpond.client import Client
from millpond.testing import LocalCluster
from tests.support.cluster import healed, revive

pytestmark = pytest.mark.proofs


@pytest.fixture(scope="module")
def three() -> Iterator[LocalCluster]:
    """Three brokers. Tests may do to them what they like, and heal them (`healed`). They end with the file,
    because idle clusters of several workers would take a fifth of the processor time of all later tests.
    """
    with LocalCluster(brokers=3) as cluster:
        yield cluster


@pytest_asyncio.fixture(autouse=True)
async def all_run(request: pytest.FixtureRequest) -> AsyncIterator[None]:
    """A test that failed half-way leaves the others their brokers."""
    three = request.getfixturevalue("three") if "three" in request.fixturenames else None
    yield
    if three is not None:
        await revive(three, 3)


@pytest_asyncio.fixture
async def client(three: LocalCluster, all_run: None) -> AsyncIterator[Client]:
    async with three.client(timeout=30.0) as made:
        yield made


@pytest_asyncio.fixture
async def topic(client: Client) -> AsyncIterator[str]:
    """A topic of three partitions with three replicas, each led by another broker: all of them run, also on a
    machine so busy that one has just been taken for lost.
    """
    await healed(client, elect=False)
    name = f"t-{uuid.uuid4().hex[:8]}"
    made = await client.admin.create_topic(name, partitions=3)
    assert (made.replicas, made.min_insync) == (3, 2)
    assert sorted(partition.replicas[0] for partition in made.partitions) == [1, 2, 3]
    yield name
    await client.admin.delete_topic(name)
