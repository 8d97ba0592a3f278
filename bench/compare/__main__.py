"""This product beside others, in one run: `make compare`, or `python -m bench.compare`.

By default it measures what docs/about/benchmarks.md shows, and the last release, `earlier`. The servers of
all contenders run throughout, with their data in the current directory. Systems that are not installed are
skipped, and named.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bench.compare import processes, report, rounds, turns
from bench.compare.settings import PUBLISHED, USUAL, WORKS, Setting
from bench.compare.systems import MODULES

WARM_SECONDS: Final = 60.0
REPEAT_SECONDS: Final = 90.0


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    rounds.add_options(parser, REPEAT_SECONDS)
    add = parser.add_argument
    add("--works", nargs="+", choices=WORKS, default=list(PUBLISHED), help="by default, the published ones")
    add("--systems", nargs="+", choices=MODULES, help="by default, those that are published for each work")
    add(
        "--nodes", nargs="+", type=int, choices=(1, 3), help="the cluster sizes; with --systems, by default 1"
    )
    add("--warm-seconds", type=float, default=WARM_SECONDS, help="for which Kafka repeats all works first")
    add("--size", type=int, default=Setting.size, help="of a record, unless the work has its own")
    add("--producers", type=int, default=Setting.producers, help="processes that write unkeyed records")
    add("--no-sync", action="store_true", help="acknowledge records before they are on disk")
    given = parser.parse_args()
    setting = Setting(
        sync=not given.no_sync, sync_ms=given.sync_ms, size=given.size, producers=given.producers
    )
    run = rounds.begin(given, sync=setting.sync, size=setting.size, producers=setting.producers)
    named = [(system, nodes) for system in given.systems or () for nodes in given.nodes or (1,)]
    wanted = {
        work: named or [each for each in PUBLISHED.get(work, USUAL) if each[1] in (given.nodes or (1, 3))]
        for work in given.works
        if run.missing([work], given.rounds)
    }
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory, ExitStack() as stack:
        clusters = dict.fromkeys(each for its in wanted.values() for each in its)
        started = turns.start(clusters, setting, Path(directory), stack)
        servers = processes.children(os.getpid())
        run.versions |= {system: each.server.version for (system, _), each in started.items()}
        able = {
            work: contenders
            for work, its in wanted.items()
            if (contenders := [started[it] for it in its if it in started and started[it].can(WORKS[work])])
        }
        turns.warm_up(able, given.seconds, given.warm_seconds)
        rows = {
            work: {each.name: partial(each.measure, WORKS[work], given.seconds) for each in contenders}
            for work, contenders in able.items()
        }
        rounds.measure(run, rows, servers, given)
    report.finish(run)


if __name__ == "__main__":
    main()
