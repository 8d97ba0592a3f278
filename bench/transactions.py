"""Transactions one after the other, beside Kafka's in the same run if `make bench-kafka` has installed it.

One producer, one broker each, three partitions. Ours has synced every record and the decision when a commit
returns. So has a Kafka that is set to sync each batch; by itself it has them in the page cache.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import ExitStack
from importlib import import_module
from importlib.util import find_spec
from statistics import median
from typing import Any, Final

from bench.kafka import JARS, kafka
from bench.metadata import Row, row, section
from millpond.testing import LocalCluster

TOPIC: Final = "ledger"
PARTITIONS: Final = 3
SIZES: Final = (1, 10, 100)
"""Records in a transaction."""
SECONDS: Final = 2.0
ROUNDS: Final = 5
VALUE: Final = b"x" * 200
KAFKAS: Final = {"Kafka, ": (), "Kafka with syncs, ": ("log.flush.interval.messages=1",)}
"""Names and settings."""


async def ours(producer: Any, records: int) -> float:
    """Transactions a second."""
    began, count = time.perf_counter(), 0
    while time.perf_counter() - began < SECONDS:
        async with producer.transaction():
            for number in range(records):
                await producer.enqueue(TOPIC, VALUE, partition=number % PARTITIONS)
        count += 1
    return count / (time.perf_counter() - began)


def kafkas(producer: Any, records: int) -> float:
    """The same with confluent-kafka."""
    began, count = time.perf_counter(), 0
    while time.perf_counter() - began < SECONDS:
        producer.begin_transaction()
        for number in range(records):
            producer.produce(TOPIC, VALUE, partition=number % PARTITIONS)
        producer.commit_transaction()
        count += 1
    return count / (time.perf_counter() - began)


def connected(address: str) -> Any:
    """A producer of Kafka's, with the topic."""
    admin = import_module("confluent_kafka.admin")
    topic = admin.NewTopic(TOPIC, num_partitions=PARTITIONS, replication_factor=1)
    creating = admin.AdminClient({"bootstrap.servers": address})  # which has to outlive its call
    creating.create_topics([topic])[TOPIC].result()
    options = {"bootstrap.servers": address, "transactional.id": "bench", "linger.ms": 0}
    producer = import_module("confluent_kafka").Producer(options)
    producer.init_transactions()
    return producer


async def _transactions() -> list[Row]:
    found: dict[tuple[str, int], list[float]] = {}
    with ExitStack() as others:
        producers: dict[str, Any] = {}
        if JARS.exists() and find_spec("confluent_kafka") is not None:
            for name, settings in KAFKAS.items():
                address = others.enter_context(kafka(*settings))
                producers[name] = await asyncio.to_thread(connected, address)
        async with (
            LocalCluster() as cluster,
            cluster.client() as client,
            client.producer(transactional_id="bench") as producer,
        ):
            await client.admin.create_topic(TOPIC, partitions=PARTITIONS)
            for turn in range(ROUNDS + 1):
                for records in SIZES:
                    rates = {"": await ours(producer, records)}
                    for name, other in producers.items():
                        rates[name] = await asyncio.to_thread(kafkas, other, records)
                    for name, rate in rates.items() if turn else ():  # the first one warms up
                        found.setdefault((name, records), []).append(rate)
    rows = []
    for (name, records), rates in found.items():
        own = median(found["", records])
        extra = {"ours, of it": own / median(rates)} if name else {}
        rows.append(row(f"{name}{records} records", "transactions/s", rates, **extra))
    return rows


LONG_SECTIONS = {
    "transactions": section("Transactions of 1, 10 and 100 records, one after the other.", _transactions)
}
