"""A client of one version, in a process of its own: it writes, reads and works, and tells what became of
each record.

`clients.py` runs this with the code of the previous release too, so it uses only what that has: `client.py
NAME ROLE…`, with the addresses of brokers in MILLPOND_BOOTSTRAP. Each line of its output is a JSON array. It
stops writing at the first line of its standard input, and everything else at the second.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import millpond
from millpond.errors import MillpondError

PARTITIONS = 3
PAUSE_SECONDS = 0.05
"""Between two records of a partition."""


def tell(*what: Any) -> None:
    print(json.dumps(what), flush=True)


async def write(client: Any, name: str, topic: str, stopping: asyncio.Event) -> None:
    """One record after the other into each partition, of which each value is sent once."""

    async def fill(producer: Any, partition: int) -> None:
        number = 0
        while not stopping.is_set():
            value, began = f"{name}/{partition}/{number}", time.monotonic()
            try:
                ack = await producer.send(topic, value.encode(), partition=partition)
            except MillpondError as error:
                tell("failed", f"{topic}: {value}: {error}")
            else:
                tell("sent", topic, partition, ack.offset, value, round(time.monotonic() - began, 3))
            number += 1
            await asyncio.sleep(PAUSE_SECONDS)

    async with client.producer(delivery_timeout=60.0) as producer:
        await asyncio.gather(*(fill(producer, partition) for partition in range(PARTITIONS)))


async def read(client: Any, **options: Any) -> None:
    """From the beginning; with a group, what it is given."""
    async with client.consumer("records", **options) as consumer:
        async for record in consumer:
            tell("group" if options else "read", record.partition, record.offset, record.value.decode())


async def work(client: Any) -> None:
    async def handle(message: Any) -> None:
        tell("done", message.value.decode())

    async with client.worker("jobs", group="workers", concurrency=4) as worker:
        await worker.run(handle)


async def main(name: str, *roles: str) -> None:
    stopping = asyncio.Event()
    async with millpond.connect(client_id=name, timeout=60.0) as client:
        writing: dict[str, Callable[[], Awaitable[None]]] = {
            "write": lambda: write(client, name, "records", stopping),
            "send-jobs": lambda: write(client, name, "jobs", stopping),
        }
        taking: dict[str, Callable[[], Awaitable[None]]] = {
            "read": lambda: read(client),
            "group": lambda: read(client, group="readers"),
            "work": lambda: work(client),
        }

        async def play(role: str) -> None:
            try:
                await (writing | taking)[role]()
            except Exception as error:  # told, and counted against the run
                tell("failed", f"{role}: {type(error).__name__}: {error}")

        writers = [asyncio.create_task(play(role)) for role in roles if role in writing]
        taking_tasks = [asyncio.create_task(play(role)) for role in roles if role in taking]
        await asyncio.to_thread(sys.stdin.readline)
        stopping.set()
        await asyncio.gather(*writers)
        tell("written")
        await asyncio.to_thread(sys.stdin.readline)
        for task in taking_tasks:
            task.cancel()
        await asyncio.gather(*taking_tasks, return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
