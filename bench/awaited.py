"""Where the time of an awaited send goes, beside what it cannot do without: a round trip and a sync."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from bench import raw
from bench.compare.processes import children
from bench.metadata import Row, at, row
from bench.serving import bare_server
from millpond.testing import LocalCluster

CALLS: Final = 2_000
VALUE: Final = b"x" * 100


def _threads() -> Counter[str]:
    """Microseconds so far of this process and its children, by kind of thread, and how often they woke."""
    found = Counter[str]()
    for pid in (os.getpid(), *children(os.getpid())):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
                nanoseconds, _, turns = map(int, (thread / "schedstat").read_text().split())
                who = "client" if pid == os.getpid() else "servers"
                found[f"{who}_{'loop' if thread.name == str(pid) else 'threads'}_us"] += nanoseconds / 1000
                found["wake_ups"] += turns
    return found


async def _measured(name: str, call: Callable[[], Awaitable[object]]) -> Row:
    for _ in range(CALLS // 10):
        await call()
    took, before = [], _threads()
    for _ in range(CALLS):
        began = time.perf_counter()
        await call()
        took.append(1e3 * (time.perf_counter() - began))
    each = {kind: used / CALLS for kind, used in (_threads() - before).items()}
    took.sort()
    return row(name, "ms", [at(took, 0.5)], p99=at(took, 0.99), **each)


async def _awaited() -> list[Row]:
    with tempfile.TemporaryFile(dir=Path.cwd(), buffering=0) as file:

        async def sync() -> None:
            file.write(VALUE)
            os.fdatasync(file.fileno())

        rows = [await _measured("an append and its sync", sync)]
    async with bare_server() as channel:
        stream = channel.stream_stream(raw.UPLOAD)()

        async def bounce() -> None:
            await stream.write(VALUE)
            await stream.read()

        rows.append(await _measured("there and back on a bare gRPC stream", bounce))
    for brokers in (1, 3):
        async with LocalCluster(brokers=brokers) as cluster, cluster.client() as client:
            await client.admin.create_topic("awaited", partitions=1)
            async with client.producer() as producer:
                send = producer.topic("awaited").send
                rows.append(await _measured(f"a send, {brokers} broker(s)", lambda send=send: send(VALUE)))
    return rows


def awaited() -> Iterator[Row]:
    """One call after the other: its median, and processor time for each in event loops and other threads."""
    yield from asyncio.run(_awaited())


LONG_SECTIONS: Final = {"awaited": awaited}
