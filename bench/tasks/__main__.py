"""`millpond.tasks` beside Celery and Dramatiq: `make bench BENCH=tasks`, or `python -m bench.tasks`.

The systems alternate as in `bench.compare`. By default it measures what docs/about/benchmarks.md shows, and
the last release, `earlier`. Systems that are not installed are skipped, and named.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bench.compare import processes, report, rounds
from bench.compare.system import Skipped
from bench.tasks import memory
from bench.tasks.caller import WORKS, Found
from bench.tasks.contenders import CONTENDERS, PUBLISHED, YARDSTICKS, Started, start

PARTS: Final = ("servers", "workers", "caller")
REPEAT_SECONDS: Final = 30.0


class Turns:
    """A contender with its caller."""

    def __init__(self, started: Started, stack: ExitStack) -> None:
        self.versions = started.versions
        self._caller = subprocess.Popen(
            (sys.executable, "-m", "bench.tasks.caller", started.app),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | started.environment,
        )
        stack.enter_context(self._caller)
        stack.callback(self._caller.kill)
        self.caller_pid = self._caller.pid
        self._pids = (started.server_pids, started.worker_pids, {self._caller.pid})

    def take(self, work: str, seconds: float) -> Found:
        """Do a work once. The result also has each part's µs of processor time for a job."""
        before = self._cpu_seconds()
        print(work, seconds, file=self._caller.stdin, flush=True)
        if not (line := self._caller.stdout.readline()):
            raise SystemExit(f"FAILED: the caller of {self.versions} ended without a result")
        found = json.loads(line)
        used = zip(PARTS, before, self._cpu_seconds(), strict=True)
        return found | {part: 1e6 * (after - first) / found["jobs"] for part, first, after in used}

    def _cpu_seconds(self) -> list[float]:
        return [processes.cpu_seconds(processes.with_descendants(pids)) for pids in self._pids]


def compare(given: argparse.Namespace) -> None:
    """Measure, and print the tables."""
    run = rounds.begin(given)
    wanted = {
        work: given.systems or PUBLISHED[work] for work in given.works if run.missing([work], given.rounds)
    }
    all_turns, servers = {}, set()
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory, ExitStack() as stack:
        for name in dict.fromkeys(name for names in wanted.values() for name in names):
            try:
                started = start((CONTENDERS | YARDSTICKS)[name], Path(directory), stack, given.sync_ms)
            except Skipped as reason:
                print(f"SKIPPED {name}: {reason}")
                continue
            all_turns[name] = Turns(started, stack)
            servers |= started.server_pids | started.worker_pids
            run.versions |= started.versions
        rows = {
            work: {name: partial(all_turns[name].take, work, given.seconds) for name in present}
            for work, names in wanted.items()
            if (present := [name for name in names if name in all_turns])
        }
        for work, row in rows.items():
            for name in row:
                all_turns[name].take(work, given.seconds / 3)  # to connect and warm up
        rounds.measure(run, rows, servers, given)
    report.finish(run)


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__)
    rounds.add_options(parser, REPEAT_SECONDS)
    add = parser.add_argument
    add("--systems", nargs="+", choices=CONTENDERS | YARDSTICKS, help="by default, the published ones")
    add("--works", nargs="*", choices=WORKS, default=list(WORKS), help="only these")
    add("--kept", type=int, default=0, help="also measure the memory of so many results, such as 1000000")
    given = parser.parse_args()
    if given.works:
        compare(given)
    if given.kept:
        print(*memory.measure(given.kept), sep="\n")
        if "earlier" in (given.systems or ()):
            print("\nThe earlier release:\n", *memory.measure(given.kept, "earlier"), sep="\n")


if __name__ == "__main__":
    main()
