"""Runs each group of rows on a new cluster for each size, and prints its table."""

from __future__ import annotations

import argparse
import logging
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

import bench.wide
from bench.wide import customers, jobs, models, queues, streams
from bench.wide.stage import Cost, Stage

GROUPS: Final[dict[str, Callable[[Stage, int], None]]] = {
    group.__name__: group
    for group in (
        *(streams.writes, streams.reads, streams.tables, streams.schedules),
        *(queues.workers, queues.failures, queues.blocked_keys),
        *(jobs.jobs, jobs.job_backlogs, jobs.embedded_jobs, jobs.embedded_job_backlogs),
        *(customers.customer_keys, customers.customer_jobs),
        *(models.handlers, models.searches, models.grown_topics, models.repairs, models.workflows),
    )
}


def measure(group: str, size: int, brokers: int) -> dict[str, Cost]:
    """Return the costs of a group's rows."""
    with ExitStack() as stack:
        stage = Stage(stack, brokers)
        GROUPS[group](stage, size)
        return stage.costs


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(prog="python -m bench.wide", description=bench.wide.__doc__)
    parser.add_argument("--groups", nargs="+", choices=GROUPS, default=list(GROUPS))
    parser.add_argument("--brokers", type=int, default=1)
    parser.add_argument("--sizes", type=int, nargs="+", default=[200, 2000], help="multiples of 100")
    arguments = parser.parse_args()
    logging.disable()
    for group in arguments.groups:
        by_size = [measure(group, size, arguments.brokers) for size in arguments.sizes]
        print(f"\n{group:<40}", *(f"{f'CPU ms at {size}':>16}{'requests':>10}" for size in arguments.sizes))
        for row in by_size[0]:
            cells = (f"{costs[row].cpu_ms:>16.3f}{costs[row].requests:>10.3f}" for costs in by_size)
            print(f"  {row:<38}", *cells, flush=True)


if __name__ == "__main__":
    main()
