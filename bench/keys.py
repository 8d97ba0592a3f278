"""Single keys of a lazy table on three real brokers, which share the machine's cores with this process."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

from bench.metadata import Row, at, row
from bench.replicated import brokers_cpu_seconds
from bench.serving import resident_mb
from millpond import ABSENT, LazyTable, Write
from millpond.testing import LocalCluster

KEYS: Final = 1_000_000
INDEXED: Final = {"cleanup_policy": "compact", "key_index": "true"}
PARTITIONS: Final = 8
VALUE: Final = os.urandom(100)
TTL_SECONDS: Final = 86_400
CALLS: Final = 1000
"""Of each kind, one after the other."""
TASKS: Final = 500
TASK_WRITES: Final = 60
MANY: Final = 2000

Table = LazyTable[bytes, bytes]


def key_calls() -> Iterator[Row]:
    """The time of one call alone, and conditional writes a second from many tasks."""
    yield from asyncio.run(_key_calls())


async def _timed(name: str, call: Callable[[bytes], Awaitable[object]]) -> Row:
    times = []
    for number in range(CALLS):
        began = time.perf_counter()
        await call(b"%d" % number)
        times.append(1000 * (time.perf_counter() - began))
    return row(name, "ms", times, p99=at(sorted(times), 0.99))


async def _key_calls() -> list[Row]:
    async with LocalCluster(brokers=3) as cluster, cluster.client() as client, cluster.client() as other:
        await client.admin.create_topic("keys", partitions=PARTITIONS, config=INDEXED)
        table, waiter = client.table("keys", lazy=True), other.table("keys", lazy=True)

        async def write(key: bytes) -> None:
            await table.set(key, VALUE, if_version=ABSENT, ttl=TTL_SECONDS)

        async def write_some(task: int) -> None:
            for number in range(TASK_WRITES):
                await write(b"%d of %d" % (number, task))

        rows = [
            await _timed("a conditional write", write),
            await _timed("a read", table.get),
            await _timed(
                "a write, until another client's wait ends",
                lambda key: asyncio.gather(waiter.wait(b"w" + key, ABSENT), write(b"w" + key)),
            ),
        ]
        began = time.perf_counter()
        await asyncio.gather(*map(write_some, range(TASKS)))
        rate = TASKS * TASK_WRITES / (time.perf_counter() - began)
        return [*rows, row(f"conditional writes of {TASKS} tasks", "1/s", [rate])]


def many_keys(messages: int = KEYS) -> Iterator[Row]:
    """Filling a table, the brokers' memory for it, and a change of leader beside reads of another topic."""
    yield from asyncio.run(_many_keys(messages))


async def _fill(table: Table, count: int) -> list[Row]:
    async def one_stream(starts: range) -> None:
        for start in starts:
            numbers = range(start, min(count, start + MANY))
            await table.set_many(Write(b"%036d" % number, VALUE, ABSENT, TTL_SECONDS) for number in numbers)

    await table.get_many(b"%d" % number for number in range(100))
    cpu, own, began = brokers_cpu_seconds(), time.process_time(), time.perf_counter()
    memory = {pid: resident_mb(pid) for pid in cpu}
    await asyncio.gather(*(one_stream(range(first * MANY, count, 2 * MANY)) for first in range(2)))
    used = {
        "client_us": 1e6 * (time.process_time() - own) / count,
        "brokers_us": 1e6 * (sum(brokers_cpu_seconds().values()) - sum(cpu.values())) / count,
    }
    return [
        row("conditional writes with set_many", "1/s", [count / (time.perf_counter() - began)], **used),
        row("more memory of a broker", "MB", [resident_mb(pid) - before for pid, before in memory.items()]),
    ]


async def _many_keys(count: int) -> list[Row]:
    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=120) as client:
        for name in ("keys", "beside"):
            await client.admin.create_topic(name, partitions=PARTITIONS, config=INDEXED)
        table, beside = client.table("keys", lazy=True), client.table("beside", lazy=True)
        rows, keys = await _fill(table, count), [b"%036d" % number for number in range(100)]
        cluster.kill(0)
        began, times = time.perf_counter(), []
        reading = asyncio.ensure_future(table.get_many(keys))
        await beside.get_many(keys)
        while not times or not reading.done():
            asked_at = time.perf_counter()
            await beside.get(keys[len(times) % len(keys)])
            times.append(1000 * (time.perf_counter() - asked_at))
        assert None not in reading.result(), "no key is lost"
        return [
            *rows,
            row("a broker is killed, until all keys can be read", "s", [time.perf_counter() - began]),
            row("a read of another topic meanwhile", "ms", times),
        ]


LONG_SECTIONS: Final[dict[str, Any]] = {"key-calls": key_calls, "many-keys": many_keys}
