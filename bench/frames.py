"""A topic into a Polars frame: `python -m bench frames`.

Each way reads the same records of 100 bytes with keys from one broker, and they take turns.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

from bench.serving import Row, row, values
from millpond.testing import LocalCluster

MESSAGES = 1_000_000
ROUNDS = 3


def frames(messages: int = MESSAGES) -> Iterator[Row]:
    """So many records are read into a Polars frame, with a loop over records and through Arrow."""
    yield from asyncio.run(_frames(messages))


async def _frames(messages: int) -> list[Row]:
    import polars as pl  # noqa: PLC0415 - the other sections do without it

    async def with_a_loop(consumer):
        rows = [(each.offset, each.timestamp, each.key, each.value) async for each in consumer]
        return pl.DataFrame(rows, schema=["offset", "timestamp", "key", "value"], orient="row")

    async def through_arrow(consumer):
        return pl.DataFrame(await consumer.read_all())

    ways = {"a loop over records": with_a_loop, "read_all()": through_arrow}
    seconds: dict[str, list[float]] = {}
    async with LocalCluster(brokers=1) as cluster, cluster.client(timeout=60.0) as client:
        await client.admin.create_topic("events", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("events", values(messages), keys=[b"%d" % n for n in range(messages)])
        for _ in range(ROUNDS):
            for name, way in ways.items():
                began, began_cpu = time.monotonic(), time.process_time()
                async with client.consumer("events", stop="end") as consumer:
                    frame = await way(consumer)
                seconds.setdefault(name, []).append(time.monotonic() - began)
                seconds.setdefault(f"{name}, CPU of the client", []).append(time.process_time() - began_cpu)
                assert frame.height == messages
                del frame
    return [row(name, "s", took) for name, took in seconds.items()]


LONG_SECTIONS = {"frames": frames}
