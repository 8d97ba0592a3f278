"""A broker for this folder, and the command that talks to it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from millpond.testing import LocalCluster
from tests.support.cli import Cli


@pytest.fixture(scope="package")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as running:
        yield running


@pytest.fixture(scope="package")
def cli(cluster: LocalCluster) -> Cli:
    return Cli(cluster.bootstrap)
