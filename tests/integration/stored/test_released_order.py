"""Each key keeps its order through a rolling upgrade, with workers of both releases (rule Q7)."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from random import Random

import pytest

from millpond.client import Client
from millpond.gateways import view_of
from millpond.wire.feature_levels import FEATURE_LEVEL
from tests.support.cluster import healed
from tests.support.history import RELEASED, ROOT, SOURCES, extract_source
from tests.support.waiting import WAIT_SECONDS, until
from tests.upgrade import ordered_worker
from tests.upgrade.cluster import UpgradedCluster
from tests.upgrade.ordered_worker import GROUP, TOPIC

pytestmark = pytest.mark.proofs

KEYS = 12
BATCH_MESSAGES = 100
PROGRESS_MESSAGES = 40
"""That each worker handles between two steps."""


class Journal:
    """Judges the lines that the workers append."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self.path = path
        self.done_by = Counter[str]()
        self.done = defaultdict[str, list[int]](list)
        """By key, the offsets in the order in which they were first done."""
        self.wrong = list[str]()
        self._running = dict[str, int]()
        self._position = 0

    def read(self) -> Counter[str]:
        """Take the new lines, and return how many messages each worker was the first to do."""
        text, end, _ = self.path.read_text()[self._position :].rpartition("\n")
        self._position += len(text + end)
        for worker, event, key, offset in map(json.loads, text.splitlines()):
            if event == "begun":
                if key in self._running:
                    self.wrong.append(f"{worker} begins {offset} during {self._running[key]}")
                self._running[key] = offset
                continue
            self._running.pop(key, None)
            if event == "done" and offset not in self.done[key]:
                self.done[key].append(offset)
                self.done_by[worker] += 1
        return self.done_by


@asynccontextmanager
async def working(bootstrap: str, name: str, code: Path, journal: Journal) -> AsyncIterator[None]:
    """Run a worker with the code in a directory, and stop it gracefully."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", ordered_worker.__file__, bootstrap, name, journal.path),
        stdin=asyncio.subprocess.PIPE,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(str(code / it) for it in SOURCES)},
    )
    try:
        yield
        await asyncio.wait_for(process.communicate(b"\n"), WAIT_SECONDS)
        assert process.returncode == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def keep_backlog(client: Client, journal: Journal, stopping: asyncio.Event) -> dict[str, list[int]]:
    """Send messages so that some always wait. Return their offsets by key."""
    random, sent, count = Random(0), defaultdict[str, list[int]](list), 0
    async with client.producer(delivery_timeout=60.0) as producer:
        while True:
            await until(lambda: stopping.is_set() or count - journal.read().total() < 2 * BATCH_MESSAGES)  # noqa: B023 - it is awaited here
            if stopping.is_set():
                return sent
            keys = [str(random.randrange(KEYS)) for _ in range(BATCH_MESSAGES)]
            await producer.send_many(TOPIC, [b""] * len(keys), keys=[key.encode() for key in keys])
            for offset, key in enumerate(keys, count):  # the topic has one partition and one producer
                sent[key].append(offset)
            count += len(keys)


async def test_each_key_keeps_its_order_while_brokers_and_then_workers_are_upgraded(tmp_path: Path) -> None:
    extract_source(RELEASED[-1], tmp_path)
    journal, stopping = Journal(tmp_path / "journal"), asyncio.Event()

    async def progress(*workers: str) -> None:
        """Wait until each of these workers has done more messages; without names, all together."""
        before = journal.read().copy()
        await until(lambda: (journal.read() - before).total() >= PROGRESS_MESSAGES)
        await until(lambda: all((journal.read() - before)[name] >= PROGRESS_MESSAGES for name in workers))

    async with (
        UpgradedCluster(tmp_path) as cluster,
        cluster.client(timeout=60.0) as client,
        asyncio.TaskGroup() as tasks,
        AsyncExitStack() as new_workers,
    ):
        await client.admin.create_topic(TOPIC, partitions=1)
        await client.admin.alter_queue(TOPIC, GROUP, order="key", retries=[1.0] * 10)
        sending = tasks.create_task(keep_backlog(client, journal, stopping))
        async with (
            working(cluster.bootstrap, "old 1", tmp_path, journal),
            working(cluster.bootstrap, "old 2", tmp_path, journal),
        ):
            await progress()
            for broker in range(3):
                await cluster.upgrade(broker)
                await healed(client, elect=False)
                await progress()
            await until(lambda: view_of(client).feature_level == FEATURE_LEVEL)
            await progress("old 1", "old 2")  # they now share the one partition
            await new_workers.enter_async_context(working(cluster.bootstrap, "new", ROOT, journal))
            await progress("old 1", "old 2", "new")
            leader = await asyncio.to_thread(cluster.leader, TOPIC)
            assert leader is not None
            cluster.kill(leader)
            await progress("old 1", "old 2", "new")
        await progress("new")
        stopping.set()
        sent = await sending
        await until(lambda: journal.read().total() >= sum(map(len, sent.values())))
    assert journal.wrong == []
    assert journal.done == sent
