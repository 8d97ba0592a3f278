"""What a new topic or queue costs when there are many: `python -m bench creation`."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

import millpond
from bench.serving import Row, broker_pid, row
from millpond.testing import LocalCluster

COUNT: Final = 2000
WINDOW: Final = 100

Create = Callable[[str], Awaitable[object]]


def creation() -> Iterator[Row]:
    """CPU for each of 2,000 new topics or queues on one broker: the last hundred against the first."""
    yield from asyncio.run(_creation())


async def _creation() -> list[Row]:
    spent: dict[str, list[float]] = defaultdict(list)
    async with LocalCluster() as cluster, millpond.connect(cluster.bootstrap) as client:
        kinds: dict[str, Create] = {
            "topic": partial(client.admin.create_topic, partitions=1),
            "queue": lambda topic: client.admin.alter_queue(topic, f"of-{topic}"),
        }
        for create in kinds.values():
            await create("warm-up")
        pid = broker_pid(cluster)
        for first, (kind, create) in product(range(0, COUNT, WINDOW), kinds.items()):
            broker_before, client_before = _cpu_seconds(pid), time.process_time()
            for number in range(first, first + WINDOW):
                await create(f"topic-{number}")
            spent[f"a {kind}, CPU of the broker"].append((_cpu_seconds(pid) - broker_before) * 1000 / WINDOW)
            spent[f"a {kind}, CPU of the client"].append(
                (time.process_time() - client_before) * 1000 / WINDOW
            )
    return [row(name, "ms", ms, first=ms[0], last=ms[-1], ratio=ms[-1] / ms[0]) for name, ms in spent.items()]


def _cpu_seconds(pid: int) -> float:
    """Of all threads, and finer than the ticks of `stat`."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


LONG_SECTIONS: Final = {"creation": creation}
