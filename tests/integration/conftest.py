"""Fixtures that many folders share. A folder with its own kind of cluster overrides `client`."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from millpond.client import Client
from millpond.testing import LocalCluster
from tests.support.served_broker import Served, serving


@pytest.fixture
async def client(millpond_cluster: LocalCluster) -> AsyncIterator[Client]:
    """A client of the broker that all tests of the session share."""
    async with millpond_cluster.client() as made:
        yield made


@pytest.fixture
def name() -> str:
    """A name for a topic, a group or an id that no other test has."""
    return f"t{uuid.uuid4().hex[:10]}"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def served(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Served]:
    async with serving(tmp_path_factory.mktemp("broker") / "data") as running:
        yield running
