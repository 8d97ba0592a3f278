"""The process that enqueues jobs and checks their results, in the same way for each application.

`python -m bench.tasks.caller APP` reads the name of a work and its seconds from each line of its input, and
answers with a line of JSON.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from statistics import median, quantiles
from types import ModuleType
from typing import Final

from bench.tasks.orders import Order, order_of

MANY: Final = 1_000
"""Jobs in one call for many."""
MANY_THREADS: Final = 4
EACH: Final = 50
"""Jobs that a thread enqueues, with a call for each, before it reads their results."""
EACH_THREADS: Final = 16
PAUSE_SECONDS: Final = 0.005
"""After a job that was timed alone, so that the next one finds the system idle."""

ORDERS: Final = [*map(order_of, range(MANY))]
"""Created in advance, so that this is not timed."""

Found = dict[str, float]


def many(app: ModuleType, seconds: float) -> Found:
    return _rate(app.run_many, MANY, MANY_THREADS, seconds)


def each(app: ModuleType, seconds: float) -> Found:
    def run(orders: list[Order]) -> list[Order]:
        handles = [app.enqueue(order) for order in orders]
        return [app.result(handle) for handle in handles]

    return _rate(run, EACH, EACH_THREADS, seconds)


def alone(app: ModuleType, seconds: float, pause_seconds: float = PAUSE_SECONDS) -> Found:
    times_ms: list[float] = []
    end = time.perf_counter() + seconds
    while (began := time.perf_counter()) < end or len(times_ms) < 2:
        order = ORDERS[len(times_ms) % MANY]
        assert app.result(app.enqueue(order)) == order
        times_ms.append(1000 * (time.perf_counter() - began))
        time.sleep(pause_seconds)
    p99_ms = quantiles(times_ms, n=100, method="inclusive")[-1]
    return {"jobs": len(times_ms), "p50": median(times_ms), "p99": p99_ms}


def _rate(run: Callable[[list[Order]], list[Order]], count: int, threads: int, seconds: float) -> Found:
    """Have each thread run `count` jobs again and again. The time ends with the last result."""
    orders, began = ORDERS[:count], time.perf_counter()

    def repeat(_thread: int) -> int:
        jobs = 0
        while time.perf_counter() < began + seconds:
            assert run(orders) == orders
            jobs += count
        return jobs

    jobs = sum(_threads.map(repeat, range(threads)))
    return {"jobs": jobs, "rate": jobs / (time.perf_counter() - began)}


# The threads stay from round to round, as those of a web server do, and keep their connections.
_threads: Final = ThreadPoolExecutor(max(MANY_THREADS, EACH_THREADS))
WORKS: Final = {"many": many, "each": each, "alone": alone}
OTHER_WORKS: Final = {"trickle": partial(alone, pause_seconds=0.12)}
"""About eight tasks a second. The table has no column for it."""

if __name__ == "__main__":
    application = import_module(sys.argv[1])
    for line in sys.stdin:
        work, duration = line.split()
        print(json.dumps((WORKS | OTHER_WORKS)[work](application, float(duration))), flush=True)
