"""Jobs with steps: beside DBOS and Temporal, their CPU time, resumed after many steps, and while many sleep.

Each system has one server with its data on the disk, and one Python process that is caller and worker. A step
is a coroutine that returns its argument.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import socket
import subprocess
import tempfile
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import timedelta
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench.mqtt import memory_kb, running
from millpond._local.ports import free_ports
from millpond.tasks import App, current
from millpond.testing import LocalCluster

STEPS: Final = 10
AT_ONCE: Final = 50
SECONDS: Final = 8.0
COST_JOBS: Final = 10
COST_STEPS: Final = 100
WAIT_SECONDS: Final = 600.0

RunJob = Callable[[], Awaitable[object]]


async def echo(number: int) -> int:
    return number


def until_listening(port: int) -> None:
    for _ in range(600):
        with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.1)
    raise TimeoutError(f"nothing listens on {port}")


@contextmanager
def new_app() -> Iterator[App]:
    with LocalCluster() as cluster:
        app = App("bench", bootstrap=cluster.bootstrap)
        try:
            yield app
        finally:
            app.close()


@asynccontextmanager
async def millpond(_directory: Path) -> AsyncIterator[RunJob]:
    with new_app() as app:

        @app.task
        async def job() -> int:
            return sum([await current().astep(str(at), echo, at) for at in range(STEPS)])

        async def run() -> int:
            return await (await job.aenqueue()).aresult(WAIT_SECONDS)

        async with app.running(concurrency=AT_ONCE):
            yield run


@contextmanager
def postgresql(directory: Path) -> Iterator[str]:
    """Run a PostgreSQL, and yield its URL."""
    (port,), data, user = free_ports(1), directory / "postgresql", None if os.geteuid() else "nobody"
    data.mkdir()
    if user:  # PostgreSQL does not run as root
        directory.chmod(0o755)
        shutil.chown(data, user)
    options: dict[str, Any] = {"user": user, "cwd": data, "stdout": subprocess.DEVNULL}
    subprocess.run(["initdb", "-U", "bench", "-A", "trust", data], check=True, **options)
    with running("postgres", "-D", str(data), "-h", "127.0.0.1", "-p", str(port), "-k", "", **options):
        until_listening(port)
        time.sleep(1)
        yield f"postgresql://bench@127.0.0.1:{port}/bench"


@asynccontextmanager
async def dbos(directory: Path) -> AsyncIterator[RunJob]:
    """Its workflows start in the caller's process, without a queue, which is its quickest way."""
    from dbos import DBOS  # noqa: PLC0415 - `make bench BENCH=steps` installs it

    with postgresql(directory) as url:
        DBOS(config={"name": "bench", "system_database_url": url, "log_level": "ERROR"})
        step = DBOS.step()(echo)

        async def job() -> int:
            return sum([await step(at) for at in range(STEPS)])

        try:
            workflow = DBOS.workflow()(job)
            DBOS.launch()
            yield workflow
        finally:
            DBOS.destroy()


@asynccontextmanager
async def temporal(directory: Path) -> AsyncIterator[RunJob]:
    """The server of its command line, on an SQLite file. A step is an activity."""
    from temporalio import activity, workflow  # noqa: PLC0415 - `make bench BENCH=steps` installs it
    from temporalio.client import Client  # noqa: PLC0415 - as above
    from temporalio.worker import UnsandboxedWorkflowRunner, Worker  # noqa: PLC0415 - as above

    @activity.defn
    async def step(number: int) -> int:
        return number

    async def run(_self: object) -> int:
        limit = timedelta(seconds=WAIT_SECONDS)
        return sum(
            [await workflow.execute_activity(step, at, start_to_close_timeout=limit) for at in range(STEPS)]
        )

    run.__qualname__ = "Job.run"  # it refuses classes that a function defines
    job, (port,) = workflow.defn(type("Job", (), {"run": workflow.run(run)})), free_ports(1)
    where = ("--ip", "127.0.0.1", "--port", str(port), "--db-filename", str(directory / "temporal.db"))
    with running("temporal", "server", "start-dev", "--headless", *where, stdout=subprocess.DEVNULL):
        until_listening(port)
        await asyncio.sleep(3)
        client, plain = await Client.connect(f"127.0.0.1:{port}"), UnsandboxedWorkflowRunner()
        async with Worker(client, task_queue="q", workflows=[job], activities=[step], workflow_runner=plain):
            yield lambda: client.execute_workflow("Job", id=uuid.uuid4().hex, task_queue="q")


async def seconds_of(work: Awaitable[object]) -> float:
    began = time.perf_counter()
    await work
    return time.perf_counter() - began


async def jobs_a_second(run: RunJob) -> float:
    until, ended = time.perf_counter() + SECONDS, []

    async def repeat() -> None:
        while time.perf_counter() < until:
            ended.append(await run())

    took = await seconds_of(asyncio.gather(*(repeat() for _ in range(AT_ONCE))))
    return len(ended) / took


async def _measure(system: Callable[[Path], Any], directory: Path) -> None:
    async with system(directory) as run:
        assert await run() == sum(range(STEPS))
        alone = median([await seconds_of(run()) for _ in range(15)])
        rate = STEPS * await jobs_a_second(run)
    print(
        f"{system.__name__:10} {rate:7,.0f} steps/s; one job of {STEPS} steps: {1000 * alone:.0f} ms",
        flush=True,
    )
    os._exit(0)  # the threads of DBOS would keep the process


def _in_process(system: Callable[[Path], Any], directory: Path) -> None:
    asyncio.run(_measure(system, directory))


def peers(_options: argparse.Namespace) -> None:
    for system in (millpond, dbos, temporal):
        with tempfile.TemporaryDirectory() as directory:
            process = get_context("spawn").Process(target=_in_process, args=(system, Path(directory)))
            process.start()
            process.join()


async def _cost(app: App, row_count: int) -> None:
    rows = [{"id": at, "address": f"reader{at}@example.org"} for at in range(row_count)]

    async def count(given: list[object]) -> int:
        return len(given)

    @app.task
    async def job(size: int) -> None:
        given: list[object] = list(rows[:size])
        for at in range(COST_STEPS):
            await current().astep(str(at), count, given)

    async def cpu_seconds_per_step(size: int) -> float:
        began = time.process_time()
        await (await job.aenqueue_many([(size,)] * COST_JOBS)).aresults(WAIT_SECONDS)
        return (time.process_time() - began) / (COST_JOBS * COST_STEPS)

    async with app.running(concurrency=COST_JOBS):
        await cpu_seconds_per_step(0)
        pairs = [[await cpu_seconds_per_step(size) for size in (0, row_count)] for _ in range(3)]
    empty, full = map(median, zip(*pairs, strict=True))
    print(
        f"{1 / empty:,.0f} steps per second of the worker's CPU time; "
        f"a step that gets {row_count:,} rows costs {full / empty:.2f} times as much as one that gets none"
    )


def cost(options: argparse.Namespace) -> None:
    with new_app() as app:
        asyncio.run(_cost(app, options.rows))


async def _resumed(app: App) -> None:
    has_run = asyncio.Event()

    @app.task
    async def long(steps: int) -> None:
        for at in range(steps):
            await current().astep(str(at), echo, at)
        has_run.set()
        await current().await_signal("go")

    async with app.running():
        for steps in (1000, 10_000):
            has_run.clear()
            job = await long.aenqueue(steps - 1)
            await has_run.wait()
            await asyncio.sleep(1)  # it is suspended
            took = await seconds_of(job.asignal("go")) + await seconds_of(job.aresult(WAIT_SECONDS))
            print(f"{steps:6,} steps, from the signal to the result: {1000 * took:.0f} ms")


def resumed(_options: argparse.Namespace) -> None:
    with new_app() as app:
        asyncio.run(_resumed(app))


async def _sleeping(app: App, other: App, count: int) -> None:
    asleep = 0

    async def nothing() -> None: ...

    @app.task
    async def sleeper() -> None:
        nonlocal asleep
        try:
            await current().asleep("nap", timedelta(days=1))
        finally:
            asleep += 1

    async def seconds_for(task: Any) -> float:
        batch = await task.aenqueue_many([()] * 5000)
        return await seconds_of(batch.aresults(WAIT_SECONDS))

    tasks = app.task(nothing), other.task(nothing)
    async with app.running(concurrency=500), other.running(concurrency=500):
        sizes, began = [], time.perf_counter()
        for part in range(1, 11):
            await sleeper.aenqueue_many([()] * (count // 10))
            while asleep < part * (count // 10):
                await asyncio.sleep(0.1)
            sizes.append(memory_kb(os.getpid()) >> 10)
        print(
            f"{count:,} fell asleep at {count / (time.perf_counter() - began):,.0f}/s; MiB by tenths: {sizes}"
        )
        await asyncio.sleep(2)
        seconds = [0.0, 0.0]
        for turn in (0, 1, 1, 0) * 10:  # one pair differs by 15 % even without sleepers
            seconds[turn] += await seconds_for(tasks[turn])
        print(
            f"other jobs run at {seconds[1] / seconds[0]:.2f} times their rate on a broker without sleepers"
        )


def sleeping(options: argparse.Namespace) -> None:
    with new_app() as app, new_app() as other:
        asyncio.run(_sleeping(app, other, options.sleepers))


def main() -> None:
    sections = {each.__name__: each for each in (peers, cost, resumed, sleeping)}
    parser = argparse.ArgumentParser(prog="python -m bench.steps", description=__doc__)
    parser.add_argument("--only", choices=sections, nargs="+", default=list(sections))
    parser.add_argument("--sleepers", type=int, default=100_000)
    parser.add_argument("--rows", type=int, default=20_000, help="the size of an argument in `cost`")
    options = parser.parse_args()
    for name in options.only:
        sections[name](options)


if __name__ == "__main__":
    main()
