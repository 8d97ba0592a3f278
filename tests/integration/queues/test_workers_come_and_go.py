"""A queue goes on, in its order, while messages fail and workers come and go."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict

import pytest

from millpond.testing import LocalCluster

WAIT_SECONDS = 60
MESSAGES = 150


@pytest.mark.parametrize("order", ["none", "key", "strict"])
async def test_nothing_stands_still(millpond_cluster: LocalCluster, millpond_topic: str, order: str):
    chance, done, begun, attempts = random.Random(order), set(), defaultdict(dict), []
    changed = asyncio.Event()
    options = {"group": "g", "concurrency": 3, "order": order, "retries": [0.01] * 9}

    async def handle(message) -> None:
        await asyncio.sleep(0.001)
        attempts.append(message.id)
        changed.set()
        if (message.offset + message.attempt) % 5 == 0:
            raise ValueError("not yet")
        done.add(message.id)
        changed.set()
        begun[message.partition, message.key if order == "key" else None][message.offset] = None

    async def work() -> None:
        """One worker after the other, each for some messages."""
        while len(done) < MESSAGES:
            async with client.worker(millpond_topic, **options) as worker:
                running = asyncio.create_task(worker.run(handle))
                enough = len(attempts) + chance.randrange(5, 50)
                while len(attempts) < enough and len(done) < MESSAGES:
                    changed.clear()
                    await changed.wait()
            await running

    async with millpond_cluster.client() as client:
        await client.admin.create_topic(millpond_topic, partitions=2)
        async with client.producer() as producer:
            keys = [b"%d" % (number % 7) for number in range(MESSAGES)]
            await producer.send_many(millpond_topic, [b""] * MESSAGES, keys=keys)
        async with asyncio.timeout(WAIT_SECONDS), asyncio.TaskGroup() as tasks:
            for _ in range(2):
                tasks.create_task(work())
    if order != "none":
        assert all(list(offsets) == sorted(offsets) for offsets in begun.values())
