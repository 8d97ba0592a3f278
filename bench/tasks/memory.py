"""What kept results cost in the memory of a web process and of a broker.

Real jobs make the results. `python -m bench.tasks.memory COUNT` is the process that enqueues them and prints
some of their ids. `python -m bench.tasks.memory 0 ID…` is the web process, which prints its memory.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.compare.processes import memory_mib, with_descendants
from bench.tasks.apps import WAIT_SECONDS, with_millpond
from bench.tasks.caller import MANY, MANY_THREADS
from bench.tasks.contenders import CONTENDERS, OURS, YARDSTICKS, Started, start
from bench.tasks.orders import order_of

REQUESTS: Final = 1_000
"""The jobs that the web process enqueues and waits for."""


def measure(kept: int, name: str = OURS) -> Iterator[str]:
    """Yield the lines of a table."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory, ExitStack() as stack:
        started = start((CONTENDERS | YARDSTICKS)[name], Path(directory), stack)
        yield "| MiB resident | a web process | the worker | the broker |\n| --- | --- | --- | --- |"
        yield f"| at first | {_memory(started, [])} |"
        ids = _run(started, str(kept)).split()
        yield f"| with {kept:,} kept results | {_memory(started, ids)} |"


def _memory(started: Started, ids: list[str]) -> str:
    web = float(_run(started, "0", *ids))
    others = (memory_mib(with_descendants(pids)) for pids in (started.worker_pids, started.server_pids))
    return " | ".join(f"{mib:.0f}" for mib in (web, *others))


def _run(started: Started, *arguments: str) -> str:
    command = (sys.executable, "-m", __name__, *arguments)
    environment = os.environ | started.environment
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, env=environment).stdout


def _fill(count: int) -> None:
    def run(first: int) -> str:
        batch = with_millpond.echo.enqueue_many(
            [(order_of(number),) for number in range(first, count)[:MANY]]
        )
        batch.results(timeout=WAIT_SECONDS)
        return batch.jobs[0].id

    with ThreadPoolExecutor(MANY_THREADS) as threads:
        print(*threads.map(run, range(0, count, MANY)))


def _serve(ids: list[str]) -> None:
    """Read kept results by their ids, and enqueue, look at and wait for new jobs."""
    for number, job_id in enumerate(ids):
        assert with_millpond.result(with_millpond.app.job(job_id)) == order_of(number * MANY)
    for number in range(REQUESTS):
        job = with_millpond.enqueue(order_of(number))
        job.info()
        assert with_millpond.result(job) == order_of(number)
    print(memory_mib([os.getpid()]))


if __name__ == "__main__":
    _fill(int(sys.argv[1])) if int(sys.argv[1]) else _serve(sys.argv[2:])
