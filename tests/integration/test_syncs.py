"""Real brokers acknowledge a write only after the system calls that make it durable.

Crash tests cannot show this: they use a simulated disk, or SIGKILL, which keeps the page cache. With two
brokers, a record or a metadata change needs both. Each is slowed in turn, so that waiting for the leader's
sync cannot hide a premature acknowledgement by the follower, or the reverse.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from millpond._local.process import BrokerProcess
from millpond.testing import LocalCluster
from millpond_broker.platforms import OsFileSystem
from tests.support.traced_broker import SLOW, TRACE

pytestmark = [pytest.mark.everyday, pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")]

SEGMENT = "partitions/*/*.log"
LOG_DIRECTORY = "partitions/*"
JOURNAL = "appends-*"
RAFT_LOG = "journal"
SEGMENT_BYTES = 1 << 20
MANY_PARTITIONS = 40
"""More than a broker syncs individually."""
BURSTS_MAX = 20


class Acknowledged(NamedTuple):
    marker: str
    at_ns: int


class TracedCluster(LocalCluster):
    def _new_broker_process(self, number: int) -> BrokerProcess:
        home = self._directory / f"broker-{number + 1}"
        command = (sys.executable, "-m", "tests.support.traced_broker")
        return BrokerProcess(number, home / "broker.toml", home / "log", command)


class Disk:
    """One broker's files, as its trace shows them."""

    def __init__(self, home: Path) -> None:
        self._home = home.resolve()
        self._calls: list[dict[str, Any]] = []

    @contextmanager
    def slow(self, pattern: str) -> Iterator[None]:
        (self._home / SLOW).write_text(pattern)
        try:
            yield
        finally:
            (self._home / SLOW).write_text("")

    def durable_file(self, ack: Acknowledged) -> Path:
        """Return a file in which the marker would have survived a power failure at its acknowledgement."""
        lines = (self._home / TRACE).read_text().split("\n")[:-1]  # the last may be incomplete
        self._calls += map(json.loads, lines[len(self._calls) :])
        calls = [call for call in self._calls if call["ended"] < ack.at_ns]
        writes = [call for call in calls if call.get("marker") == ack.marker]
        assert writes, f"acknowledged before {self._home.name} wrote it"
        synced = [Path(write["path"]) for write in writes if is_synced(write, calls)]
        assert synced, f"acknowledged before a sync of {writes[0]['path']}"
        path = synced[0]
        while path != self._home / "data":
            entry = path.parent.stat().st_ino, path.name
            creations = [call for call in calls if (call["inode"], call.get("name")) == entry]
            assert creations, f"the trace lacks the creation of {path}"
            assert is_synced(creations[-1], calls), f"acknowledged before a sync of the entry for {path}"
            path = path.parent
        return synced[0]


def is_synced(change: dict[str, Any], calls: list[dict[str, Any]]) -> bool:
    """Whether a sync of the changed file or directory began after the change."""
    syncs = (call for call in calls if call.get("began", 0) > change["ended"])
    return any(sync["call"] == "syncfs" or sync["inode"] == change["inode"] for sync in syncs)


def new_marker() -> str:
    return f"marker-{secrets.token_hex(4)}"


class Site:
    """A client of traced brokers, and their disks."""

    def __init__(self, admin, producer, disks: list[Disk]) -> None:
        self._admin = admin
        self._producer = producer
        self.disks = disks

    async def create_topic(self, name: str, partitions: int = 1, **config: int) -> Acknowledged:
        await self._admin.create_topic(name, partitions=partitions, min_insync=len(self.disks), config=config)
        return Acknowledged(name, time.monotonic_ns())

    async def send(self, topic: str, partition: int = 0, *, size_bytes: int = 0) -> Acknowledged:
        marker = new_marker()
        await self._producer.send(topic, marker.encode().ljust(size_bytes), partition=partition)
        return Acknowledged(marker, time.monotonic_ns())


@pytest.fixture(scope="module", params=[1, 2], ids=["single", "replicated"])
async def site(request):
    async with (
        TracedCluster(request.param) as cluster,
        cluster.client() as client,
        client.producer(compression="none") as producer,
    ):
        disks = [Disk(cluster.data_dir / f"broker-{index + 1}") for index in range(request.param)]
        yield Site(client.admin, producer, disks)


async def test_a_segment_is_synced_before_the_acknowledgement(site):
    await site.create_topic("orders")
    first = await site.send("orders")
    for disk in site.disks:
        assert disk.durable_file(first).match(SEGMENT)
        with disk.slow(SEGMENT):
            assert disk.durable_file(await site.send("orders")).match(SEGMENT)


async def test_a_new_segments_directory_entry_is_synced_before_the_acknowledgement(site):
    await site.create_topic("rolling", segment_bytes=SEGMENT_BYTES)
    for disk in site.disks:
        with disk.slow(LOG_DIRECTORY):
            acks = [await site.send("rolling", size_bytes=SEGMENT_BYTES // 2) for _ in range(3)]
        assert len({disk.durable_file(ack) for ack in acks}) > 1, "no new segment was created"


async def test_the_raft_log_is_synced_before_the_acknowledgement(site):
    for disk in site.disks:
        with disk.slow(RAFT_LOG):
            ack = await site.create_topic(new_marker())
        assert disk.durable_file(ack).match(RAFT_LOG), "acknowledged before a sync of the Raft log"


async def test_the_journal_is_synced_before_the_acknowledgement(site):
    await site.create_topic("wide", MANY_PARTITIONS)
    for disk in site.disks:
        for _ in range(BURSTS_MAX):  # the journal is used only if enough appends arrive together
            with disk.slow("*"):
                acks = await asyncio.gather(*(site.send("wide", each) for each in range(MANY_PARTITIONS)))
            files = [disk.durable_file(ack) for ack in acks]
            if any(file.match(JOURNAL) for file in files):
                break
        else:
            pytest.fail("no record became durable through the journal")


def test_syncing_a_file_system_reaches_the_kernel(tmp_path):
    """Whether a broker chooses syncfs depends on the machine's dirty pages, so no workload can force it."""
    with (tmp_path / "probe").open("wb") as probe, pytest.raises(OSError, match="Bad file descriptor"):
        OsFileSystem(-1, probe.fileno(), tmp_path).sync()
