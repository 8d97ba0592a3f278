"""One secured broker, one gateway and one browser for all tests of the console."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from millpond.testing import LocalCluster
from tests.support.browser import CHROMIUM, Console, chromium
from tests.support.gateway import Gateway, running

pytestmark = pytest.mark.foreign


@pytest.fixture(scope="session")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(config={"security.required": True}) as found:
        yield found


@pytest.fixture(scope="session")
def gateway(cluster: LocalCluster) -> Iterator[Gateway]:
    """It has no rights of its own. The calls that a test makes through it show the administrator's token."""
    with running(cluster.bootstrap) as found:
        found.token = cluster.admin_token
        yield found


@pytest.fixture(scope="session")
def client(cluster: LocalCluster):
    with cluster.sync_client() as found:
        yield found


@pytest.fixture(scope="package")
def browser():
    """Playwright keeps an event loop running in this thread, so it has to end before other tests begin."""
    if CHROMIUM is None:
        pytest.skip("there is no Chromium on the path")
    with chromium() as found:
        yield found


@pytest.fixture
def console(browser, gateway: Gateway, client) -> Iterator[Console]:
    found = Console(browser, gateway, client)
    yield found
    found.close()
