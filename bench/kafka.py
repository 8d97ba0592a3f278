"""What a consumer group reads and commits, beside Kafka's: `make bench BENCH=kafka` installs what this needs.

One broker each, with the same records, and one consumer after the other in this process. Kafka's is
confluent-kafka, whose fetching and decoding are in C.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any

from bench.metadata import Row, row, section
from bench.serving import RECORD_BYTES, values
from millpond.client import Client
from millpond.testing import LocalCluster

JARS = Path(".kafka")
TOPIC = "read"
PARTITIONS = 6
RECORDS = 300_000
ROUNDS = 5
POLL_RECORDS = 1_000
ONE_BY_ONE, LISTS, COLUMNS = "one by one", f"lists of {POLL_RECORDS:,}", "columns"
"""How a program may take them. Kafka's client has no columns; these are compared with its lists."""
START_SECONDS_MAX = 120.0

JAVA = ("java", "-server", "-Xms1G", "-Xmx1G", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-cp", f"{JARS}/*")
"""As Kafka's own start script runs it."""
CONFIG = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:{controller}
listeners=PLAINTEXT://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller}
advertised.listeners=PLAINTEXT://127.0.0.1:{client}
controller.listener.names=CONTROLLER
log.dirs={directory}/data
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
group.initial.rebalance.delay.ms=0
"""
CLUSTER_ID = "bWlsbHBvbmQtYmVuY2gtMQ"


@contextmanager
def kafka(*settings: str) -> Iterator[str]:
    """The address of a Kafka broker, with these settings beside its own."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory:
        with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
            client, controller = (each.getsockname()[1] for each in (one, other))
        config = Path(directory, "server.properties")
        own = CONFIG.format(client=client, controller=controller, directory=directory)
        config.write_text("\n".join((own, *settings)))
        with Path(directory, "log").open("wb") as log:
            format_disk = (*JAVA, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", str(config))
            subprocess.run(format_disk, check=True, stdout=log, stderr=log)
            process = subprocess.Popen((*JAVA, "kafka.Kafka", str(config)), stdout=log, stderr=log)
            try:
                until = time.monotonic() + START_SECONDS_MAX
                while not listens(client):
                    assert time.monotonic() < until, Path(directory, "log").read_text()[-2000:]
                    time.sleep(0.1)
                yield f"127.0.0.1:{client}"
            finally:
                process.terminate()
                process.wait()


def listens(port: int) -> bool:
    """Whether a server is there."""
    with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


def fill_kafka(client: Any, address: str, column: list[bytes]) -> None:
    """Send the records to a new topic."""
    admin = import_module("confluent_kafka.admin")
    connected = admin.AdminClient({"bootstrap.servers": address})
    topic = admin.NewTopic(TOPIC, num_partitions=PARTITIONS, replication_factor=1)
    connected.create_topics([topic])[TOPIC].result()
    producer = client.Producer({"bootstrap.servers": address, "queue.buffering.max.messages": 2 * RECORDS})
    for number, value in enumerate(column):
        producer.produce(TOPIC, value, partition=number % PARTITIONS)
    producer.flush()


def read_kafka(client: Any, address: str, how: str, group: str) -> float:
    """Seconds from the first record until all are committed."""
    consumer = client.Consumer(
        {
            "bootstrap.servers": address,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "auto.commit.interval.ms": 1000,
        }
    )
    consumer.subscribe([TOPIC])
    size = seen = 0
    began = 0.0
    while seen < RECORDS:
        if how == ONE_BY_ONE:
            message = consumer.poll(1.0)
            messages = [] if message is None else [message]
        else:
            messages = consumer.consume(POLL_RECORDS, timeout=1.0)
        for message in messages:
            assert message.error() is None, message.error()
            began = began or time.perf_counter()
            size += len(message.value())
            seen += 1
    consumer.commit(asynchronous=False)
    took = time.perf_counter() - began
    consumer.close()
    assert size == RECORDS * RECORD_BYTES
    return took


async def read(client: Client, how: str, group: str | None) -> float:
    """The same with a consumer of ours, with or without a group."""
    size = seen = 0
    began = 0.0
    async with client.consumer(TOPIC, group=group) as consumer:
        if how == COLUMNS:
            async for batch in consumer.batches():
                began = began or time.perf_counter()
                size += sum(map(len, filter(None, batch.values)))
                seen += len(batch)
                if seen == RECORDS:
                    break
        elif how == ONE_BY_ONE:
            async for record in consumer:
                began = began or time.perf_counter()
                size += len(record.value or b"")
                seen += 1
                if seen == RECORDS:
                    break
        while seen < RECORDS:
            for record in await consumer.poll(POLL_RECORDS):
                began = began or time.perf_counter()
                size += len(record.value or b"")
                seen += 1
        if group is not None:
            await consumer.commit()
        took = time.perf_counter() - began
    assert size == RECORDS * RECORD_BYTES
    return took


async def _beside_kafka() -> list[Row]:
    confluent = import_module("confluent_kafka")
    column = values(RECORDS)
    found: dict[str, list[tuple[float, float]]] = {}
    with kafka() as address:
        await asyncio.to_thread(fill_kafka, confluent, address, column)
        async with LocalCluster() as cluster, cluster.client() as client:
            await client.admin.create_topic(TOPIC, partitions=PARTITIONS)
            async with client.producer() as producer:
                for partition in range(PARTITIONS):
                    await producer.send_many(TOPIC, column[partition::PARTITIONS], partition=partition)

            async def in_thread(how: str, group: str) -> float:
                return await asyncio.to_thread(read_kafka, confluent, address, how, group)

            works: dict[str, Callable[[str], Awaitable[float]]] = {}
            for how in (ONE_BY_ONE, LISTS):
                works[f"Kafka, {how}"] = partial(in_thread, how)
            for how in (ONE_BY_ONE, LISTS, COLUMNS):
                works[how] = partial(read, client, how)
            works[f"{LISTS}, without a group"] = lambda _: read(client, LISTS, None)
            for turn in range(ROUNDS + 1):
                for name, work in works.items():
                    before = cpu_seconds()
                    took = await work(f"{name}-{turn}".replace(" ", "-").replace(",", ""))
                    if turn:  # the first one warms up
                        found.setdefault(name, []).append((RECORDS / took, cpu_seconds() - before))
    kafkas = {how: median(rate for rate, _ in found[f"Kafka, {how}"]) for how in (ONE_BY_ONE, LISTS)}
    rows = []
    for name, measured in found.items():
        rates = [rate for rate, _ in measured]
        beside = kafkas[ONE_BY_ONE if ONE_BY_ONE in name else LISTS]
        cpu_us = 1e6 * median(cpu for _, cpu in measured) / RECORDS
        extra = {"of Kafka": median(rates) / beside, "CPU us a record, with the broker": cpu_us}
        rows.append(row(name, "records/s", rates, **extra))
    return rows


def cpu_seconds() -> float:
    """Of this process and its brokers."""
    used = time.process_time()
    for thread in Path("/proc/self/task").iterdir():
        for pid in (thread / "children").read_text().split():
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            used += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return used


LONG_SECTIONS = {
    "kafka": section("Records read and committed by a consumer group, and by Kafka's.", _beside_kafka)
}
