"""What the commands of all simulations share: the options for seeds, the loop over them, and the verdict."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import shlex
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, TypeVar

from tests.support.results import print_result

COMMAND: Final = "python -m tests.sim"
COMMANDS_MAX: Final = 20
"""So many failed seeds are printed with the command that runs them again."""
DETAIL_CHARACTERS_MAX: Final = 1000
"""Of each failure among many seeds. One seed alone prints all."""
PROGRESS_EVERY: Final = 100


class Result(Protocol):
    """What the runner reads of a seed's report."""

    seed: int
    anomaly: str | None
    detail: str
    counts: Mapping[str, int]


R = TypeVar("R", bound=Result)


class Report(NamedTuple):
    """The result of a simulation that has nothing more to report."""

    seed: int
    broken: tuple
    """The promise and what was seen; empty if the run was clean."""
    counts: Counter

    @property
    def anomaly(self) -> str | None:
        return str(self.broken[0]) if self.broken else None

    @property
    def detail(self) -> str:
        return " ".join(map(str, self.broken[1:]))


def seed_options() -> argparse.ArgumentParser:
    """Return a parser of the options that every simulation has."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--seed", type=int, help="run this seed alone, and show what it has recorded")
    which.add_argument("--seeds", type=_count, default=100, metavar="COUNT", help="default: %(default)s")
    parser.add_argument("--first", type=int, default=0, help="the first of those seeds; default: %(default)s")
    parser.add_argument("--processes", type=_count, help="default: one for each core")
    return parser


def _count(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("it must be at least 1")
    return int(text)


def run_seeds(run: Callable[[int], R], options: argparse.Namespace, *, spawns: bool = False) -> list[R]:
    """Run the seeds that the options name, and return their reports in the order of the seeds.

    Several seeds run in new processes, so `run` must be picklable. One runs in this process, where a debugger
    reaches it, unless `spawns` is set.
    """
    seeds = range(options.first, options.first + options.seeds) if options.seed is None else [options.seed]
    if len(seeds) == 1 and not spawns:
        return _collect(map(run, seeds), options)
    with multiprocessing.get_context("spawn").Pool(options.processes, gc.freeze) as pool:
        return _collect(pool.imap_unordered(run, seeds), options)


def _collect(reports: Iterable[R], options: argparse.Namespace) -> list[R]:
    collected = []
    for report in reports:
        collected.append(report)
        if report.anomaly and options.seed is None:
            print(
                f"seed {report.seed}: {report.anomaly}: {report.detail[:DETAIL_CHARACTERS_MAX]}", flush=True
            )
        if len(collected) % PROGRESS_EVERY == 0:
            print(f"{len(collected)} of {options.seeds}", file=sys.stderr, flush=True)
    return sorted(collected, key=lambda report: report.seed)


def conclude(reports: Sequence[Result], options: argparse.Namespace) -> int:
    """Print the counts and the verdict. Return the exit status: 0 if all seeds are clean."""
    counts = Counter[str]()
    for report in reports:
        counts.update(report.counts)
    if counts:
        print(", ".join(f"{what} {count}" for what, count in sorted(counts.items())))

    failed = [report for report in reports if report.anomaly]
    if options.seed is not None:
        print(f"{failed[0].anomaly}: {failed[0].detail}" if failed else "clean")
        return int(bool(failed))

    simulation = shlex.join(options.name_and_options)
    for anomaly, count in Counter(report.anomaly for report in failed).most_common():
        print(f"found by {count}: {anomaly}")
    for report in failed[:COMMANDS_MAX]:
        print(f"{report.anomaly}: {COMMAND} {simulation} --seed {report.seed}")
    verdict = f"FAILED ({len(failed)})" if failed else "clean"
    print_result(f"sim {simulation} SEEDS={len(reports)} ({reports[0].seed}-{reports[-1].seed}) {verdict}")
    return int(bool(failed))
