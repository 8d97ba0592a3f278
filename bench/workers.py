"""Work queues on three brokers, each message acknowledged by itself: how fast one worker handles what has
piled up, how soon a handler gets a message that was sent, and what workers cost that have nothing to do.
"""

from __future__ import annotations

import asyncio
import gc
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

from bench.replicated import brokers_cpu_seconds
from millpond import Client, Message, Producer, Worker
from millpond.testing import LocalCluster

MESSAGES = 1_000_000
MESSAGE_BYTES = 100
ROUNDS = 3
RATES = (100, 1000)
RATE_SECONDS = 15.0
IDLE_WORKERS = 1000
IDLE_SECONDS = 15.0

Row = dict[str, Any]


async def _loop(worker: Worker[Any, Any], messages: int) -> None:
    left = messages
    async for message in worker:
        message.ack()
        left -= 1
        if not left:
            return


async def _handler(worker: Worker[Any, Any], messages: int) -> None:
    left = messages

    async def handle(_message: object) -> None:
        nonlocal left
        await asyncio.sleep(0)
        left -= 1
        if not left:
            all_done.set()

    await _until(worker, handle, all_done := asyncio.Event())


async def _threads(worker: Worker[Any, Any], messages: int) -> None:
    loop, seen = asyncio.get_running_loop(), []

    def handle(message: object) -> None:
        seen.append(None)  # threads cannot count without a lock, but a list can
        if len(seen) == messages:
            loop.call_soon_threadsafe(all_done.set)

    await _until(worker, handle, all_done := asyncio.Event())


async def _until(worker: Worker[Any, Any], handler: Callable[[Any], Any], done: asyncio.Event) -> None:
    running = asyncio.create_task(worker.run(handler))
    await done.wait()
    await worker.close()
    await running


CASES: dict[str, tuple[int, Callable[[Worker[Any, Any], int], Awaitable[None]]]] = {
    "async for, each acknowledged": (1, _loop),
    "async handler that waits once, concurrency 100": (100, _handler),
    "plain handler, 4 threads": (4, _threads),
}


def drain(messages: int = MESSAGES, rounds: int = ROUNDS) -> Iterator[Row]:
    """One worker, three brokers: 100 B messages a second, from its start until all outcomes are durable."""
    yield from asyncio.run(_drain(messages, rounds))


async def _drain(messages: int, rounds: int) -> list[Row]:
    rates: dict[str, list[float]] = {name: [] for name in CASES}
    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=60.0) as client:
        await client.admin.create_topic("jobs", partitions=3)
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"x" * MESSAGE_BYTES] * messages)
        for turn in range(rounds):
            for number, (name, (concurrency, work)) in enumerate(CASES.items()):
                group = f"workers-{turn}-{number}"
                began = time.perf_counter()
                async with client.worker("jobs", group=group, concurrency=concurrency) as worker:
                    await work(worker, messages)
                rates[name].append(messages / (time.perf_counter() - began))
    return [
        Row(name=name, unit="msg/s", median=statistics.median(each), min=min(each), max=max(each))
        for name, each in rates.items()
    ]


# --- one message after the other -------------------------------------------------------------------------


def latency() -> Iterator[Row]:
    """From a send to its handler, in ms, at two rates; and 1,000 workers without messages."""
    yield from asyncio.run(_latency())


async def _latency() -> list[Row]:
    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=60.0) as client:
        await client.admin.create_topic("jobs", partitions=3)
        rows = []
        for rate in RATES:
            took, cores, left = await _steadily(client, rate)
            name = f"send to handler at {rate:,}/s"
            more = {"p99": took[len(took) * 99 // 100], "brokers_cores": cores, "left": float(left)}
            rows.append(
                Row(name=name, unit="ms", median=took[len(took) // 2], min=took[0], max=took[-1], **more)
            )
        return [*rows, *await _idle(client)]


async def _steadily(client: Client, rate: int) -> tuple[list[float], float, int]:
    """Sorted times in ms, the cores that the brokers used, and messages that were not settled in the end."""
    took: list[float] = []
    seconds = RATE_SECONDS
    async with (
        client.producer() as producer,
        client.worker("jobs", group=f"at-{rate}", start="end", concurrency=10) as worker,
        asyncio.TaskGroup() as tasks,
    ):

        async def handle(message: Message[Any, Any]) -> None:
            took.append(1000 * (time.perf_counter() - float(message.value)))

        running = tasks.create_task(worker.run(handle))
        await _send(producer, rate, 2.0)
        took.clear()
        gc.collect()
        gc.disable()  # of this process: what is measured are the brokers and the way of a message
        before = sum(brokers_cpu_seconds().values())
        try:
            await _send(producer, rate, seconds)
        finally:
            gc.enable()
        cores = (sum(brokers_cpu_seconds().values()) - before) / seconds
        await asyncio.sleep(1.0)
        described = await client.admin.describe_queue("jobs", f"at-{rate}")
        await worker.close()
        await running
    return sorted(took), cores, described.ready + described.leased + described.waiting


async def _send(producer: Producer[Any, Any], rate: int, seconds: float) -> None:
    """Each at its time, without a wait for the answer to the one before."""
    began = time.perf_counter()
    sent = []
    for number in range(int(seconds * rate)):
        due = began + number / rate
        if (early := due - time.perf_counter()) > 0:
            await asyncio.sleep(early)
        sent.append(await producer.enqueue("jobs", f"{time.perf_counter():.6f}".encode()))
    for delivery in sent:
        await delivery


async def _idle(client: Client) -> list[Row]:
    """What workers cost the brokers that wait for messages."""
    before = _memory_mib()
    workers = [client.worker("jobs", group="idle", start="end") for _ in range(IDLE_WORKERS)]
    for at in range(0, len(workers), 50):
        await asyncio.gather(*workers[at : at + 50])
    await asyncio.sleep(5.0)
    used, began = brokers_cpu_seconds(), time.perf_counter()
    await asyncio.sleep(IDLE_SECONDS)
    seconds = time.perf_counter() - began
    cores = sorted((after - used[pid]) / seconds for pid, after in brokers_cpu_seconds().items())
    memory = sorted(after - before[pid] for pid, after in _memory_mib().items())
    await asyncio.gather(*(worker.close() for worker in workers))
    name = f"{IDLE_WORKERS:,} idle workers, a broker"
    return [
        Row(name=name, unit=unit, median=each[1], min=each[0], max=each[2])
        for unit, each in (("cores", cores), ("MiB more", memory))
    ]


def _memory_mib() -> dict[int, float]:
    found = {}
    for pid in brokers_cpu_seconds():
        status = Path(f"/proc/{pid}/status").read_text()
        found[pid] = int(status.partition("VmRSS:")[2].split()[0]) / 1024
    return found


LONG_SECTIONS: dict[str, Callable[[], Iterator[Row]]] = {"queue-drain": drain, "queue-latency": latency}
