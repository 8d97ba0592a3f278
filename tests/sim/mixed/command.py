"""The mixed world under faults.

Many seeds show how often each pair of features has met, and what no run has reached. `--seed` shows the run's
fingerprint, and its last events if it fails.
"""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.sim.cluster.command import print_totals
from tests.sim.cluster.covered import covering, printing_lines
from tests.sim.mixed import reach
from tests.sim.mixed.features import Meeting, meetings_told
from tests.sim.mixed.run import (
    RUN_SECONDS,
    MixedReport,
    Plan,
    plan_with_order,
    plan_with_standby,
    plan_with_tasks,
    run,
)
from tests.sim.runner import conclude, run_seeds

PLANS = {
    "--tasks": (plan_with_tasks, "only jobs with steps, with purges and restores"),
    "--order": (plan_with_order, "only an ordered queue with a backlog"),
    "--standby": (plan_with_standby, "a second cluster, and few features"),
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=float, default=RUN_SECONDS, help="of faults, in each run")
    plans = parser.add_mutually_exclusive_group()
    for flag, (plan_of, purpose) in PLANS.items():
        plans.add_argument(flag, dest="plan_of", action="store_const", const=plan_of, help=purpose)
    parser.set_defaults(plan_of=Plan)
    parser.add_argument("--coverage", action="store_true", help="count the product's lines that run: slow")


def main(options: argparse.Namespace) -> int:
    plan_of = partial(options.plan_of, seconds=options.seconds)
    with printing_lines(is_wanted=options.coverage) as coverage:
        reports = run_seeds(partial(_run_seed, plan_of, coverage), options)
    if options.seed is None:
        print(*meetings_told(sum((report.met for report in reports), Counter[Meeting]())), sep="\n")
        print(*reach.told(report.reached for report in reports), sep="\n")
        print_totals(reports, "records")
    else:
        print(*reports[0].trace, f"fingerprint {reports[0].fingerprint}", sep="\n")
    return conclude(reports, options)


def _run_seed(plan_of: Callable[[int], Plan], coverage: Path | None, seed: int) -> MixedReport:
    if coverage is None:
        return run(plan_of(seed))
    return covering(lambda: run(plan_of(seed)), coverage / str(seed))
