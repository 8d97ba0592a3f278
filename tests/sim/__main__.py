"""Runs a simulation: `python -m tests.sim NAME --seed N`, or `--seeds COUNT --first N`.

The same seed at the same commit is the same run. `python -m tests.sim NAME --help` has the options of each.
"""

from __future__ import annotations

import argparse
import os
import sys
from importlib import import_module

from tests.sim.runner import COMMAND, seed_options
from tests.support.history import NoHistory
from tests.support.results import print_result

SIMULATIONS = {
    "mixed": ("mixed.command", "brokers and the SDK with all features together"),
    "cluster": ("cluster.command", "replication, groups and queues, judged on the wire"),
    "log-loss": ("log_loss", "a broker whose logs lose their ends, also those of coordinators"),
    "erasures": ("erasures", "erases of keys among kills, damage, moves, compactions and transactions"),
    "keys": ("keys", "an operator who holds, purges and replays the keys of an ordered queue"),
    "repairs": ("repairs", "an operator who pauses and resets a running group, and skips its records"),
    "growth": ("growth", "a topic that grows while keyed records are written and read in every way"),
    "large": ("large", "100 brokers through kills and restarts, and what each step costs"),
    "raft": ("raft.command", "the voters of the metadata"),
    "tasks": ("tasks.command", "the rules of tasks, in callers and workers of several releases"),
    "bodies": ("bodies.command", "generated bodies with steps, with crashes and without"),
    "bulk": ("bulk", "the bulk jobs of one worker"),
}
"""By name: the module, and what it simulates. It has `main(options)`, and may have `add_options(parser)`."""


def main(arguments: list[str]) -> int:
    """Return the exit status: 0 if all seeds are clean."""
    if not arguments or arguments[0] not in SIMULATIONS:
        print(__doc__)
        for name, (_, purpose) in SIMULATIONS.items():
            print(f"  {name:10}{purpose}")
        return 0 if arguments in ([], ["-h"], ["--help"]) else 2

    name, *arguments = arguments
    simulation = import_module(f"tests.sim.{SIMULATIONS[name][0]}")
    parser = argparse.ArgumentParser(
        prog=f"{COMMAND} {name}",
        description=simulation.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        parents=[seed_options()],
        allow_abbrev=False,
    )
    if hasattr(simulation, "add_options"):
        simulation.add_options(parser)
    options = parser.parse_args(arguments)
    _, own_arguments = seed_options().parse_known_args(arguments)
    options.name_and_options = [name, *own_arguments]
    try:
        return simulation.main(options)
    except NoHistory as missing:
        print_result(f"sim {name} SKIPPED: it {missing}")
        return 0


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":
        # Sets of text and bytes iterate by hashes, which are drawn at each start unless this is set before.
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
    sys.exit(main(sys.argv[1:]))
