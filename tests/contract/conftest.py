"""Runs each test that asks for `make` or `queue` in all three forms."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from millpond.testing import LocalCluster
from tests.contract.forms import FAST_PATH, FORMS, InCluster, InDirectory, asyncio_client
from tests.support.fast_path import WARM_TOPIC, warm_producer


@pytest.fixture(scope="module")
def millpond_cluster():
    """A broker for each file, so that none stays and slows the later tests."""
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture(scope="module", params=FORMS)
def way(request) -> str:
    """A file may add FAST_PATH to the forms."""
    return request.param


@pytest.fixture(scope="module")
def form(way) -> str:
    return "sync" if way == FAST_PATH else way


@pytest.fixture(scope="module")
def client_of_form(request, way, form):
    if form == "embedded":
        yield None
        return
    cluster = request.getfixturevalue("millpond_cluster")
    with asyncio_client(cluster) if form == "asyncio" else cluster.sync_client() as client:
        yield client


@pytest.fixture
def make(client_of_form, way, tmp_path_factory):
    """Makes topics or embedded queues with some partitions and settings, and closes all that they open."""
    with ExitStack() as stack:

        def made(partitions=1, **config):
            if client_of_form is None:
                return InDirectory(stack, tmp_path_factory.mktemp("queue"), partitions, config)
            queue = InCluster(stack, client_of_form, partitions, config)
            if way == FAST_PATH:
                client_of_form.admin.create_topic(WARM_TOPIC, partitions=1, exist_ok=True)
                warm_producer(queue._producer)
            return queue

        yield made


@pytest.fixture
def queue(make):
    return make()
