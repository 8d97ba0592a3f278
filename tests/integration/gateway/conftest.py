"""A broker and a gateway for this folder."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from millpond.testing import LocalCluster
from tests.support.gateway import Gateway, running


@pytest.fixture(scope="package")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as found:
        yield found


@pytest.fixture(scope="package")
def gateway(cluster: LocalCluster) -> Iterator[Gateway]:
    with running(cluster.bootstrap) as found:
        yield found


@pytest.fixture
def topic(gateway: Gateway) -> str:
    return gateway.topic()
