"""Whole brokers under faults. `--seed` shows the run's fingerprint, and its last events if it fails."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from millpond.cli.history.operations import to_lines
from tests.sim.cluster.covered import printing_lines
from tests.sim.cluster.run import RUN_SECONDS, Report, run_seed
from tests.sim.runner import conclude, run_seeds


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--replicas", type=int, help="of each partition; drawn from the seed if not given")
    parser.add_argument("--seconds", type=float, default=RUN_SECONDS, help="of faults, in each run")
    parser.add_argument("--group", action="store_true", help="a consumer group reads in every run")
    parser.add_argument("--queue", action="store_true", help="workers share a queue in every run")
    parser.add_argument("--history", type=Path, help="with --seed: where to write the history, if it fails")
    parser.add_argument("--coverage", action="store_true", help="count the product's lines that run: slow")


def main(options: argparse.Namespace) -> int:
    with printing_lines(is_wanted=options.coverage) as coverage:
        run = partial(
            run_seed,
            replicas=options.replicas,
            seconds=options.seconds,
            coverage=coverage,
            names_modules=options.seed is not None,
            group=options.group or None,
            queue=options.queue or None,
        )
        reports = run_seeds(run, options)
    _print_modules(reports)
    if options.seed is None:
        print_totals(reports, "batches")
    else:
        (report,) = reports
        print(
            *report.trace, f"fingerprint {report.fingerprint}, {report.acknowledged} acknowledged", sep="\n"
        )
        if options.history is not None:
            options.history.write_text("\n".join(to_lines(report.history)) + "\n")
    return conclude(reports, options)


def print_totals(reports: Sequence[Report], unit: str) -> None:
    """Print how much the runs have done, and what they have cost."""
    print(
        f"{sum(report.acknowledged for report in reports)} {unit} acknowledged;"
        f" {sum(report.seconds for report in reports):.0f} s simulated"
        f" in {sum(report.cpu_seconds for report in reports):.0f} s of CPU"
    )


def _print_modules(reports: Sequence[Report]) -> None:
    """Print which of the product's modules ran, in a line for each package."""
    packages: dict[str, list[str]] = {}
    for module in sorted({module for report in reports for module in report.modules}):
        package, _, name = module.rpartition(".")
        packages.setdefault(package, []).append(name)
    if packages:
        print(f"{sum(map(len, packages.values()))} modules of the product ran:")
    for package, names in packages.items():
        print(f"  {package}: {' '.join(names)}")
