"""Section `http` of the benchmark: a gateway beside a bare application of the same framework.

Broker, gateway and caller share the cores, and the bare application has no broker beside it.
"""

from __future__ import annotations

import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import millpond.sync
from millpond.testing import LocalCluster

ROUNDS = 5
ROUND_SECONDS = 1.5
CONNECTIONS = 32
MANY_CONNECTIONS = 256
"""Each caller waits for its answer. Few of them measure how long a sync takes, many what a server can do."""
MESSAGES = 1000
"""In one request with many."""
RATE = 300
"""Requests a second, for latency."""
LATENCY_SECONDS = 5.0

Row = dict[str, Any]


class Caller(asyncio.Protocol):
    """One connection. It says when an answer is whole, and fails the run if that is no success."""

    def __init__(self) -> None:
        self.data = b""
        self.answered: asyncio.Future[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.data += data
        head, end, body = self.data.partition(b"\r\n\r\n")
        if end and len(body) == int(head.lower().partition(b"content-length: ")[2].split(b"\r\n")[0]):
            assert head.startswith(b"HTTP/1.1 200 "), self.data
            self.data = b""
            assert self.answered is not None
            self.answered.set_result(None)

    async def call(self, request: bytes) -> None:
        self.answered = asyncio.get_running_loop().create_future()
        self.transport.write(request)
        await self.answered


def request_of(path: str, body: object) -> bytes:
    data = json.dumps(body).encode()
    lines = (
        f"POST {path} HTTP/1.1",
        "Host: localhost",
        "Content-Type: application/json",
        f"Content-Length: {len(data)}",
    )
    return "\r\n".join((*lines, "", "")).encode() + data


async def callers(port: int, count: int) -> list[Caller]:
    loop = asyncio.get_running_loop()
    return [(await loop.create_connection(Caller, "127.0.0.1", port))[1] for _ in range(count)]


async def throughput(served: Served, request: bytes, connections: int = CONNECTIONS) -> tuple[float, float]:
    """Requests a second, from callers that each wait for their answer, and CPU time of the server for one, in
    microseconds.
    """
    found = await callers(served.port, connections)
    started, cpu_seconds = time.perf_counter(), served.cpu_seconds()
    count = 0

    async def repeat(caller: Caller) -> None:
        nonlocal count
        while time.perf_counter() - started < ROUND_SECONDS:
            await caller.call(request)
            count += 1

    async with asyncio.TaskGroup() as tasks:
        for caller in found:
            tasks.create_task(repeat(caller))
    rate = count / (time.perf_counter() - started)
    for caller in found:
        caller.transport.close()
    return rate, 1e6 * (served.cpu_seconds() - cpu_seconds) / count


async def latencies(port: int, request: bytes) -> list[float]:
    """Milliseconds of each request, sent at a steady rate whatever became of the others."""
    free = await callers(port, 4 * CONNECTIONS)
    every = list(free)
    times: list[float] = []

    async def one() -> None:
        if not free:
            free.extend(await callers(port, 1))
            every.append(free[-1])
        caller = free.pop()
        started = time.perf_counter()
        await caller.call(request)
        times.append(1000 * (time.perf_counter() - started))
        free.append(caller)

    started = time.perf_counter()
    async with asyncio.TaskGroup() as tasks:
        for number in range(int(RATE * LATENCY_SECONDS)):
            await asyncio.sleep(started + number / RATE - time.perf_counter())
            tasks.create_task(one())
    for caller in every:
        caller.transport.close()
    return sorted(times)


class Served(NamedTuple):
    port: int
    process_id: int

    def cpu_seconds(self) -> float:
        """What the process has worked: on a busy machine, rates say little."""
        fields = Path(f"/proc/{self.process_id}/stat").read_text().rpartition(")")[2].split()
        return sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")


@contextmanager
def server(*command: str) -> Iterator[Served]:
    """A process that prints its port."""
    with subprocess.Popen([sys.executable, *command], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            line = json.loads(process.stdout.readline())
            port = line if isinstance(line, int) else int(line["http"].rpartition(":")[2])
            yield Served(port, process.pid)
        finally:
            process.terminate()


def http() -> Iterator[Row]:
    """Requests over HTTP: one message each, many in each, and how long one takes."""
    with LocalCluster() as cluster:
        with millpond.sync.connect(cluster.bootstrap) as client:
            client.admin.create_topic("bench", partitions=1)
        gateway = (
            "-m",
            "millpond",
            "gateway",
            "--http",
            "127.0.0.1:0",
            "-b",
            cluster.bootstrap,
            "-o",
            "json",
        )
        with server(*gateway) as ours, server(str(Path(__file__).with_name("bare_http.py"))) as bare:
            yield from asyncio.run(_measured(ours, bare))


async def _measured(ours: Served, bare: Served) -> list[Row]:
    value = "x" * 100
    one = request_of("/produce", {"topic": "bench", "key": "k", "value": value})
    many = request_of(
        "/v1/topics/bench/messages", [{"key": f"k{n}", "value": value} for n in range(MESSAGES)]
    )
    for served in (ours, bare):
        await throughput(served, one)
    cases = [(count, served) for count in (CONNECTIONS, MANY_CONNECTIONS) for served in (ours, bare)]
    found: dict[tuple[int, Served], list[tuple[float, float]]] = {case: [] for case in cases}
    many_rates = []
    for _ in range(ROUNDS):
        for count, served in cases:
            found[count, served].append(await throughput(served, one, count))
        many_rates.append(MESSAGES * (await throughput(ours, many, connections=4))[0])
    times = await latencies(ours.port, one)
    medians = {case: statistics.median(rate for rate, _ in rounds) for case, rounds in found.items()}
    best = max(medians[count, served] for count, served in cases if served is bare)
    rows = []
    for (count, served), rounds in found.items():
        rates, cpu = zip(*rounds, strict=True)
        name = "one durable message a request" if served is ours else "a bare application"
        more = {"of_bare_at_its_best": medians[count, served] / best, "cpu_us": min(cpu)}
        rows.append(_row(f"{name}, {count} callers", "requests/s", rates, **more))
    return [
        *rows,
        _row(f"{MESSAGES} durable messages a request", "messages/s", many_rates),
        _row(f"one message, at {RATE}/s", "ms", times, p99=times[int(0.99 * len(times))]),
    ]


def _row(name: str, unit: str, figures: Sequence[float], **extra: float) -> Row:
    return Row(
        name=name, unit=unit, median=statistics.median(figures), min=min(figures), max=max(figures), **extra
    )
