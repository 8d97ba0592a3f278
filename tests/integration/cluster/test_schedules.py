"""Scheduled messages while brokers die."""

from __future__ import annotations

import asyncio
from collections import Counter

from millpond.client import Client
from millpond.producer import Producer
from millpond.testing import LocalCluster
from tests.support.waiting import until

MESSAGES = 1500
WAIT_SECONDS = 90


async def test_no_death_of_a_broker_loses_or_repeats_a_scheduled_message(
    three: LocalCluster, client: Client, topic: str
) -> None:
    """Rule S1: coordinators and leaders of the topic die while messages are scheduled, and while they are
    produced.
    """
    found: Counter[bytes] = Counter()

    async def read() -> None:
        async with client.consumer(topic, start="beginning") as consumer:
            async for record in consumer:
                found[record.value] += 1

    async def schedule(producer: Producer, worker: int) -> None:
        for number in range(worker, MESSAGES, 50):
            await producer.schedule(topic, b"%d" % number, delay=number % 6)

    async with client.producer() as producer, asyncio.timeout(WAIT_SECONDS):
        reading = asyncio.create_task(read())
        writing = asyncio.gather(*(schedule(producer, worker) for worker in range(50)))
        for broker in range(2):
            await until(lambda broker=broker: len(found) >= (broker + 1) * MESSAGES // 4)
            three.kill(broker)
            await three.aio.restart(broker)
        await writing
        await until(lambda: len(found) >= MESSAGES)
        reading.cancel()
        while await client.admin.list_scheduled(topic):  # those that are being produced, too
            await asyncio.sleep(0.01)
        async with client.consumer(topic, stop="end") as consumer:
            assert Counter([record.value async for record in consumer]) == dict.fromkeys(found, 1)
