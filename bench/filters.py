"""A queue whose filter matches one record in a hundred: `python -m bench.filters`.

One broker has the records, of 100 bytes with a key and two headers, in one partition. For each filter, a new
queue judges all of them, and then a worker takes the matches. The figures are the broker's processor time.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from typing import Any

from bench.replicated import brokers_cpu_seconds
from millpond import Client, Message
from millpond.testing import LocalCluster

TOPIC = "events"
TOGETHER = 10_000
FILTERS = (
    "header:type = order",
    "key starts with order.",
    "key matches order.*.#",
    "header:type in (order, refund) and header:region exists and key matches #.eu.*",
)


async def fill(client: Client, count: int) -> None:
    """Write the records."""
    await client.admin.create_topic(TOPIC, partitions=1)
    async with client.producer() as producer:
        for first in range(0, count, TOGETHER):
            kinds = [b"ping" if at % 100 else b"order" for at in range(TOGETHER)]
            await producer.send_many(
                TOPIC,
                [bytes(100)] * TOGETHER,
                keys=[b"%s.eu.%d" % (kind, at) for at, kind in enumerate(kinds, first)],
                headers=[{"type": kind, "region": b"eu"} for kind in kinds],
            )


async def measure(client: Client, group: str, text: str, count: int) -> str:
    """Return the row of one filter."""
    done, slowest_s = 0, 0.0

    async def handle(_message: Message[Any, Any]) -> None:
        nonlocal done
        done += 1

    began = sum(brokers_cpu_seconds().values())
    await client.admin.alter_queue(TOPIC, group, filter=text)
    judging = asyncio.ensure_future(until_judged(client, group, count // 100))
    while not judging.done():
        asked = time.monotonic()
        await client.admin.list_offsets(TOPIC)
        slowest_s = max(slowest_s, time.monotonic() - asked)
        await asyncio.wait([judging], timeout=0.05)
    await judging
    judged = sum(brokers_cpu_seconds().values())
    async with client.worker(TOPIC, group=group, concurrency=100, stop="end") as worker:
        await worker.run(handle)
    assert done == count // 100, done
    record_us = 1e6 * (judged - began) / count
    match_us = 1e6 * (sum(brokers_cpu_seconds().values()) - judged) / done
    return f"| `{text}` | {record_us:.1f} µs | {match_us:.0f} µs | {1000 * slowest_s:.0f} ms |"


async def until_judged(client: Client, group: str, matches: int) -> None:
    """Wait until only the matches count as ready."""
    async with asyncio.timeout(600):
        while (await client.admin.describe_queue(TOPIC, group)).ready != matches:
            await asyncio.sleep(0.05)


async def main(count: int) -> None:
    """Print the table."""
    async with LocalCluster() as cluster, cluster.client() as client:
        await fill(client, count)
        print(
            "| filter | to judge a record | to deliver a match | slowest other call meanwhile |\n|"
            + " --- |" * 4
        )
        for number, text in enumerate(FILTERS):
            print(await measure(client, f"queue-{number}", text, count), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=1_000_000)
    asyncio.run(main(parser.parse_args().records // TOGETHER * TOGETHER))
