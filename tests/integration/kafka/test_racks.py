"""A consumer with `client.rack` reads from the replica in its rack, through the gateway there."""

from __future__ import annotations

import os
import re
import subprocess
import urllib.request
from contextlib import ExitStack, closing
from unittest.mock import patch

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from tests.integration.kafka.conftest import wait_for_gateways
from tests.integration.kafka.jvm import JARS, JAVA
from tests.support.gateway import running
from tests.support.racks import InRacks
from tests.support.waiting import WAIT_SECONDS, block_until

PARTITIONS = 9
RACK, BROKER_IN_RACK = "rack-2", 1


class Zones:
    """Three brokers in three racks, gateways in the first two, and a topic with a replica in each rack."""

    def __init__(self, stack: ExitStack) -> None:
        self.cluster = stack.enter_context(InRacks(3))
        self.gateways = {}
        for rack in ("rack-1", RACK):
            with patch.dict(os.environ, MILLPOND_RACK=rack):
                started = running(self.cluster.bootstrap, "--kafka", "127.0.0.1:0")
                self.gateways[rack] = stack.enter_context(started)
        addresses = {gateway.ready["kafka"] for gateway in self.gateways.values()}
        for address in addresses:
            wait_for_gateways(address, addresses)
        self.settings = {"bootstrap.servers": self.gateways["rack-1"].ready["kafka"], "log_level": 0}
        with self.cluster.sync_client() as client:
            client.admin.create_topic("orders", partitions=PARTITIONS)
        self._producer = stack.enter_context(Producer(self.settings | {"transactional.id": "shop"}))
        self._producer.init_transactions(WAIT_SECONDS)
        self.committed: list[str] = []

    def write(self) -> None:
        """Give each partition an aborted record, and then a committed one."""
        values = [str(len(self.committed) + number) for number in range(PARTITIONS)]
        for end, written in (
            (self._producer.abort_transaction, ["aborted"] * PARTITIONS),
            (self._producer.commit_transaction, values),
        ):
            self._producer.begin_transaction()
            for partition, value in enumerate(written):
                self._producer.produce("orders", value, partition=partition)
            assert self._producer.flush(WAIT_SECONDS) == 0
            end(WAIT_SECONDS)
        self.committed += values

    def served_bytes(self, broker: int) -> float:
        with urllib.request.urlopen(f"http://{self.cluster.http_address(broker)}/metrics") as answer:
            text = answer.read().decode()
        return sum(
            map(
                float,
                re.findall(r'^millpond_topic_bytes_out_total\{topic="orders"\} (\S+)$', text, re.MULTILINE),
            )
        )

    def brokers_that_serve(self, read) -> set[int]:
        """Write more, and wait until `read` has returned each committed value once."""
        before = [self.served_bytes(broker) for broker in range(3)]
        self.write()
        block_until(lambda: len(read()) >= len(self.committed), "all records are read")
        assert sorted(read()) == sorted(self.committed)
        return {broker for broker in range(3) if self.served_bytes(broker) > before[broker]}


@pytest.fixture
def zones():
    with ExitStack() as stack:
        yield Zones(stack)


@pytest.mark.proofs
def test_librdkafka_reads_in_its_rack_and_elsewhere_once_the_replica_there_is_dead(zones):
    own = {"group.id": "billing", "auto.offset.reset": "earliest", "client.rack": RACK}
    values = []
    with closing(Consumer(zones.settings | own)) as consumer:

        def read():
            values.extend(each.value().decode() for each in consumer.consume(100, 0.02) if not each.error())
            return values

        consumer.subscribe(["orders"])
        block_until(lambda: zones.brokers_that_serve(read) == {BROKER_IN_RACK}, "only its rack serves it")
        zones.cluster.kill(BROKER_IN_RACK)
        zones.write()
        block_until(lambda: len(read()) >= len(zones.committed), "the others serve it")
        assert sorted(values) == sorted(zones.committed)


@pytest.mark.proofs
def test_librdkafka_with_a_rack_resets_an_offset_that_is_out_of_range(zones):
    own = {"group.id": "billing", "auto.offset.reset": "earliest", "client.rack": RACK}
    zones.write()
    values = []
    with closing(Consumer(zones.settings | own)) as consumer:

        def has_all():
            values.extend(each.value().decode() for each in consumer.consume(100, 0.02) if not each.error())
            return sorted(values) == sorted(zones.committed)

        consumer.assign([TopicPartition("orders", number, 1000) for number in range(PARTITIONS)])
        block_until(has_all, "each partition is read from its beginning")


@pytest.mark.foreign
@pytest.mark.skipif(JARS is None, reason="Kafka's tools are not installed: make kafka")
def test_the_java_client_reads_in_its_rack(zones, tmp_path):
    printed = tmp_path / "printed"
    command = (*JAVA, "org.apache.kafka.tools.consumer.ConsoleConsumer", "--topic", "orders")
    command += ("--bootstrap-server", zones.settings["bootstrap.servers"], "--from-beginning")
    command += ("--isolation-level", "read_committed", "--consumer-property", f"client.rack={RACK}")

    def read():
        return printed.read_text().split("\n")[:-1]

    with printed.open("w") as output, subprocess.Popen(command, stdout=output) as java:
        try:
            block_until(lambda: zones.brokers_that_serve(read) == {BROKER_IN_RACK}, "only its rack serves it")
        finally:
            java.kill()
