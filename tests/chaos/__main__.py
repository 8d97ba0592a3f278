"""Inject faults into three brokers under load, and check that no acknowledged record is lost.

This is `make chaos`. See docs/operate/chaos.md.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
import random
import re
import secrets
import shutil
import sys
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import docker
from docker.errors import DockerException

from deploy.version import version_of
from millpond.errors import MillpondError
from tests.chaos import clusters, jobs
from tests.chaos.containers import STOP_SECONDS, ChaosError
from tests.chaos.judge import judge, merged, pauses, write_history
from tests.chaos.nemesis import NAMES, NAMES_WHEN_RUNNING
from tests.chaos.outcome import Outcome
from tests.chaos.report import Report
from tests.chaos.run import Run

RESULTS: Final = Path("build")
PORT: Final = 17070


def main() -> int:
    """Return 0 if the test passed, 1 if it failed, 2 if it could not run, and 130 if it was interrupted."""
    options = parse(sys.argv[1:])
    directory = RESULTS / f"chaos-{options.seed}-{datetime.now(UTC):%Y%m%dT%H%M%S}"
    directory.mkdir(parents=True)
    log = logging.FileHandler(directory / "observer.log", delay=True)
    logging.basicConfig(handlers=[log], format="%(asctime)s %(levelname)s %(message)s")
    settings = f"MINUTES={options.minutes:g} SEED={options.seed} NEMESIS={options.nemesis}"
    print(f"Chaos test of millpond {version_of()}: {settings}", flush=True)
    try:
        outcome = _judge(_run(options, directory), options, directory)
    except (KeyboardInterrupt, asyncio.CancelledError):
        print(f"Interrupted, so there is no verdict. Logs: {directory}")
        return 130
    except (ChaosError, DockerException, MillpondError, OSError) as error:
        print(f"make chaos: {error}", file=sys.stderr)
        if any(directory.iterdir()):
            print(f"Logs: {directory}", file=sys.stderr)
        else:
            directory.rmdir()
        return 2
    if outcome.problems or options.save:
        print(f"Logs: {directory}")
    else:
        shutil.rmtree(directory)
    print("", *outcome.lines(), sep="\n")
    return 1 if outcome.problems else 0


def _run(options: argparse.Namespace, directory: Path) -> Run:
    try:
        engine = docker.from_env(timeout=STOP_SECONDS + 20)
    except DockerException as error:
        raise ChaosError(f"cannot connect to Docker. Is it running? {error}") from error
    if options.running:
        topic = f"chaos-{secrets.token_hex(6)}"  # it will be deleted, so it must not be one of the user's
        cluster = clusters.running(engine, options.project, topic, directory)
    else:
        topic = "chaos"
        cluster = clusters.temporary(engine, options, directory)
    with cluster as containers:
        run = Run(options, containers, topic, directory)
        try:
            # This also waits for Docker calls in threads, so no fault takes effect after the cleanup.
            asyncio.run(run.work())
        finally:
            containers.save_logs(directory)
    return run


def _judge(run: Run, options: argparse.Namespace, directory: Path) -> Outcome:
    """Check the clients' histories, and write the details to files."""
    history = list(merged(directory.glob("*.jsonl")))
    strikes = run.nemesis.strikes
    outcome = Outcome(
        records=judge(history),
        jobs=jobs.judged(directory),
        kinds=options.faults,
        strikes=strikes,
        client_faults=run.nemesis.client_faults,
        outages=pauses(history, strikes, in_full=True),
        failures=run.failures,
        is_read_back=run.is_read_back,
    )
    if outcome.problems:
        write_history(history, directory / "history.jsonl")
        _write(directory / "problems.log", outcome.problems)
    if not options.running:
        run.timeline.write(directory / "metadata.log")
        _write(directory / "outages.log", Report(strikes, pauses(history, strikes), run.timeline).lines())
    return outcome


def _write(path: Path, lines: Iterable[str]) -> None:
    path.write_text("".join(f"{line}\n" for line in lines))


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Return the options, with the names of the selected faults in `faults`. Exits if they are invalid."""
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=float, default=5.0, help="how long to inject faults")
    add("--seed", type=int, default=random.randrange(1_000_000), help="selects the sequence of faults")
    add("--nemesis", default="all", help=f"all, or a comma-separated list of: {', '.join(NAMES)}")
    add("--running", action="store_true", help="kill, pause and restart the brokers of an existing cluster")
    add("--project", help="the Compose project (default: millpond-chaos, or millpond with --running)")
    add("--port", type=int, help=f"the first port of the temporary cluster (default: {PORT})")
    # The history says acks=all in either case, so that the checker reports what acks=leader loses.
    add("--acks", choices=("all", "leader"), default="all", help="with leader, a failover can lose records")
    add("--plant-loss", action="store_true", help="delete records from all disks, so that the test fails")
    add("--save", action="store_true", help="keep the logs even if the test passes")
    add("--keep", action="store_true", help="do not remove the temporary cluster")
    options = parser.parse_args(arguments)
    if options.running and (options.plant_loss or options.keep or options.port is not None):
        parser.error("--plant-loss, --keep and --port are for a temporary cluster, not for --running")
    if not 0 <= options.minutes < math.inf:
        parser.error("--minutes must be a finite number, 0 or more")
    if options.port is None:
        options.port = PORT
    if options.project is None:
        options.project = "millpond" if options.running else "millpond-chaos"
    # Compose 1.29 would turn another name into a valid one, which may be that of an existing project.
    if not re.fullmatch("[a-z0-9][a-z0-9_-]*", options.project):
        parser.error("--project takes lowercase letters and digits, and - or _ after the first")
    allowed = NAMES_WHEN_RUNNING if options.running else NAMES
    options.faults = allowed if options.nemesis == "all" else options.nemesis.split(",")
    if unknown := [name for name in options.faults if name not in allowed]:
        parser.error(f"--nemesis: {unknown[0]!r} is not one of {', '.join(allowed)}")
    return options


if __name__ == "__main__":
    sys.exit(main())
