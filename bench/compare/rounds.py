"""Measures in alternating rounds, so that a change in the machine's speed affects all contenders alike.

In a round, all contenders do one work, one after another. The first rounds of all works come first, then the
second ones, and so on, so each work is sampled throughout the run. Ratios are taken within a round.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench.compare import processes
from bench.compare.systems import OURS, on_nodes
from bench.machine import loop_ms, machine
from bench.other_load import OtherLoad

ROUNDS: Final = 7
"""The default, and the fewest that are published."""
LOOP_CHANGE_MAX: Final = 0.1
OTHER_CORES_MAX: Final = 0.1
"""A round is *disturbed* if the fixed loop's time changes by more, or other programs take more cores."""
REPEATS_MAX: Final = 2
QUIET_CORES_MAX: Final = 0.35
QUIET_WINDOW_SECONDS: Final = 0.1
QUIET_WINDOWS_MAX: Final = 10
LATENCIES: Final = ("p50", "p99")
COMPARED: Final = ("rate", *LATENCIES, "backfill", "batches")
"""The figures that have ratios."""

Found = dict[str, float]
"""A contender's figures in one round: `rate` per second or `LATENCIES` in ms, and what it has used."""
Rows = Mapping[str, Mapping[str, Callable[[], Found]]]
"""By work and contender: the function that measures once. It raises Failed."""


class Failed(Exception):
    """A system has not done a work. The text says how."""


@dataclass
class Round:
    """All contenders at one work, once."""

    work: str
    number: int
    results: dict[str, Found]
    failures: dict[str, str]
    loops_ms: list[float]
    """The fixed loop's time before and after."""
    other_cores: float

    @property
    def disturbance(self) -> float:
        """It is above 1 if the round is disturbed, and does not depend on the results."""
        change = max(self.loops_ms) / min(self.loops_ms) - 1
        other_load = self.other_cores / OTHER_CORES_MAX
        return math.inf if self.failures else max(change / LOOP_CHANGE_MAX, other_load)


@dataclass
class Run:
    """The rounds that were measured on one machine, with the same options."""

    machine: dict[str, Any]
    options: dict[str, Any]
    versions: dict[str, str] = field(default_factory=dict)
    rounds: list[Round] = field(default_factory=list)

    @classmethod
    def load(cls, path: Path) -> Run:
        """Read what `save` has written."""
        saved = json.loads(path.read_text())
        rounds = [Round(**each) for each in saved["rounds"]]
        return cls(saved["machine"], saved["options"], saved["versions"], rounds)

    def save(self, path: Path) -> None:
        """Write the rounds and their ratios. An interruption leaves the previous file."""
        draft = path.with_suffix(".tmp")
        draft.write_text(json.dumps(asdict(self) | {"ratios": list(self._all_ratios())}, indent=1) + "\n")
        draft.replace(path)

    def keep(self, new: Round) -> None:
        """Add a round. Of two attempts at the same round, keep the less disturbed."""
        for index, old in enumerate(self.rounds):
            if (old.work, old.number) == (new.work, new.number):
                self.rounds[index] = min(new, old, key=lambda each: each.disturbance)
                return
        self.rounds.append(new)

    def missing(self, works: Collection[str], count: int) -> list[tuple[str, int]]:
        """Return the work and number of each round that is still to be measured, or has failed."""
        done = {(each.work, each.number) for each in self.rounds if not each.failures}
        return [(work, number) for number in range(count) for work in works if (work, number) not in done]

    def works(self) -> dict[str, dict[str, Found]]:
        """Return the latest result, by work and contender."""
        found: dict[str, dict[str, Found]] = {}
        for each in self.rounds:
            found.setdefault(each.work, {}).update(each.results)
        return found

    def figures(self, work: str, name: str, figure: str) -> list[float]:
        """Return a contender's figure in each round."""
        return [results[name][figure] for results in self._with(work, figure, name)]

    def ratios(self, work: str, ours: str, theirs: str, figure: str) -> list[float]:
        """Return ours ÷ theirs in each round. It is inverted for a latency, so that more is faster."""
        above, below = (theirs, ours) if figure in LATENCIES else (ours, theirs)
        return [each[above][figure] / each[below][figure] for each in self._with(work, figure, ours, theirs)]

    def _with(self, work: str, figure: str, *names: str) -> list[dict[str, Found]]:
        its = [each.results for each in self.rounds if each.work == work]
        return [results for results in its if all(figure in results.get(name, ()) for name in names)]

    def _all_ratios(self) -> Iterator[dict[str, Any]]:
        for work, names in self.works().items():
            pairs = [(ours, name) for ours in (OURS, on_nodes(OURS, 3)) for name in names if name != ours]
            for ours, theirs in pairs:
                for figure in COMPARED:
                    if ratios := self.ratios(work, ours, theirs, figure):
                        row = {"work": work, "figure": figure, "of": ours, "to": theirs}
                        yield row | {"median": median(ratios), "min": min(ratios), "max": max(ratios)}


def add_options(parser: argparse.ArgumentParser, repeat_seconds: float) -> None:
    """Add the options that `begin` and `measure` read."""
    add = parser.add_argument
    add("--rounds", type=int, default=ROUNDS, help="by default %(default)s")
    add("--seconds", type=float, default=1.0, help="of sending in one round; by default %(default)s")
    add("--repeat-seconds", type=float, default=repeat_seconds, help="for repeating disturbed rounds, in all")
    add("--sync-ms", type=float, default=0.0, help="how much longer each sync of the servers takes")
    add("--json", type=Path, help="the results are saved here after each round")
    add("--resume", action="store_true", help="keep the rounds in --json, and measure the missing ones")


def begin(given: argparse.Namespace, **options: Any) -> Run:
    """Return a new run, or the one to resume."""
    if min(given.rounds, given.seconds) <= 0:
        raise SystemExit("--rounds and --seconds must be positive")
    if given.resume and given.json is None:
        raise SystemExit("--resume needs --json")
    run = Run(machine(), {"seconds": given.seconds, "sync_ms": given.sync_ms, **options})
    if not (given.resume and given.json.exists()):
        return run
    saved = Run.load(given.json)
    if (saved.machine, saved.options) != (run.machine, run.options):
        raise SystemExit(f"{given.json} is from another machine, Python or options; run without --resume")
    return saved


def measure(run: Run, rows: Rows, servers: Iterable[int], given: argparse.Namespace) -> None:
    """Measure the missing rounds. Then repeat the disturbed ones, worst first, until the time is up.

    `servers`: the processes that run all the time.
    """
    pids = processes.with_descendants(servers)

    def take(work: str, number: int) -> None:
        run.keep(_round(work, number, rows[work], pids))
        if given.json is not None:
            run.save(given.json)

    for work, number in run.missing(rows, given.rounds):
        take(work, number)
    deadline = time.monotonic() + given.repeat_seconds
    for _ in range(REPEATS_MAX):
        disturbed = [each for each in run.rounds if each.work in rows and each.disturbance > 1]
        for each in sorted(disturbed, key=lambda each: -each.disturbance):
            if time.monotonic() >= deadline:
                return
            take(each.work, each.number)


def _round(work: str, number: int, row: Mapping[str, Callable[[], Found]], pids: set[int]) -> Round:
    names, results, failures = list(row), {}, {}
    first = number % len(names)
    _until_quiet(pids)
    others, before_ms = OtherLoad(), loop_ms()
    for name in names[first:] + names[:first]:
        try:
            results[name] = row[name]()
        except Failed as reason:  # what the others measure is worth keeping
            failures[name] = str(reason)
        _until_quiet(pids)
    found = Round(work, number, results, failures, [before_ms, loop_ms()], others.cores())
    shown = [f"{name} {_brief(results[name]) if name in results else 'FAILED'}" for name in names]
    print(
        f"{time.strftime('%X')} {work} #{number + 1}: loop {before_ms:.1f} to {found.loops_ms[1]:.1f} ms,"
        f" others {found.other_cores:.2f} cores{', DISTURBED' * (found.disturbance > 1)}; {'; '.join(shown)}",
        flush=True,
    )
    return found


def _brief(found: Found) -> str:
    return f"{found['p50']:.2f} ms" if "p50" in found else f"{found['rate']:,.0f}/s"


def _until_quiet(pids: set[int]) -> None:
    """Let the previous contender's writeback, replication and garbage collection end."""
    os.sync()
    for _ in range(QUIET_WINDOWS_MAX):
        before = processes.cpu_seconds(pids)
        time.sleep(QUIET_WINDOW_SECONDS)
        if processes.cpu_seconds(pids) - before <= QUIET_CORES_MAX * QUIET_WINDOW_SECONDS:
            return
    print("NOT QUIET: the servers are still busy", flush=True)
