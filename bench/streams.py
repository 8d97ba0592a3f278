"""The output of jobs: how soon an item reaches its reader, and how many streams one broker carries.

Each system has one server with its data on the disk, one process that emits, and one that reads. An item is
the time at which it was emitted.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing import get_context
from pathlib import Path
from statistics import median, quantiles
from typing import Any, Final

import millpond
from bench.compare.slow_disk import slowed
from bench.steps import postgresql
from millpond.tasks import App, current
from millpond.testing import LocalCluster

ITEMS_A_SECOND: Final = 30
SECONDS: Final = 8.0
BEHIND_SECONDS: Final = 1.0
"""A stream falls behind if the lag of its items grows by this much in the last three quarters of its time."""
START_SECONDS: Final = 3.0
"""The time that jobs and readers get to begin, besides 10 ms for each."""
SAMPLES: Final = 100
WAIT_SECONDS: Final = 120.0


async def emit_on_schedule(emit: Callable[[float], Awaitable[None]], start: float, count: int) -> None:
    """Emit each item at its planned time, or as soon after it as possible. Its value is that time."""
    for number in range(count):
        planned = start + number / ITEMS_A_SECOND
        await asyncio.sleep(planned - time.time())
        await emit(planned)


@contextmanager
def in_process(function: Callable[..., None], *arguments: object) -> Iterator[None]:
    """Run a function in a process of its own during the block, once it has set the event that it gets."""
    context = get_context("spawn")
    is_ready = context.Event()
    process = context.Process(target=function, args=(is_ready, *arguments))
    process.start()
    try:
        assert is_ready.wait(WAIT_SECONDS)
        yield
    finally:
        process.kill()
        process.join()


# --- millpond -------------------------------------------------------------------------------------------


def app_on(bootstrap: str) -> App:
    app = App("streams", bootstrap=bootstrap)

    @app.task(name="stream")
    async def stream(start: float, count: int) -> None:
        await emit_on_schedule(current().aemit, start, count)

    @app.task(name="timed")
    async def timed(count: int) -> None:
        await asyncio.sleep(0.03)  # the reader waits by now
        for _ in range(count):
            current().emit(time.time())
            await asyncio.sleep(1 / ITEMS_A_SECOND)

    return app


def work(is_ready: Any, bootstrap: str, delays: Any = None) -> None:
    """Run the tasks, and put into `delays` how long each message of a work queue has taken to arrive."""

    async def handle(message: Any) -> None:
        delays.put(time.time() - float(message.value))

    async def main() -> None:
        async with app_on(bootstrap).running(concurrency=1000), millpond.connect(bootstrap) as client:
            await client.admin.create_topic("sent", partitions=1)
            async with client.worker("sent", group="sent") as worker:
                is_ready.set()
                await worker.run(handle)

    asyncio.run(main())


async def _latencies(bootstrap: str, delays: Any) -> None:
    app = app_on(bootstrap)
    sends, firsts, laters = [], [], []
    async with millpond.connect(bootstrap) as client, client.producer() as producer:
        for number in range(SAMPLES):
            await asyncio.sleep(0.03)
            await producer.send("sent", str(time.time()).encode())
            sends.append(await asyncio.to_thread(delays.get))
            job = await app.tasks["timed"].aenqueue(1 if number % 10 else 30)
            first, *later = [time.time() - item.value async for item in job.aoutput()]
            firsts.append(first)
            laters += later
    app.close()
    send_ms, first_ms = 1000 * median(sends), 1000 * median(firsts)
    print(f"send to a worker {send_ms:.2f} ms; first item {first_ms:.2f} ms, {first_ms / send_ms:.2f} times")
    p99_ms = 1000 * quantiles(laters, n=100)[-1]
    print(f"later items: median {1000 * median(laters):.0f} ms, p99 {p99_ms:.0f} ms")


def latency(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        with slowed(Path(directory), options.sync_ms):
            cluster = stack.enter_context(LocalCluster())
        delays = get_context("spawn").SimpleQueue()
        stack.enter_context(in_process(work, cluster.bootstrap, delays))
        asyncio.run(_latencies(cluster.bootstrap, delays))


Stream = Callable[[float, int], Awaitable[AsyncIterator[float]]]
"""Starts a job that emits so many items from a time on, and returns its reader."""


@contextmanager
def millpond_streams(_directory: Path) -> Iterator[Stream]:
    with LocalCluster() as cluster, in_process(work, cluster.bootstrap):
        app = app_on(cluster.bootstrap)

        async def stream(start: float, count: int) -> AsyncIterator[float]:
            job = await app.tasks["stream"].aenqueue(start, count)
            return (item.value async for item in job.aoutput())

        try:
            yield stream
        finally:
            app.close()


# --- DBOS -----------------------------------------------------------------------------------------------


def work_for_dbos(is_ready: Any, url: str) -> None:
    """Its items are written from a step, which is its quickest way."""
    from dbos import DBOS  # noqa: PLC0415 - `make bench BENCH=streams` installs it

    DBOS(config={"name": "bench", "system_database_url": url, "log_level": "ERROR"})

    @DBOS.step()
    async def emit_all(start: float, count: int) -> None:
        await emit_on_schedule(lambda item: DBOS.write_stream_async("items", item), start, count)

    @DBOS.workflow(name="stream")
    async def stream(start: float, count: int) -> None:
        await emit_all(start, count)
        await DBOS.close_stream_async("items")

    DBOS.launch()
    DBOS.register_queue("streams")
    is_ready.set()
    time.sleep(3600)


@contextmanager
def dbos_streams(directory: Path) -> Iterator[Stream]:
    from dbos import DBOSClient  # noqa: PLC0415 - as above

    with postgresql(directory) as url, in_process(work_for_dbos, url):
        client = DBOSClient(system_database_url=url, use_listen_notify=True)

        async def stream(start: float, count: int) -> AsyncIterator[float]:
            handle = await client.enqueue_async(
                {"queue_name": "streams", "workflow_name": "stream"}, start, count
            )
            return client.read_stream_async(handle.get_workflow_id(), "items")

        try:
            yield stream
        finally:
            client.destroy()


# --- many streams ---------------------------------------------------------------------------------------


async def lags_of(stream: Stream, streams: int) -> list[list[float]]:
    """Return for each stream how much later than planned each item has reached its reader."""
    count = round(SECONDS * ITEMS_A_SECOND)
    start = time.time() + START_SECONDS + streams / 100

    async def read(number: int) -> list[float]:
        items = await stream(start + number / streams, count)  # their beginnings are spread over a second
        lags = [time.time() - planned async for planned in items]
        assert len(lags) == count
        return lags

    return await asyncio.gather(*map(read, range(streams)))


def capacity(options: argparse.Namespace) -> None:
    async def climb(name: str, stream: Stream, counts: list[int]) -> None:
        for streams in counts:
            by_stream = await lags_of(stream, streams)
            behind = sum(lags[-1] - lags[len(lags) // 4] > BEHIND_SECONDS for lags in by_stream)
            lags = [lag for its_lags in by_stream for lag in its_lags]
            figures = f"lag {1000 * median(lags):,.0f} ms, at most {1000 * max(lags):,.0f}; {behind} behind"
            print(
                f"{name:9}{streams:5} streams, {streams * ITEMS_A_SECOND:7,} items/s: {figures}", flush=True
            )
            if behind:
                return

    systems = [
        ("millpond", millpond_streams, [100, 500, 750, 1000]),
        ("DBOS", dbos_streams, [10, 20, 30, 40, 80, 160, 500]),
    ]
    for name, system, counts in systems[: 1 if options.alone else 2]:
        with tempfile.TemporaryDirectory() as directory, system(Path(directory)) as stream:
            asyncio.run(climb(name, stream, counts))


def main() -> None:
    sections = {each.__name__: each for each in (latency, capacity)}
    parser = argparse.ArgumentParser(prog="python -m bench.streams", description=__doc__)
    parser.add_argument("--only", choices=sections, nargs="+", default=list(sections))
    parser.add_argument("--alone", action="store_true", help="without DBOS")
    parser.add_argument(
        "--sync-ms", type=float, default=0.0, help="for the latency: make each sync this slow"
    )
    options = parser.parse_args()
    for name in options.only:
        sections[name](options)


if __name__ == "__main__":
    main()
