"""Generated bodies of jobs: `python -m tests.sim.bodies --seeds 1000`, or `make sim-bodies`."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import pprint
import sys
import tempfile
from collections import Counter
from functools import partial
from pathlib import Path

from tests.sim.bodies.generate import body_of
from tests.sim.bodies.judge import report_of
from tests.support.history import SOURCES, extract_source
from tests.support.results import print_result


def main() -> int:
    """0: all clean."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.bodies", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--replay", type=int, metavar="SEED", help="this seed alone, with its body")
    parser.add_argument(
        "--wild", action="store_true", help="any timing, with crashes and deploys at any moment"
    )
    parser.add_argument("--commit", help="test the SDK of this release, with the calls that it has")
    parser.add_argument("--processes", type=int, help="as many as there are cores if not given")
    options = parser.parse_args()
    kinds = {"is_calm": not options.wild, "has_new_calls": options.commit is None}
    seeds = range(options.first, options.first + options.seeds)
    if options.replay is not None:
        pprint.pp(body_of(options.replay, **kinds), width=150)
        seeds = range(options.replay, options.replay + 1)

    counts, promises = Counter(), Counter()
    with tempfile.TemporaryDirectory() as directory:
        if options.commit is not None:
            extract_source(options.commit, Path(directory))
            sys.path.insert(0, os.fspath(Path(directory, SOURCES[0])))  # for the new processes
        with multiprocessing.get_context("spawn").Pool(options.processes) as pool:
            for seed, broken, its_counts in pool.imap(partial(report_of, **kinds), seeds, 10):
                counts.update(its_counts)
                promises.update(broken[:1])
                if broken:
                    print(f"seed {seed}:", *broken, flush=True)
    print(", ".join(f"{what} {count}" for what, count in sorted(counts.items())))
    for promise, count in promises.most_common():
        print(f"broken by {count}: {promise}")
    verdict = f"FAILED ({promises.total()})" if promises else "clean"
    print_result(f"sim-bodies SEEDS={len(seeds)} ({seeds[0]}-{seeds[-1]}) {verdict}")
    return int(bool(promises))


if __name__ == "__main__":
    sys.exit(main())
