"""The mixed world under faults: `python -m tests.sim.mixed --seeds 300`, or `make sim`.

Runs seeds on all cores, and tells how often each pair of features has met, and what no run has reached.
The same seed at the same commit is the same run: `--replay SEED` shows its last events.
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path

from tests.sim.cluster.__main__ import TOLD_MAX, collect
from tests.sim.cluster.covered import lines_told
from tests.sim.mixed import reach
from tests.sim.mixed.features import Meeting, meetings_told
from tests.sim.mixed.run import (
    RUN_SECONDS,
    MixedReport,
    Plan,
    covering_plan,
    plan_with_standby,
    plan_with_tasks,
    run,
)
from tests.support.results import print_result

PLANS = {"": Plan, "tasks": plan_with_tasks, "standby": plan_with_standby}


def main() -> int:
    """0: all clean."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        # Sets of text and bytes iterate by hashes, which are drawn at each start unless this is set before.
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, "-m", "tests.sim.mixed", *sys.argv[1:]])
    options = _options()
    plan_of = partial(PLANS[options.kind], seconds=options.seconds)
    if options.replay is not None:
        report = run(plan_of(options.replay))
        print(*report.trace, report.counts, f"fingerprint {report.fingerprint}", sep="\n")
        print(f"{report.anomaly}: {report.detail}" if report.anomaly else "clean")
        return int(report.anomaly is not None)
    began, seeds = time.monotonic(), range(options.first, options.first + options.seeds)
    with tempfile.TemporaryDirectory() as directory:
        coverage = Path(directory) if options.coverage else None
        plans = [plan_of(seed) for seed in seeds]
        work = run if coverage is None else partial(covering_plan, coverage)
        with multiprocessing.get_context("spawn").Pool(options.processes, gc.freeze) as pool:
            reports = collect(pool.imap_unordered(work, plans), options.seeds)
        if coverage is not None:
            print("\n".join(lines_told(coverage)))
    _tell(reports, time.monotonic() - began, options)
    failed = sum(report.anomaly is not None for report in reports)
    result = f"FAILED ({failed})" if failed else "clean"
    name = f"sim-with-{options.kind}" if options.kind else "sim"
    print_result(f"{name} SEEDS={len(seeds)} ({seeds[0]}-{seeds[-1]}) {result}")
    return int(failed > 0)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mixed", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--seconds", type=float, default=RUN_SECONDS, help="of faults, in each of them")
    parser.add_argument("--replay", type=int, metavar="SEED", help="this seed alone, with its last events")
    kinds = parser.add_mutually_exclusive_group()
    for kind, what in (("tasks", "jobs of tasks alone"), ("standby", "a second cluster, and few features")):
        kinds.add_argument(f"--{kind}", dest="kind", action="store_const", const=kind, default="", help=what)
    parser.add_argument("--coverage", action="store_true", help="which lines of the product run: slow")
    parser.add_argument("--processes", type=int, help="as many as there are cores if not given")
    return parser.parse_args()


def _tell(reports: list[MixedReport], seconds: float, options: argparse.Namespace) -> None:
    counts = sum((Counter(report.counts) for report in reports), Counter[str]())
    print(", ".join(f"{what} {count}" for what, count in sorted(counts.items())))
    print(*meetings_told(sum((report.met for report in reports), Counter[Meeting]())), sep="\n")
    print(*reach.told(report.reached for report in reports), sep="\n")
    failed = [report for report in reports if report.anomaly]
    print(
        f"{len(reports)} seeds, {len(failed)} with an anomaly;"
        f" {sum(report.acknowledged for report in reports)} records acknowledged;"
        f" {sum(report.seconds for report in reports):.0f} s simulated in {seconds:.0f} s,"
        f" {sum(report.cpu_seconds for report in reports) / len(reports):.1f} s of a core for each seed"
    )
    flags = "" if options.seconds == RUN_SECONDS else f" --seconds {options.seconds:g}"
    flags += f" --{options.kind}" if options.kind else ""
    for report in failed[:TOLD_MAX]:
        print(f"{report.anomaly}: python -m tests.sim.mixed --replay {report.seed}{flags}")


if __name__ == "__main__":
    sys.exit(main())
