"""`millpond.tasks` beside Celery and Dramatiq: `make bench BENCH=tasks`, or `python -m bench.tasks`.

The systems take turns at each work, round by round. The tables have the medians of the rounds, in
Markdown for docs/about/benchmarks.md. Systems that are not installed are skipped, and named.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from bench.compare import processes
from bench.compare.system import Skipped
from bench.targets import two_digits
from bench.tasks import memory
from bench.tasks.caller import MANY, WORKS, Found
from bench.tasks.contenders import CONTENDERS, OURS, YARDSTICKS, Started, start

PARTS: Final = ("servers", "workers", "caller")


class Turns:
    """A contender with its caller, and what it has measured."""

    def __init__(self, started: Started, stack: ExitStack) -> None:
        self.versions = started.versions
        self.rounds: dict[str, list[Found]] = {work: [] for work in WORKS}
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

    def figure(self, work: str, *names: str) -> str:
        """The medians of the rounds."""
        rounds = self.rounds[work]
        return ", ".join(two_digits(median(found[name] for found in rounds)) for name in names if rounds)

    def _cpu_seconds(self) -> list[float]:
        return [processes.cpu_seconds(processes.with_descendants(pids)) for pids in self._pids]


def compare(
    names: Sequence[str], works: Sequence[str], rounds: int, seconds: float, sync_ms: float
) -> Iterator[str]:
    """Measure, and yield the lines of the table."""
    all_turns = {}
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory, ExitStack() as stack:
        for name in names:
            try:
                all_turns[name] = Turns(
                    start((CONTENDERS | YARDSTICKS)[name], Path(directory), stack, sync_ms), stack
                )
            except Skipped as reason:
                print(f"SKIPPED {name}: {reason}")
        for work in works:
            for turns in all_turns.values():
                turns.take(work, seconds / 3)  # to connect and warm up
            for _ in range(rounds):
                for name, turns in all_turns.items():
                    turns.rounds[work].append(found := turns.take(work, seconds))
                    print(name, work, {key: round(value, 2) for key, value in found.items()}, file=sys.stderr)
    yield (
        f"| | jobs per second, {MANY:,} per call | jobs per second, one per call | ms from `enqueue` "
        "to result; median, p99 | CPU µs per bulk-enqueued job; "
        f"{', '.join(PARTS)} | CPU µs for a single job |"
    )
    yield "| --- | --- | --- | --- | --- | --- |"
    for name, turns in all_turns.items():
        rates = f"{turns.figure('many', 'rate')} | {turns.figure('each', 'rate')}"
        latency = turns.figure("alone", "median_ms", "p99_ms")
        used = f"{turns.figure('many', *PARTS)} | {turns.figure('alone', *PARTS)}"
        yield f"| {name} | {rates} | {latency} | {used} |"
    versions = {name: version for turns in all_turns.values() for name, version in turns.versions.items()}
    yield f"\nVersions: {', '.join(map(' '.join, versions.items()))}.\n"
    if "alone" in works and OURS in all_turns:
        yield from _lone_ratios(all_turns)


def _lone_ratios(all_turns: dict[str, Turns]) -> Iterator[str]:
    """Compare the processor time that all processes together take for a job that is alone."""
    totals = {
        name: [sum(found[part] for part in PARTS) for found in turns.rounds["alone"]]
        for name, turns in all_turns.items()
    }
    ours = totals.pop(OURS)
    for name, theirs in totals.items():
        ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
        yield (
            f"A job that is alone takes {median(ours) / median(theirs):.2f} times the processor time of "
            f"{name} (rounds: {min(ratios):.2f} to {max(ratios):.2f})."
        )


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--systems", nargs="*", choices=CONTENDERS | YARDSTICKS, default=list(CONTENDERS), help="only these")
    add("--works", nargs="+", choices=WORKS, default=list(WORKS), help="only these")
    add("--rounds", type=int, default=3)
    add("--seconds", type=float, default=2.0, help="for which a round enqueues")
    add("--sync-ms", type=float, default=0.0, help="how much longer each sync of the servers takes")
    add("--kept", type=int, default=1_000_000, help="results to measure memory with; 0 leaves that out")
    given = parser.parse_args()
    if given.systems:
        print(
            *compare(given.systems, given.works, given.rounds, given.seconds, given.sync_ms),
            sep="\n",
            flush=True,
        )
    if given.kept:
        print(*memory.measure(given.kept), sep="\n")
        if "earlier" in given.systems:
            print("\nThe earlier release:\n", *memory.measure(given.kept, "earlier"), sep="\n")


if __name__ == "__main__":
    main()
