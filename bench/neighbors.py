"""Latency for a small producer and for new clients, while a heavy neighbor uses the same brokers.

A probe sends 20 keyed records per second to a topic of its own, and reads them back. Then 50 new clients each
send one record. The neighbor runs in one process with a lower priority, and is one of:

- `bulk:N`: N producers that write 50 kB records as fast as they can.
- `awaited:N`: N producers that each await one 70 kB record after another.
- `readers:N`: N consumers that read 300 MB again and again.
- `flood:N`: N producers that each await one small record after another.
- `pipelined:N`: N streams that send small requests without waiting for the responses.
- `replays:N`: N streams that read a topic of one-record batches again and again.

With `--release`, the last release is measured in alternating rounds, with its own SDK. The output has the
median of the rounds, their range, and the ratio to the release.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, MutableSequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median
from typing import Any, Final

import millpond
from bench import raw_neighbors
from bench.compare.slow_disk import slowed
from millpond.errors import MillpondError
from millpond.testing import LocalCluster
from tests.support.history import RELEASED, SOURCES, extract_source
from tests.support.network import NetworkedCluster

PATIENCE_SECONDS: Final = 10.0
"""A call that has not ended by then counts as this long."""
WARM_SECONDS: Final = 2.0
START_SECONDS_MAX: Final = 60.0
PROBES_PER_SECOND: Final = 20
NEW_CLIENTS: Final = 50
VALUE_BYTES: Final = 50_000
AWAITED_BYTES: Final = 70_000
ARCHIVE_RECORDS: Final = 6_000
SINGLE_RECORDS: Final = 50_000
SPAWN: Final = multiprocessing.get_context("spawn")

Result = dict[str, float]


async def be_neighbor(kind: str, settings: dict[str, Any], done: MutableSequence[float], number: int) -> None:
    """Load the cluster until killed, and add the megabytes or the single records to `done[number]`."""
    value = os.urandom(VALUE_BYTES)

    def add(amount: float) -> None:
        done[number] += amount

    async with millpond.connect(**settings, client_id=kind) as client, client.producer() as producer:
        if kind == "pipelined":
            await raw_neighbors.pipeline(client, "bulk", add)
        if kind == "replays":
            await raw_neighbors.replay(client, "singles", 100 * SINGLE_RECORDS, lambda size: add(size / 1e6))
        while kind == "bulk":
            for _ in range(20):
                await producer.enqueue("bulk", value)
            done[number] += 20 * VALUE_BYTES / 1e6
            await asyncio.sleep(0)
        while kind == "awaited":
            await producer.send("bulk", bytes(AWAITED_BYTES))
            done[number] += 1
        while kind == "flood":
            await producer.send("bulk", value[:100], partition=number % 6)
            done[number] += 1
        while kind == "readers":
            async with client.consumer("archive", stop="end") as consumer:
                async for batch in consumer.batches():
                    done[number] += len(batch) * VALUE_BYTES / 1e6


def run_neighbors(kind: str, settings: dict[str, Any], done: MutableSequence[float]) -> None:
    """The neighbor's process."""

    async def run_all() -> None:
        await asyncio.gather(*(be_neighbor(kind, settings, done, number) for number in range(len(done))))

    os.nice(5)
    logging.disable(logging.WARNING)
    asyncio.run(run_all())


async def timed(call: Awaitable[object]) -> float:
    """Return the seconds that a call takes."""
    began = time.monotonic()
    with suppress(MillpondError, TimeoutError):
        await asyncio.wait_for(call, PATIENCE_SECONDS)
        return time.monotonic() - began
    return PATIENCE_SECONDS


async def admit_new_clients(settings: dict[str, Any]) -> float:
    """Return the seconds until each new client has sent one record."""
    clients = []

    async def first_send() -> None:
        clients.append(client := await millpond.connect(**settings, client_id="new"))
        await (await client.producer()).send("orders", b"paid")

    seconds = await asyncio.gather(*(timed(first_send()) for _ in range(NEW_CLIENTS)))
    await asyncio.gather(*(client.close(timeout=1) for client in clients), return_exceptions=True)
    return max(seconds)


async def probe(settings: dict[str, Any], neighbors: list[str], seconds: float) -> dict[str, Result]:
    """Measure alongside each neighbor in turn."""
    arrived: dict[bytes, asyncio.Event] = {}
    results = {}
    async with millpond.connect(**settings, client_id="probe") as client, client.producer() as producer:
        for topic in ("probe", "orders", "bulk"):
            await client.admin.create_topic(topic, partitions=6, config={"retention_bytes": 64 << 20})
        if any(neighbor.startswith("readers") for neighbor in neighbors):
            await client.admin.create_topic("archive", partitions=6)
            await producer.send_many("archive", [os.urandom(VALUE_BYTES)] * ARCHIVE_RECORDS)
        if any(neighbor.startswith("replays") for neighbor in neighbors):
            await client.admin.create_topic("singles", partitions=1)
            async with client.producer(batch_bytes=1) as singles:
                await singles.send_many("singles", [bytes(100)] * SINGLE_RECORDS)

        async def read() -> None:
            async with client.consumer("probe") as consumer:
                async for record in consumer:
                    arrived.pop(record.key).set()

        async def round_trip(delay: float = 0.0) -> float:
            await asyncio.sleep(delay)
            arrived[key := os.urandom(8)] = event = asyncio.Event()
            await producer.enqueue("probe", b"x" * 100, key=key)
            return await timed(event.wait())

        async def measure(done: MutableSequence[float]) -> Result:
            async with asyncio.timeout(START_SECONDS_MAX):
                while not all(done):
                    await asyncio.sleep(0.05)
            await asyncio.sleep(WARM_SECONDS)
            before = list(done)
            count = int(PROBES_PER_SECOND * seconds)
            trips = asyncio.gather(*(round_trip(number / PROBES_PER_SECOND) for number in range(count)))
            await asyncio.sleep(seconds)
            rates = [(now - then) / seconds for now, then in zip(done, before, strict=True)]
            latencies = sorted(await trips)
            return {
                "median ms": 1000 * median(latencies),
                "p99 ms": 1000 * latencies[count * 99 // 100],
                "new clients s": await admit_new_clients(settings),
                "neighbor per s": sum(rates),
                "slowest share": min(rates) * len(rates) / (sum(rates) or 1),
            }

        reading = asyncio.create_task(read())
        for _ in range(150):  # until the probe's streams are as established as those of a running service
            await round_trip()
        for neighbor in neighbors:
            kind, _, count = neighbor.partition(":")
            done = SPAWN.RawArray("d", int(count))
            process = SPAWN.Process(target=run_neighbors, args=(kind, settings, done))
            process.start()
            try:
                results[neighbor] = await measure(done)
            finally:
                process.kill()
                process.join()
        reading.cancel()
        await asyncio.wait((reading,))
    return results


def run_probe(settings: dict[str, Any], neighbors: list[str], seconds: float) -> dict[str, Result]:
    """The probe's process. The parent is busy with the links between the brokers."""
    logging.disable(logging.WARNING)
    return asyncio.run(probe(settings, neighbors, seconds))


def run_round(options: argparse.Namespace) -> dict[str, Result]:
    """Start a cluster, and measure it once."""
    config = {"limits.upkeep_ms": 2000}  # so that retention frees the disk sooner
    if options.grpc:
        config |= {"broker.direct_port": -1}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd())))
        if options.link_ms:
            cluster = NetworkedCluster(options.brokers, directory / "data", config=config, secure=options.tls)
            cluster.network.delay_seconds = options.link_ms / 2000
        else:
            cluster = LocalCluster(
                options.brokers, data_dir=directory / "data", config=config, secure=options.tls
            )
        with slowed(directory, options.sync_ms):
            stack.enter_context(cluster)
        settings = {"bootstrap": cluster.bootstrap}
        if options.tls:
            settings |= {"ca": str(cluster.ca), "token": cluster.admin_token}
        with ProcessPoolExecutor(1, SPAWN) as pool:
            return pool.submit(run_probe, settings, options.neighbors, options.seconds).result()


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add(
        "neighbors",
        nargs="*",
        default=["bulk:1", "bulk:10", "readers:10", "flood:200", "pipelined:10", "replays:10"],
    )
    add("--brokers", type=int, default=1)
    add("--rounds", type=int, default=1)
    add("--seconds", type=float, default=5.0, help="how long the probe runs alongside each neighbor")
    add("--sync-ms", type=float, default=0.0, help="how much longer each sync takes")
    add("--link-ms", type=float, default=0.0, help="the round-trip time between brokers")
    add("--tls", action="store_true")
    add("--grpc", action="store_true", help="turn off direct connections for clients")
    add("--release", action="store_true", help="also measure the last release")
    add("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        print(json.dumps(run_round(options)))
        return
    with tempfile.TemporaryDirectory() as source:
        environments = {"now": dict(os.environ)}
        if options.release:
            extract_source(RELEASED[-1], Path(source))
            path = os.pathsep.join(str(Path(source, each)) for each in SOURCES)
            environments["release"] = os.environ | {"PYTHONPATH": path}
        rounds: dict[str, list[dict[str, Result]]] = {name: [] for name in environments}
        command = (sys.executable, "-m", "bench.neighbors", "--child", *sys.argv[1:])
        for _ in range(options.rounds):
            for name, environment in environments.items():
                rounds[name].append(json.loads(subprocess.check_output(command, env=environment)))
    for neighbor, first in rounds["now"][0].items():
        for figure in first:
            series = {name: [each[neighbor][figure] for each in its] for name, its in rounds.items()}
            cells = [f"{name} {median(s):8.2f} ({min(s):.2f} to {max(s):.2f})" for name, s in series.items()]
            if options.release and median(series["release"]):
                cells.append(f"ratio {median(series['now']) / median(series['release']):.2f}")
            print(f"{neighbor:11}{figure:16}", *(cell.ljust(36) for cell in cells))


if __name__ == "__main__":
    main()
