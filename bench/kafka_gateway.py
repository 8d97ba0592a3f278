"""Section `kafka-gateway`: one client of Kafka's writes and reads, through a gateway and with Kafka itself.

`make bench BENCH=kafka` puts Kafka's jars in `.kafka`. Without them only the gateway is measured.
"""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from bench.kafka import JARS, kafka
from bench.metadata import Row, row
from bench.serving import RECORD_BYTES
from millpond.testing import LocalCluster
from tests.support.gateway import running

PARTITIONS = 4
RECORDS = 300_000
ROUNDS = 3
WAIT_SECONDS = 120.0
IN_QUEUE = 1_000_000


def write(address: str, topic: str, records: int) -> None:
    """Write them, and wait until all are acknowledged."""
    producer = Producer(
        {"bootstrap.servers": address, "linger.ms": 20, "queue.buffering.max.messages": IN_QUEUE}
    )
    value = bytes(RECORD_BYTES)
    for number in range(records):
        producer.produce(topic, value, partition=number % PARTITIONS)
        if number % 1000 == 0:
            producer.poll(0)
    assert producer.flush(WAIT_SECONDS) == 0


def read(address: str, topic: str, records: int) -> None:
    """Read all partitions from their beginning."""
    consumer = Consumer({"bootstrap.servers": address, "group.id": "unused", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(PARTITIONS)])
    seen, until = 0, time.monotonic() + WAIT_SECONDS
    while seen < records:
        assert time.monotonic() < until, f"{seen} of {records} were read"
        seen += len(consumer.consume(10_000, timeout=1.0))
    consumer.close()


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def children() -> set[int]:
    return {
        int(pid)
        for thread in Path("/proc/self/task").iterdir()
        for pid in (thread / "children").read_text().split()
    }


def beside_kafka(messages: int = RECORDS) -> Iterator[Row]:
    """Records of 100 bytes, written and read by confluent-kafka through a gateway, and with Kafka."""
    found: dict[str, list[tuple[float, float, float]]] = {}
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster())
        gateway = stack.enter_context(running(cluster.bootstrap, "--kafka", "127.0.0.1:0"))
        addresses = {"gateway": gateway.ready["kafka"]}
        if JARS.is_dir():
            addresses["Kafka"] = stack.enter_context(kafka())
        admins = {name: AdminClient({"bootstrap.servers": address}) for name, address in addresses.items()}
        servers = children()

        def used() -> tuple[float, float]:
            return sum(map(cpu_seconds, servers)), cpu_seconds(gateway.process.pid)

        for turn in range(ROUNDS + 1):
            for name, address in addresses.items():
                topic = f"t-{uuid.uuid4().hex[:8]}"
                new = NewTopic(topic, num_partitions=PARTITIONS, replication_factor=1)
                admins[name].create_topics([new])[topic].result()
                for what, work in (("written", write), ("read", read)):
                    before, began = used(), time.perf_counter()
                    work(address, topic, messages)
                    took, after = time.perf_counter() - began, used()
                    if turn:  # the first one warms up
                        cpu = [1e6 * (new - old) / messages for old, new in zip(before, after, strict=True)]
                        found.setdefault(f"{what}, {name}", []).append((messages / took, *cpu))
    for name, measured in found.items():
        rates, servers_us, gateway_us = zip(*measured, strict=True)
        extra = {"servers' CPU us a record": median(servers_us)}
        if "gateway" in name:
            extra["of these the gateway's"] = median(gateway_us)
        yield row(name, "records/s", list(rates), **extra)


LONG_SECTIONS = {"kafka-gateway": beside_kafka}
