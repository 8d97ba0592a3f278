"""A standby of real brokers, with `millpond mirror` as operators run it: `python -m tests.chaos.standby`.

vanish: the source is lost under load. drain: a planned move under load, and back. refusals: what clients see
of a cluster that takes no writes. gap: the link is cut for longer than a topic's retention.
"""

from __future__ import annotations

import argparse
import sys

from tests.chaos.standby.gap import gap
from tests.chaos.standby.refusals import refusals
from tests.chaos.standby.shop import drain, vanish
from tests.support.results import print_result


def main() -> int:
    runs = {
        "vanish": lambda: vanish(options.brokers, options.seed, options.kills),
        "drain": lambda: drain(options.brokers, options.seed, options.kills),
        "refusals": lambda: refusals(options.brokers),
        "gap": lambda: gap(options.brokers),
    }
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.standby", description=__doc__)
    parser.add_argument("--only", choices=runs, nargs="+", default=list(runs))
    parser.add_argument("--brokers", type=int, default=3, help="of each cluster")
    parser.add_argument("--kills", type=int, default=3, help="of the mirror, before each promotion")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    failed = []
    for name in options.only:
        wrong = runs[name]()
        if wrong:
            failed.append(name)
            print(f"{name}: {len(wrong)} things are wrong", *wrong[:20], sep="\n")
    verdict = f"FAILED in {', '.join(failed)}" if failed else "clean"
    print_result(f"standby {' '.join(options.only)} --seed {options.seed} {verdict}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
