"""This product beside others, in one run: `make compare`, or `python -m bench.compare [--quick]`.

The systems take turns, each measured by client processes of its own, in several rounds. One thing is varied
at a time. The tables have medians, their spread, and how many times as fast this product is. They are also
written as a picture, `compare.svg`, and as `compare.json`, with versions and ratios of medians. Systems
that are not installed are skipped, and named.
"""

from __future__ import annotations

import argparse
import json
import time
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Final

from rich.console import Console

from bench.compare.report import figure, ratios, table
from bench.compare.settings import ORDINARY_DISK, PUBLISHED, QUICK, SETTINGS, WORKS, Setting
from bench.compare.systems import MODULES, VARIANTS
from bench.compare.turns import Measured, Plan, measure
from bench.machine import machine
from bench.other_load import less_disturbed, needs_repeating

DEFAULT: Final = Plan()
ONLY_PLAIN: Final = ("bare gRPC", *VARIANTS)
"""These systems take part only in settings that vary nothing but the number of nodes."""
Rows = dict[tuple[str, str], list[Measured]]
"""By setting and work: the results of the systems that took turns."""


def load(path: Path) -> Rows:
    """Read the results of an earlier run on this machine."""
    report = json.loads(path.read_text())
    if report["machine"] != machine():
        raise SystemExit(f"{path} is from another machine or Python; run without --again")
    rows: Rows = {}
    for each in report["measured"]:
        rows.setdefault((each["setting"], each["work"]), []).append(Measured(**each))
    return rows


def save(path: Path, rows: Rows, skipped: dict[str, str]) -> None:
    """Write the results so far, so that an interrupted run keeps them."""
    found = [each for row in rows.values() for each in row]
    report = {
        "machine": machine(),
        "skipped": skipped,
        "measured": list(map(asdict, found)),
        "ratios": list(ratios(found)),
    }
    path.write_text(json.dumps(report, indent=2) + "\n")


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add_subset = partial(parser.add_mutually_exclusive_group().add_argument, action="store_true")
    add_subset("--quick", help="only sending and reading 100 bytes, on disk, on 1 and 3 nodes")
    add_subset("--published", help="only what docs/about/benchmarks.md shows")
    add("--rounds", type=int, default=DEFAULT.rounds, help="by default %(default)s")
    add("--seconds", type=float, default=DEFAULT.seconds, help="of one round; by default %(default)s")
    add("--warm-seconds", type=float, default=DEFAULT.warm_seconds, help="Kafka's longest warm-up per work")
    add("--attempts", type=int, default=DEFAULT.attempts, help="per work, if other programs disturb it")
    add("--again", action="store_true", help="keep the good rows of --json, and measure only the others")
    add("--json", type=Path, default=Path("compare.json"), help="the picture is written next to it")
    add("--nodes", type=int, nargs="+", help="one cluster of each size for all --works, in the order given")
    add("--works", nargs="+", choices=WORKS, default=list(WORKS), help="only these")
    add("--systems", nargs="+", choices=MODULES, help="by default, those of each setting")
    add("--setting", default="", help='only settings whose title has this text, such as "3 nodes"')
    add("--sync-ms", type=float, help="only the settings with slower syncs, which then take so much longer")
    arguments = parser.parse_args()
    plan = Plan(arguments.rounds, arguments.seconds, arguments.warm_seconds, arguments.attempts)
    if min(plan.rounds, plan.seconds, plan.attempts, *arguments.nodes or ()) <= 0:
        parser.error("--rounds, --seconds, --attempts and --nodes must be positive")
    console = Console(record=True, width=190)
    skipped: dict[str, str] = {}
    kept = load(arguments.json) if arguments.again else {}
    rows = dict(kept)
    settings = QUICK if arguments.quick else PUBLISHED if arguments.published else SETTINGS
    if arguments.nodes:
        chosen = Setting(sync_ms=arguments.sync_ms or 0.0, works=tuple(arguments.works))
        settings = tuple(replace(chosen, nodes=nodes) for nodes in arguments.nodes)
    elif arguments.sync_ms is not None:
        settings = tuple(replace(each, sync_ms=arguments.sync_ms) for each in ORDINARY_DISK)
    for whole in settings:
        works = [work for work in whole.works if needs_repeating(kept.get((str(whole), work), []))]
        setting = replace(whole, works=tuple(work for work in works if work in arguments.works))
        if setting.works and arguments.setting in str(setting):
            is_plain = setting == Setting(nodes=setting.nodes, works=setting.works, systems=setting.systems)
            names = [
                name for name in arguments.systems or setting.systems if is_plain or name not in ONLY_PLAIN
            ]
            found = []
            for each in measure(setting, names, plan, skipped):
                print(
                    f"{time.strftime('%X')} {each.work}, {each.system}: {figure(each.work, each.median)}",
                    flush=True,
                )
                found.append(each)
                key = each.setting, each.work
                rows[key] = less_disturbed(kept.get(key, []), [it for it in found if it.work == each.work])
                save(arguments.json, rows, skipped)
            console.print(table(str(setting), found))
    save(arguments.json, rows, skipped)
    for name, reason in skipped.items():
        console.print(f"SKIPPED {name}: {reason}")
    if not arguments.again:  # the picture would have only the repeated rows
        console.save_svg(str(arguments.json.with_suffix(".svg")), title="millpond beside others")
    if any(reason.startswith("FAILED") for reason in skipped.values()):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
