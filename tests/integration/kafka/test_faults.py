"""Clients that do not read, and brokers that are killed while Kafka's clients write."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest
from confluent_kafka import KafkaError, Message, Producer
from kio.schema.errors import ErrorCode

import millpond.sync
from millpond.testing import LocalCluster
from tests.integration.kafka.conftest import WAIT_SECONDS
from tests.integration.kafka.raw import RawClient, part
from tests.integration.kafka.raw_records import batch, begin_to_read, write
from tests.support.gateway import running

pytestmark = pytest.mark.proofs


RECORDS = 12_000
PARTITIONS = 3


def memory_mb(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0]) // 1024


def test_a_client_that_never_reads_costs_little_and_holds_up_nobody(kafka_cluster: LocalCluster, name: str):
    with millpond.sync.connect(kafka_cluster.bootstrap) as client:
        client.admin.create_topic(name, partitions=1)
    with (
        running(kafka_cluster.bootstrap, "--kafka", "127.0.0.1:0") as gateway,
        RawClient(gateway.ready["kafka"]) as silent,
        RawClient(gateway.ready["kafka"]) as other,
    ):
        write(other, name, batch(bytes(1_000_000)))
        before = memory_mb(gateway.process.pid)
        for _ in range(500):  # half a gigabyte of answers
            begin_to_read(silent, name, 0)
        for offset in range(1, 20):
            assert write(other, name, batch(b"goes on")).base_offset == offset
        assert memory_mb(gateway.process.pid) < before + 100


def test_an_idempotent_producer_writes_each_record_once_and_in_order_while_a_leader_is_killed(name: str):
    failed: list[KafkaError] = []

    def told(error: KafkaError | None, _: Message) -> None:
        if error is not None:
            failed.append(error)

    with (
        LocalCluster(3) as cluster,
        running(cluster.bootstrap, "--kafka", "127.0.0.1:0") as gateway,
        millpond.sync.connect(cluster.bootstrap) as client,
    ):
        client.admin.create_topic(name, partitions=PARTITIONS)
        producer = Producer({"bootstrap.servers": gateway.ready["kafka"], "enable.idempotence": True})
        (seen, *_) = producer.list_topics(name, WAIT_SECONDS).topics[name].partitions.values()
        assert seen.replicas == [seen.leader] * 3, "programs copy this number to the topics that they create"
        for number in range(RECORDS):
            producer.produce(name, b"%d" % number, partition=number % PARTITIONS, on_delivery=told)
            if number % 50 == 0:
                producer.poll(0.002)  # so that batches are under way all the time
            if number == RECORDS // 3:
                leader = cluster.leader(name)
                assert leader is not None
                cluster.kill(leader)
        assert producer.flush(2 * WAIT_SECONDS) == 0
        assert failed == []
        found: dict[int, list[int]] = {number: [] for number in range(PARTITIONS)}
        with client.consumer(name, stop="end") as consumer:
            for record in consumer:
                found[record.partition].append(int(record.value))
    for partition, numbers in found.items():
        assert numbers == list(range(partition, RECORDS, PARTITIONS))


def test_partitions_without_a_leader_hold_up_no_others_and_gateways_end_without_a_cluster(name: str):
    with ExitStack() as gateways:
        with LocalCluster(2, voters=1) as cluster:
            gateway = gateways.enter_context(running(cluster.bootstrap, "--kafka", "127.0.0.1:0"))
            with millpond.sync.connect(cluster.bootstrap) as client:
                client.admin.create_topic(name, partitions=2, replicas=1)
            gone = [number for number in range(2) if cluster.leader(name, number) == 1]
            assert len(gone) == 1, "each broker leads one partition"
            cluster.kill(1)
            with RawClient(gateway.ready["kafka"]) as raw:
                wanted = tuple(
                    part(2, 3, "ListOffsetsPartition", partition_index=number, timestamp=-1)
                    for number in range(2)
                )
                topics = (part(2, 3, "ListOffsetsTopic", name=name, partitions=wanted),)
                told = raw.ask(2, 3, "ListOffsets", replica_id=-1, isolation_level=1, topics=topics)
        found = {each.partition_index: each for each in told.topics[0].partitions}
        assert found[gone[0]].error_code.retriable
        assert (found[1 - gone[0]].error_code, found[1 - gone[0]].offset) == (ErrorCode.none, 0)
