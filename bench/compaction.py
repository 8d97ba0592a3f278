"""Compacted topics: how fast a log is cleaned, what that costs others, and how long a table takes to open."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bench.metadata import Row, at, row
from millpond.client import Client
from millpond.testing import LocalCluster
from millpond.wire.batch import encode_batch
from millpond.wire.record import TopicPartition
from millpond_broker.storage.cleaning import CleaningReport, clean
from millpond_broker.storage.files import OsFiles
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.options import CompactionOptions

MESSAGES: Final = 1_000_000
VALUE_BYTES: Final = 100
BATCH_RECORDS: Final = 1000
TIMES_EACH_KEY: Final = 10
KEYS: Final = 10_000_000
ROUNDS: Final = 3
IDLE_SECONDS: Final = 5.0
BETWEEN_SECONDS: Final = 0.003
SEND_RECORDS: Final = 50_000
COMPACT: Final = {"cleanup_policy": "compact"}

_FILL: Final = """
import resource, sys
from millpond_broker.core.storage.key_map import KeyMap
count = int(sys.argv[1])
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
keys = KeyMap(0, count)
for first in range(0, count, 1000):
    numbers = range(first, first + 1000)
    assert keys.note([b"%0100d" % number for number in numbers], numbers)
usage = resource.getrusage(resource.RUSAGE_SELF)
print(usage.ru_maxrss / 1024, before / 1024, usage.ru_utime + usage.ru_stime)
"""


def cleaning(messages: int = MESSAGES) -> Iterator[Row]:
    """A log with ten records of each key is cleaned: by seconds of CPU, since the broker limits the rate."""
    files, now_ms = OsFiles(), time.time_ns() // 1_000_000
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as place:
        options = LogOptions(segment_bytes=16 << 20, compaction=CompactionOptions())
        log = Log.open(files, Path(place) / "log", TopicPartition("t", 0), options)
        for _ in range(0, messages, BATCH_RECORDS):
            keys = [b"key %d" % random.randrange(messages // TIMES_EACH_KEY) for _ in range(BATCH_RECORDS)]
            values = [os.urandom(VALUE_BYTES) for _ in keys]
            log.append([encode_batch(values, [now_ms] * len(keys), keys=keys)], 1)
        pending = log.begin_sync()
        assert pending is not None
        pending.file.sync()
        log.confirm(pending)
        log.note_high_watermark(log.log_end)
        job = log.plan_cleaning(
            below=log.log_end, settled_below=log.log_end, now_ms=now_ms, unique="bench", is_forced=True
        )
        assert job is not None
        read_bytes = sum(info.size_bytes for info in job.segments)
        began = time.process_time()
        *segments, report = clean(files, job)
        took = time.process_time() - began
        assert isinstance(report, CleaningReport)
        left = sum(segment.size_bytes for segment in segments if not isinstance(segment, CleaningReport))
        yield row("cleaned", "records/s", [messages / took], removed=float(report.records_removed))
        yield row("cleaned", "MB/s", [read_bytes / took / 1e6], left_percent=100 * left / read_bytes)
        log.abandon()


def cleaning_keys(messages: int = KEYS) -> Iterator[Row]:
    """The memory of a process that notes so many keys of 100 B, as the cleaner does."""
    command = [sys.executable, "-c", _FILL, str(messages)]
    found = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    peak, before, cpu_seconds = map(float, found.split())
    yield row("the whole process", "MiB", [peak], before=before, cpu_us_each=1e6 * cpu_seconds / messages)


def cleaning_beside(messages: int = MESSAGES) -> Iterator[Row]:
    """What a producer of another topic sees while a log is cleaned by the same broker."""
    yield from asyncio.run(_beside(messages))


async def _beside(messages: int) -> list[Row]:
    idle: list[float] = []
    busy: list[float] = []
    ratios, took = [], []
    async with LocalCluster(brokers=1) as cluster, cluster.client(timeout=60.0) as client:
        await client.admin.create_topic("beside", partitions=1)
        for number in range(ROUNDS):
            topic = f"cleaned-{number}"
            await client.admin.create_topic(topic, partitions=1)
            await _fill(client, topic, messages, messages // TIMES_EACH_KEY)
            before = await _sends(client, asyncio.create_task(asyncio.sleep(IDLE_SECONDS)))
            # Earlier, the broker would clean it by itself.
            await client.admin.alter_topic(topic, config=COMPACT)
            began = time.monotonic()
            cleaned = asyncio.create_task(client.admin.compact_topic(topic))
            during = await _sends(client, cleaned)
            took.append(time.monotonic() - began)
            assert cleaned.result()[0].removed_records
            ratios.append(at(during, 0.99) / at(before, 0.99))
            idle += before
            busy += during
    idle.sort()
    busy.sort()
    return [
        row("send while nothing is cleaned", "ms", [at(idle, 0.5)], p99=at(idle, 0.99)),
        row("send while a log is cleaned", "ms", [at(busy, 0.5)], p99=at(busy, 0.99)),
        row("p99 by p99", "x", ratios),
        row("the log is cleaned in", "s", took),
    ]


async def _sends(client: Client, until: asyncio.Task[object]) -> list[float]:
    """Send one message after the other until the task is done. Return the sorted times in ms."""
    took: list[float] = []
    async with client.producer() as producer:
        while not until.done():
            began = time.perf_counter()
            await producer.send("beside", b"x" * VALUE_BYTES)
            took.append(1e3 * (time.perf_counter() - began))
            await asyncio.sleep(BETWEEN_SECONDS)
    return sorted(took)


async def _fill(client: Client, topic: str, messages: int, keys: int) -> None:
    """Write each key in turn, until all messages are there."""
    async with client.producer() as producer:
        for first in range(0, messages, SEND_RECORDS):
            numbers = range(first, min(first + SEND_RECORDS, messages))
            values = [os.urandom(VALUE_BYTES) for _ in numbers]
            await producer.send_many(topic, values, keys=[b"key %d" % (number % keys) for number in numbers])


def table_start(messages: int = MESSAGES) -> Iterator[Row]:
    """A table of so many keys is opened, until it is complete."""
    yield from asyncio.run(_table_start(messages))


async def _table_start(messages: int) -> list[Row]:
    took, cpu = [], []
    async with LocalCluster(brokers=1) as cluster, cluster.client(timeout=60.0) as client:
        await client.admin.create_topic("settings", partitions=1, config=COMPACT)
        await _fill(client, "settings", messages, messages)
        for _ in range(ROUNDS):
            began, began_cpu = time.monotonic(), time.process_time()
            async with client.table("settings") as table:
                took.append(time.monotonic() - began)
                cpu.append(time.process_time() - began_cpu)
                assert len(table) == messages
            del table
    return [row("until it is complete", "s", took), row("CPU of the client", "s", cpu)]


LONG_SECTIONS = {
    "cleaning": cleaning,
    "cleaning-keys": cleaning_keys,
    "cleaning-beside": cleaning_beside,
    "table-start": table_start,
}
