"""Three brokers and one Kafka gateway at a fixed address, with the two faults that every client must survive.

With `KAFKA_BROKER=HOST:PORT`, the same tests run against that Kafka instead, without faults. That shows
that they expect what Kafka does.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from confluent_kafka.admin import AdminClient, NewTopic

from millpond.testing import LocalCluster
from tests.support.gateway import running
from tests.support.waiting import WAIT_SECONDS


class Kafka:
    """A Kafka cluster at `address`, which tests leave running."""

    def __init__(self, address: str) -> None:
        self.address = address

    def create_topics(self, *names: str, partitions: int = 3) -> None:
        admin = AdminClient({"bootstrap.servers": self.address})
        for created in admin.create_topics([NewTopic(name, partitions) for name in names]).values():
            created.result(WAIT_SECONDS)

    def restart_gateway(self, *, kill: bool = False) -> None:
        """Kafka has no gateway."""

    def kill_leader(self, topic: str) -> None:
        """Its brokers are not ours to kill."""


class Deployment(Kafka):
    """A cluster of ours. Its gateway keeps its address over restarts."""

    def __init__(self, cluster: LocalCluster, gateways: ExitStack) -> None:
        self.cluster = cluster
        self._gateways = gateways
        self._start_gateway("127.0.0.1:0")

    def _start_gateway(self, address: str) -> None:
        self.gateway = self._gateways.enter_context(running(self.cluster.bootstrap, "--kafka", address))
        self.address = self.gateway.ready["kafka"]

    def restart_gateway(self, *, kill: bool = False) -> None:
        """End the gateway with SIGTERM or SIGKILL, and return once the next one listens."""
        if kill:
            self.gateway.process.kill()
            self.gateway.process.wait()
        self._gateways.close()
        self._start_gateway(self.address)

    def kill_leader(self, topic: str) -> None:
        """Kill the broker that leads the topic's first partition. It stays dead."""
        leader = self.cluster.leader(topic)
        assert leader is not None
        self.cluster.kill(leader)


@contextmanager
def deployed() -> Iterator[Kafka]:
    """A new deployment, or the Kafka that `KAFKA_BROKER` names."""
    if address := os.environ.get("KAFKA_BROKER"):
        yield Kafka(address)
        return
    with LocalCluster(3) as cluster, ExitStack() as gateways:
        yield Deployment(cluster, gateways)
