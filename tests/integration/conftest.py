"""Fixtures that many folders share.

A folder with its own kind of cluster overrides `cluster`, `client` or `topic` in its `conftest.py`. A file
does not: its fixtures have names that say what is special about them.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

import millpond.sync
from millpond.client import Client
from millpond.testing import LocalCluster
from tests.support.served_broker import Served, serving

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def millpond_cluster() -> Iterator[LocalCluster]:
    """A broker that the tests of a file share. One for the whole session would gather hundreds of topics, and
    cost more than a fork for each file.
    """
    with LocalCluster() as made:
        yield made


@pytest.fixture
async def client(millpond_cluster: LocalCluster) -> AsyncIterator[Client]:
    """A client of the broker that all tests of the file share."""
    async with millpond_cluster.client() as made:
        yield made


@pytest.fixture
async def patient_client(millpond_cluster: LocalCluster) -> AsyncIterator[Client]:
    """As `client`, for calls that may take a minute."""
    async with asyncio.timeout(100), millpond_cluster.client(timeout=60.0) as made:
        yield made


@pytest.fixture
def sync_client(millpond_cluster: LocalCluster) -> Iterator[millpond.sync.Client]:
    """As `client`, without an event loop."""
    with millpond_cluster.sync_client() as made:
        yield made


@pytest.fixture
async def topic(client: Client, millpond_topic: str) -> str:
    """An empty topic of three partitions."""
    await client.admin.create_topic(millpond_topic, partitions=3)
    return millpond_topic


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """A broker of the file's own, which its tests may pause or restart. `client` is not connected to it."""
    with LocalCluster() as made:
        yield made


@pytest.fixture(scope="module")
def guarded() -> Iterator[LocalCluster]:
    """A broker of the file's own that requires credentials. Whoever has some may administer it."""
    with LocalCluster(config={"security.required": True}) as made:
        with made.sync_client() as admin:
            admin.admin.add_rule("*", "administer", "cluster")
        yield made


@pytest.fixture
def name() -> str:
    """A name for a topic, a group or an id that no other test has."""
    return f"t{uuid.uuid4().hex[:10]}"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def served(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Served]:
    async with serving(tmp_path_factory.mktemp("broker") / "data") as running:
        yield running


@pytest.fixture
async def served_client(served: Served) -> AsyncIterator[Client]:
    """A client of the file's broker in this process."""
    async with millpond.connect(served.address) as made:
        yield made
