"""Runs each test that asks for `make` or `queue` in all three forms."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from millpond.testing import LocalCluster
from tests.contract.forms import FORMS, InCluster, InDirectory, asyncio_client


@pytest.fixture(scope="module")
def millpond_cluster():
    """A broker for each file, so that none stays and slows the later tests."""
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture(scope="module", params=FORMS)
def form(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def client_of_form(request, form):
    if form == "embedded":
        yield None
        return
    cluster = request.getfixturevalue("millpond_cluster")
    with asyncio_client(cluster) if form == "asyncio" else cluster.sync_client() as client:
        yield client


@pytest.fixture
def make(client_of_form, tmp_path_factory):
    """Makes topics or embedded queues with some partitions and settings, and closes all that they open."""
    with ExitStack() as stack:

        def made(partitions=1, **config):
            if client_of_form is None:
                return InDirectory(stack, tmp_path_factory.mktemp("queue"), partitions, config)
            return InCluster(stack, client_of_form, partitions, config)

        yield made


@pytest.fixture
def queue(make):
    return make()
