"""Groups of Kafka's own clients, whose members and gateways come and go: an account of every record."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack

import pytest
from confluent_kafka import Consumer, TopicPartition

import millpond
import millpond.sync
from millpond.testing import LocalCluster
from tests.integration.kafka.processes import WITHIN_SECONDS, Client
from tests.support.gateway import running
from tests.support.waiting import block_until

pytestmark = pytest.mark.proofs


PARTITIONS = 6


class Member(Client):
    """A process of `group_member.py`."""

    @property
    def read(self) -> list[tuple[int, int]]:
        """Partitions and offsets of the records that it has read."""
        rows = (line.partition(" ") for line in list(self.lines))
        return [(int(row[0]), int(offset)) for row in rows for offset in row[2].split()]


class Setting:
    """A topic that is written to, and the members of a group that reads it."""

    def __init__(self, client: millpond.sync.Client, name: str) -> None:
        self.client = client
        self.name = name
        self.members: list[Member] = []
        self.written: set[tuple[int, int]] = set()
        client.admin.create_topic(name, partitions=PARTITIONS)

    def join(self, address: str, strategy: str = "range") -> Member:
        self.members.append(Member("group_member.py", address, self.name, self.name, strategy))
        return self.members[-1]

    def write(self, count: int = 100) -> None:
        """So many records in each partition, and wait until they are read."""
        with self.client.producer() as producer:
            for partition in range(PARTITIONS):
                acks = [producer.enqueue(self.name, b"x", partition=partition) for _ in range(count)]
                self.written |= {(partition, ack.result().offset) for ack in acks}
        try:
            block_until(lambda: self.written <= self.read.keys(), "all is read")
        except AssertionError as error:
            unread = Counter(partition for partition, _ in self.written - self.read.keys())
            error.add_note(f"unread, by partition: {unread}")
            error.add_note(f"exit statuses: {[member.process.poll() for member in self.members]}")
            error.add_note(str(self.client.admin.describe_group(self.name)))
            raise

    @property
    def read(self) -> Counter[tuple[int, int]]:
        return Counter(record for member in self.members for record in member.read)

    @property
    def lag(self) -> int:
        """Records that the group has not committed."""
        offsets = self.client.admin.describe_group(self.name).offsets
        assert len(offsets) == PARTITIONS
        return sum(each.lag_records for each in offsets)

    def end(self) -> None:
        for member in self.members:
            member.end()


@pytest.fixture
def setting(sync_client, name):
    made = Setting(sync_client, name)
    yield made
    made.end()


@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky", "consumer"])
def test_members_are_killed_and_join_and_nothing_is_lost(gateways, setting, strategy):
    one, two, three = (setting.join(gateways[0], strategy) for _ in range(3))
    block_until(lambda: setting.write() or all(each.read for each in (one, two, three)), "each has a part")
    two.kill()
    four = setting.join(gateways[0], strategy)
    block_until(lambda: setting.write() or four.read, "the new one has a part")
    three.end()
    setting.write()
    assert setting.read.keys() == setting.written
    again = {record for record, times in setting.read.items() if times > 1}
    assert again <= set(two.read), "only what the killed one had not committed yet"
    setting.end()
    assert not setting.lag


@pytest.mark.parametrize("strategy", ["range", "consumer"])
def test_a_gateway_is_replaced_and_nothing_is_lost_or_repeated(kafka_cluster, setting, strategy):
    with ExitStack() as first:
        gateway = first.enter_context(running(kafka_cluster.bootstrap, "--kafka", "127.0.0.1:0"))
        address = gateway.ready["kafka"]
        for _ in range(3):
            setting.join(address, strategy)
        setting.write()
        block_until(lambda: not setting.lag, "all is committed")
    with running(kafka_cluster.bootstrap, "--kafka", address):
        setting.write()
        assert setting.read == dict.fromkeys(setting.written, 1)
        setting.end()


def test_our_consumers_go_on_where_those_of_kafka_have_stopped(gateways, setting):
    member = setting.join(gateways[0])
    setting.write(10)
    member.end()
    with setting.client.producer() as producer:
        ack = producer.send(setting.name, b"next", partition=2)
    with setting.client.consumer(setting.name, group=setting.name) as consumer:
        record = next(iter(consumer))
        consumer.commit()
    assert (record.partition, record.offset) == (2, ack.offset)
    after = Consumer({"bootstrap.servers": gateways[0], "group.id": setting.name})
    (committed,) = after.committed([TopicPartition(setting.name, 2)], timeout=WITHIN_SECONDS)
    after.close()
    assert committed.offset == ack.offset + 1


def test_consumers_of_both_kinds_share_a_topic(gateways, setting):
    setting.join(gateways[0])
    setting.write(10)
    with setting.client.consumer(setting.name, group=setting.name) as consumer:
        block_until(lambda: len(consumer.assignment) == PARTITIONS // 2, "each kind has a half")
        assert consumer.assignment


def test_who_may_only_read_commits_with_and_without_a_group():
    password = "a long, long password"
    with LocalCluster(config={"security.required": True}) as cluster, cluster.sync_client() as client:
        client.admin.create_user("reader", password)
        client.admin.create_topic("orders", partitions=1)
        for resource in ("topic:orders", "group:billing-*"):
            client.admin.add_rule("reader", "read", resource)
        with client.producer() as producer:
            producer.send("orders", b"first")
        with running(cluster.bootstrap, "--kafka", "127.0.0.1:0") as gateway:

            def read(group, choose):
                consumer = Consumer(
                    {
                        "bootstrap.servers": gateway.ready["kafka"],
                        "group.id": group,
                        "auto.offset.reset": "earliest",
                        "enable.auto.commit": False,
                        "security.protocol": "SASL_PLAINTEXT",
                        "sasl.mechanisms": "SCRAM-SHA-256",
                        "sasl.username": "reader",
                        "sasl.password": password,
                    }
                )
                choose(consumer)
                (record,) = consumer.consume(1, WITHIN_SECONDS)
                if record.error() is None:
                    consumer.commit(record, asynchronous=False)
                consumer.close()
                return record.error()

            assert (
                read("billing-1", lambda consumer: consumer.assign([TopicPartition("orders", 0, 0)])) is None
            )
            assert read("billing-2", lambda consumer: consumer.subscribe(["orders"])) is None
            refused = read("other", lambda consumer: consumer.subscribe(["orders"]))
            assert refused.name() == "GROUP_AUTHORIZATION_FAILED"
        for group in ("billing-1", "billing-2"):
            assert client.admin.describe_group(group).offsets[0].committed == 1
