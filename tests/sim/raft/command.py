"""The voters of the metadata under faults. `--seed` shows the run's last events if it fails.

With `--stock` or `--mutant` an anomaly is expected, so the exit status is 0 only if some seed finds one.
"""

from __future__ import annotations

import argparse
from functools import partial

from tests.sim.raft.mutants import MUTANTS
from tests.sim.raft.report import Report
from tests.sim.raft.run import Plan, run
from tests.sim.raft.stock import run_stock
from tests.sim.runner import conclude, run_seeds


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--nodes", type=int, choices=(1, 3, 5), help="voters; drawn from the seed if not given"
    )
    parser.add_argument("--mutant", choices=[mutant.guard for mutant in MUTANTS], help="without this guard")
    parser.add_argument("--mutants", action="store_true", help="without each guard, on its recorded seed")
    parser.add_argument("--stock", action="store_true", help="the library as it is")


def main(options: argparse.Namespace) -> int:
    if options.mutants:
        return _check_mutants()
    reports = run_seeds(partial(_run_seed, options), options)
    if options.seed is not None:
        print(*reports[0].trace, f"fingerprint {reports[0].fingerprint}", sep="\n")
    print(
        f"{sum(report.acknowledged for report in reports)} commands acknowledged;"
        f" {sum(report.seconds for report in reports):.0f} s simulated"
    )
    has_anomaly = conclude(reports, options) != 0
    expects_anomaly = options.stock or options.mutant is not None
    return int(has_anomaly != expects_anomaly)


def _run_seed(options: argparse.Namespace, seed: int) -> Report:
    if options.stock:
        return run_stock(seed, nodes=options.nodes or 3)
    if options.mutant is not None:
        (mutant,) = (mutant for mutant in MUTANTS if mutant.guard == options.mutant)
        return mutant.run(seed)
    return run(Plan(seed, nodes=options.nodes))


def _check_mutants() -> int:
    missed = 0
    for mutant in MUTANTS:
        report, unmutated = mutant.run(mutant.found_by), mutant.run(mutant.found_by, unmutated=True)
        found = report.anomaly == mutant.anomaly and unmutated.anomaly is None
        missed += not found
        how = mutant.scenario.__name__ if mutant.scenario else ", ".join(mutant.kinds)
        told = f"seed {report.seed}, after {report.seconds:.1f} s: {report.anomaly or 'nothing'}"
        print(f"{mutant.guard:20} {told:45} ({how}){'' if found else '  NOT AS RECORDED'}")
    return int(missed > 0)
