"""The rules of tasks under faults. `--seed` shows all calls of the run."""

from __future__ import annotations

import argparse
from functools import partial

from tests.sim.runner import conclude, run_seeds
from tests.sim.tasks import chats, erasures, failing_steps, ordered, outputs, paused, steps, workflows
from tests.sim.tasks.run import run

WORKLOADS = {
    "--steps": (steps.report_of, "jobs with steps"),
    "--failing-steps": (failing_steps.report_of, "the same, with failures, cancellations and retries"),
    "--workflows": (workflows.report_of, "channels, new runs and graceful cancellations"),
    "--chats": (chats.report_of, "jobs that run again for unread messages"),
    "--ordered": (ordered.report_of, "jobs with an order, and their children"),
    "--paused": (paused.report_of, "the same, with values that an operator or a failure pauses"),
    "--erasures": (erasures.report_of, "jobs with an order, of which one value is erased"),
    "--outputs": (outputs.report_of, "jobs that emit, and their readers"),
}


def add_options(parser: argparse.ArgumentParser) -> None:
    workloads = parser.add_mutually_exclusive_group()
    for flag, (report_of, purpose) in WORKLOADS.items():
        workloads.add_argument(flag, dest="run", action="store_const", const=report_of, help=purpose)
    parser.set_defaults(run=run)


def main(options: argparse.Namespace) -> int:
    trace = None if options.seed is None else []
    reports = run_seeds(partial(options.run, trace=trace), options)
    if trace:
        print(*trace, sep="\n")
    return conclude(reports, options)
