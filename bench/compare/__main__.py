"""This product beside others, in one run: `make compare`, or `python -m bench.compare [--quick]`.

The systems take turns, each measured by client processes of its own, in several rounds. One thing is varied
at a time. The tables have medians, their spread, and how many times as fast this product is. They are also
written as a picture, `compare.svg`, and as `compare.json`, with versions. Systems that are not installed are
skipped, and named.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import sysconfig
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

from rich.console import Console

from bench.compare.report import table
from bench.compare.settings import ORDINARY_DISK, QUICK, SETTINGS, WORKS, Setting
from bench.compare.systems import MODULES
from bench.compare.turns import Measured, measure

ROUNDS: Final = 3


def machine() -> dict[str, Any]:
    """What the figures depend on."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.partition(": ")[2] for line in lines if line.startswith("model name")), "unknown")
    return {
        "cores": os.cpu_count(),
        "model": model,
        "platform": platform.platform(),
        "python": platform.python_version(),
        "python_is_optimized": "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""),
    }


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--quick", action="store_true", help="only sending and reading 100 bytes, on disk, on 1 and 3 nodes")
    add("--rounds", type=int, default=ROUNDS, help=f"by default {ROUNDS}")
    add("--works", nargs="+", choices=WORKS, default=list(WORKS), help="only these")
    add("--systems", nargs="+", choices=MODULES, default=list(MODULES), help="only these")
    add("--setting", default="", help='only settings whose title has this text, such as "3 nodes"')
    add("--sync-ms", type=float, help="only the settings with slower syncs, which then take so much longer")
    arguments = parser.parse_args()
    console = Console(record=True, width=190)
    skipped: dict[str, str] = {}
    everything: list[Measured] = []
    settings = QUICK if arguments.quick else SETTINGS
    if arguments.sync_ms is not None:
        settings = tuple(replace(each, sync_ms=arguments.sync_ms) for each in ORDINARY_DISK)
    for whole in settings:
        setting = replace(whole, works=tuple(work for work in whole.works if work in arguments.works))
        if setting.works and arguments.setting in str(setting):
            is_plain = setting == Setting(nodes=setting.nodes, works=setting.works)
            names = [name for name in arguments.systems if is_plain or name != "bare gRPC"]
            found = list(measure(setting, names, arguments.rounds, skipped))
            everything += found
            console.print(table(str(setting), found))
            report = {"machine": machine(), "skipped": skipped, "measured": list(map(asdict, everything))}
            Path("compare.json").write_text(json.dumps(report, indent=2) + "\n")
    for name, reason in skipped.items():
        console.print(f"SKIPPED {name}: {reason}")
    console.save_svg("compare.svg", title="millpond beside others")
    if any(reason.startswith("FAILED") for reason in skipped.values()):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
