"""What a single record costs: messages between brokers, and sends that wait for their answer.

Counts and processor time hold on a busy machine too; times do not.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

from bench.replicated import brokers_cpu_seconds
from bench.serving import Row, row
from millpond.testing import LocalCluster
from millpond_broker.peers.port import PeerStream, Purpose, StreamClosed
from tests.integration.streams.brokers import Broker, question

MESSAGES = 2000
SENDS = 3000
VALUE = b"x" * 100


def messages() -> Iterator[Row]:
    """A small message from one broker's port to another's and back, both in this process."""
    yield from asyncio.run(_messages())


async def _messages() -> list[Row]:
    rows = []
    one, two = Broker(1), Broker(2)
    await one.start()
    await two.start()
    for name, purpose in (("gRPC", Purpose.CONTROL), ("a direct connection", Purpose.QUESTIONS)):
        near, far = await one.pair(two, purpose)
        echoing = asyncio.create_task(_echo(far))
        await _bounce(near, MESSAGES // 10)
        cpu = time.process_time()
        took = await _bounce(near, MESSAGES)
        cpu_us = 1e6 * (time.process_time() - cpu) / (2 * MESSAGES)
        rows.append(row(f"there and back over {name}", "ms", took, cpu_us_each=cpu_us))
        near.close()
        await echoing
    await one.close()
    await two.close()
    return rows


async def _echo(stream: PeerStream) -> None:
    while True:
        try:
            for message in await stream.receive():
                stream.send(message)
        except StreamClosed:
            return


async def _bounce(stream: PeerStream, count: int) -> list[float]:
    took = []
    for number in range(1, count + 1):
        began = time.perf_counter()
        stream.send(question(number))
        await stream.receive()
        took.append(1e3 * (time.perf_counter() - began))
    return took


def sends() -> Iterator[Row]:
    """One record after the other, each awaited, acks=all: on one broker and on three."""
    yield from asyncio.run(_sends())


async def _sends() -> list[Row]:
    rows = []
    for brokers in (1, 3):
        async with LocalCluster(brokers=brokers) as cluster, cluster.client() as client:
            await client.admin.create_topic("single", partitions=1)
            async with client.producer() as producer:
                for _ in range(SENDS // 10):
                    await producer.send("single", VALUE)
                cpu, own, switches = sum(brokers_cpu_seconds().values()), time.process_time(), _switches()
                took = []
                for _ in range(SENDS):
                    began = time.perf_counter()
                    await producer.send("single", VALUE)
                    took.append(1e3 * (time.perf_counter() - began))
                costs = {
                    "brokers_ms_each": 1e3 * (sum(brokers_cpu_seconds().values()) - cpu) / SENDS,
                    "client_ms_each": 1e3 * (time.process_time() - own) / SENDS,
                    "switches_each": (_switches() - switches) / SENDS,
                }
        took.sort()
        rows.append(
            row(f"awaited send, {brokers} brokers", "ms", took, p99=took[len(took) * 99 // 100], **costs)
        )
    return rows


def _switches() -> int:
    """How often the brokers' threads have waited for something."""
    count = 0
    for pid in brokers_cpu_seconds():
        for task in Path(f"/proc/{pid}/task").iterdir():
            count += int((task / "status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return count


LONG_SECTIONS = {"messages": messages, "sends": sends}
