"""A broker with two Kafka gateways for this folder."""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import millpond
import millpond.sync
from bench.kafka import kafka
from millpond.testing import LocalCluster
from tests.integration.kafka.raw import RawClient
from tests.support.awake import awake
from tests.support.gateway import running
from tests.support.waiting import block_until

WAIT_SECONDS = 30.0


@pytest.fixture(scope="module", autouse=True)
def _no_client_is_left() -> Iterator[None]:
    """A client of librdkafka ends when it is collected, and a caught error keeps it in a cycle. Until then it
    reconnects to a gateway that is gone, and writes that to the standard error of later tests.
    """
    yield
    gc.collect()
    block_until(lambda: not any(name.startswith("rdk:") for name in _thread_names()), "librdkafka has ended")


def _thread_names() -> Iterator[str]:
    for name in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # the thread has ended
            yield name.read_text()


@pytest.fixture(scope="package")
def kafka_cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture(scope="package")
def gateways(kafka_cluster: LocalCluster) -> Iterator[tuple[str, str]]:
    """The addresses of two gateways."""
    with (
        running(kafka_cluster.bootstrap, "--kafka", "127.0.0.1:0") as one,
        running(kafka_cluster.bootstrap, "--kafka", "127.0.0.1:0") as other,
    ):
        addresses = one.ready["kafka"], other.ready["kafka"]
        for address in addresses:
            wait_for_gateways(address, set(addresses))
        yield addresses


@pytest.fixture(scope="session")
def real_kafka() -> Iterator[str]:
    """The address of a Kafka broker: the one that REAL_KAFKA names, or else a new one."""
    if address := os.environ.get("REAL_KAFKA"):
        yield address
    elif "KAFKA_JARS" in os.environ:
        with kafka("offsets.topic.num.partitions=1", "transaction.state.log.num.partitions=1") as address:
            yield address
    else:
        pytest.skip("Kafka is not installed: make kafka")


def wait_for_gateways(address: str, wanted: set[str], gone: frozenset[str] = frozenset()) -> None:
    """Wait until a gateway tells clients of these, and of none that is gone."""
    until = awake() + WAIT_SECONDS
    with RawClient(address) as client:
        while True:
            told = client.ask(3, 1, "Metadata", topics=()).brokers
            found = {f"{broker.host}:{broker.port}" for broker in told}
            if wanted <= found and not gone & found:
                return
            assert awake() < until, f"{address} names {found}, not {wanted}"
            time.sleep(0.05)


@pytest.fixture
def topic(kafka_cluster: LocalCluster, name: str) -> str:
    with millpond.sync.connect(kafka_cluster.bootstrap) as client:
        client.admin.create_topic(name, partitions=1)
    return name


@pytest.fixture
def sync_client(kafka_cluster):
    with millpond.sync.connect(kafka_cluster.bootstrap) as made:
        yield made
