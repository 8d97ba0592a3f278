"""Workers of a work queue while brokers restart and die."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from millpond.client import Client
from millpond.testing import LocalCluster
from tests.support.waiting import until

MESSAGES = 1500
WAIT_SECONDS = 90


@pytest.mark.parametrize("end", ["stop", "kill"])
async def test_no_message_in_work_is_repeated_while_brokers_come_and_go(
    three: LocalCluster, client: Client, topic: str, end: str
) -> None:
    """Rule Q3. No attempt is counted either."""
    done, attempts = Counter(), set()

    async def handle(message) -> None:
        await asyncio.sleep(0.02)
        done[message.value] += 1
        attempts.add(message.attempt)

    async with client.producer() as producer:
        await producer.send_many(topic, [b"%d" % number for number in range(MESSAGES)])
    workers = [await client.worker(topic, group="g", concurrency=2) for _ in range(2)]
    running = [asyncio.create_task(worker.run(handle)) for worker in workers]
    async with asyncio.timeout(WAIT_SECONDS):
        for broker in range(3):
            await until(lambda broker=broker: len(done) >= (broker + 1) * MESSAGES // 5)
            if end == "kill":
                three.kill(broker)
            else:
                await three.aio.stop(broker)
            await three.aio.restart(broker)
        await until(lambda: len(done) >= MESSAGES)
    for worker in workers:
        await worker.close()
    await asyncio.gather(*running)
    assert set(done.values()) == {1}
    assert attempts == {1}
