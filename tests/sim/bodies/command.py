"""Generated bodies of jobs. `--seed` shows the body."""

from __future__ import annotations

import argparse
import os
import pprint
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.sim.bodies.generate import body_of
from tests.sim.bodies.judge import report_of
from tests.sim.runner import conclude, run_seeds
from tests.support.history import LEGACY, SOURCES, extract_source


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--wild", action="store_true", help="any timing, with crashes and deploys at any moment"
    )
    parser.add_argument(
        "--hidden", action="store_true", help="hide the private names of asyncio from the SDK"
    )
    parser.add_argument("--sends", action="store_true", help="bodies enqueue jobs, some with a random ID")
    parser.add_argument("--free-threads", action="store_true", help="threads switch anywhere, so runs differ")
    parser.add_argument("--commit", help="test the SDK of this release, with the calls that it has")


def main(options: argparse.Namespace) -> int:
    is_release = options.commit is not None
    kinds = {
        "is_calm": not options.wild,
        "has_new_calls": options.commit != LEGACY,
        "has_sends": options.sends,
    }
    if options.seed is not None:
        pprint.pp(body_of(options.seed, **kinds), width=150)
    with tempfile.TemporaryDirectory() as directory:
        if is_release:
            extract_source(options.commit, Path(directory))
            sys.path.insert(0, os.fspath(Path(directory, SOURCES[0])))  # for the new processes
        reports = run_seeds(
            partial(report_of, hides_private=options.hidden, has_free_threads=options.free_threads, **kinds),
            options,
            spawns=is_release,
        )
    return conclude(reports, options)
