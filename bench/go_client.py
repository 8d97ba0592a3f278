"""The Go client beside the Python SDK, and beside franz-go through the Kafka gateway.

Run it with `make bench BENCH=go_client`.
The clients take turns on one broker. Each reads, and works on, the records that it has written.
"""

from __future__ import annotations

import asyncio
import subprocess
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

from millpond.client import Client
from millpond.testing import LocalCluster
from tests.support.gateway import running

VALUE = bytes(100)
ROUNDS = 3
WORKS = {
    "write": ("records written, one per call", 500_000),
    "read": ("records read", 500_000),
    "work": ("messages handled by a worker", 500_000),
    "bulk": ("records written (as one list in the SDK)", 500_000),
    "send": ("records sent one at a time", 500),
}
CLIENTS = ("millpond", "python", "franz-go")


async def with_sdk(client: Client, work: str, topic: str, count: int) -> float:
    """Do as bench/go/main.go does, and return the seconds."""
    async with client.producer() as producer:
        bound, began = producer.topic(topic), time.perf_counter()
        if work == "write":
            for _ in range(count):
                await bound.enqueue(VALUE)
            await producer.flush()
        elif work == "bulk":
            await bound.send_many([VALUE] * count)
        elif work == "send":
            for _ in range(count):
                await bound.send(VALUE)
        elif work == "read":
            async with client.consumer(topic) as consumer:
                async for _ in consumer:
                    if not (count := count - 1):
                        break
        else:
            async with client.worker(topic, group=topic, concurrency=16, stop="end") as worker:
                await worker.run(do_nothing)
        return time.perf_counter() - began


async def do_nothing(_message: object) -> None:
    """Handle a message."""


async def measure(program: Path) -> dict[tuple[str, str], list[float]]:
    """Return the rates by work and client."""
    rates: dict[tuple[str, str], list[float]] = defaultdict(list)
    async with LocalCluster() as cluster, cluster.client() as client:
        with running(cluster.bootstrap, "--kafka", "127.0.0.1:0") as gateway:
            for name in CLIENTS * ROUNDS:
                topic = f"t-{time.time_ns()}"
                await client.admin.create_topic(topic, partitions=4)
                address = gateway.ready["kafka"] if name == "franz-go" else cluster.bootstrap
                for work, (_, count) in WORKS.items():
                    if name == "python":
                        rates[work, name].append(count / await with_sdk(client, work, topic, count))
                    elif (name, work) != ("franz-go", "work"):  # Kafka's clients do not reach queues
                        command = [program, name, work, address, topic, str(count)]
                        seconds = await asyncio.to_thread(subprocess.check_output, command)
                        rates[work, name].append(count / float(seconds))
                await client.admin.delete_topic(topic)
    return rates


def main() -> None:
    """Print the median rates as a table."""
    with tempfile.TemporaryDirectory() as directory:
        program = Path(directory) / "bench"
        subprocess.run(["go", "build", "-o", program, "."], cwd=Path(__file__).parent / "go", check=True)
        rates = asyncio.run(measure(program))
    print("| per second | Go client | Python SDK | franz-go through the gateway |\n| --- | --- | --- | --- |")
    for work, (title, _) in WORKS.items():
        cells = [
            f"{float(f'{median(it):.2g}'):,.0f}" if (it := rates[work, name]) else "" for name in CLIENTS
        ]
        print(f"| {title} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
