"""The rules of tasks under faults: `python -m tests.sim.tasks --seeds 1000`, or `make sim-tasks`."""

from __future__ import annotations

import argparse
import multiprocessing
import sys
from collections import Counter

from tests.sim.tasks import failing_steps, outputs, steps, workflows
from tests.sim.tasks.run import run as run_rules
from tests.support.history import NoHistory
from tests.support.results import print_result


def main() -> int:
    """0: all clean."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.tasks", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--replay", type=int, metavar="SEED", help="this seed alone, with all its calls")
    parser.add_argument("--processes", type=int, help="as many as there are cores if not given")
    parser.add_argument("--steps", action="store_true", help="the story of jobs with steps")
    parser.add_argument(
        "--failing-steps", action="store_true", help="the same, with failures, cancels and retries"
    )
    parser.add_argument("--workflows", action="store_true", help="channels, new runs, graceful cancellations")
    parser.add_argument("--outputs", action="store_true", help="jobs that emit, and their readers")
    options = parser.parse_args()
    scenarios = {
        steps: options.steps,
        failing_steps: options.failing_steps,
        workflows: options.workflows,
        outputs: options.outputs,
    }
    run = next((scenario.report_of for scenario, is_chosen in scenarios.items() if is_chosen), run_rules)
    if options.replay is not None:
        report = run(options.replay, trace := [])
        print(*trace, report.broken or "clean", sep="\n")
        return int(bool(report.broken))
    seeds, counts, failed = range(options.first, options.first + options.seeds), Counter(), 0
    with multiprocessing.get_context("spawn").Pool(options.processes) as pool:
        for report in pool.imap(run, seeds, 10):
            counts.update(report.counts)
            if report.broken:
                failed += 1
                print(f"seed {report.seed}:", *report.broken, flush=True)
    print(", ".join(f"{what} {count}" for what, count in sorted(counts.items())))
    print_result(
        f"sim-tasks SEEDS={len(seeds)} ({seeds[0]}-{seeds[-1]}) {f'FAILED ({failed})' if failed else 'clean'}"
    )
    return int(failed > 0)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except NoHistory as missing:
        print_result(f"sim-tasks SKIPPED: it {missing}")
