"""What an operator does: starts and ends programs, and runs `millpond mirror`."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, TypeVar

from millpond.client import Client
from millpond.mirror import status
from millpond.testing import LocalCluster
from tests.chaos.standby.programs import NOTES_VARIABLE, Note, read_notes
from tests.support.cli import Cli
from tests.support.waiting import WAIT_SECONDS, block_until, until

T = TypeVar("T")

WORKER: Final = (
    "-m",
    "millpond",
    "tasks",
    "run",
    "tests.chaos.standby.programs:app",
    "--log-level",
    "warning",
)
FENCED: Final = 4
"""The exit status of a mirror whose standby was promoted."""


class Program:
    """A process whose output goes to a file."""

    def __init__(self, words: tuple[str, ...], variables: dict[str, str], log: Path) -> None:
        self._log = log
        with log.open("wb") as file:
            self.process = subprocess.Popen(
                [sys.executable, *words], env=os.environ | variables, stdout=file, stderr=file
            )

    @property
    def output(self) -> str:
        return self._log.read_text()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def status(self) -> int | None:
        """Wait for its end. Returns None if it does not end."""
        try:
            return self.process.wait(WAIT_SECONDS)
        except subprocess.TimeoutExpired:
            return None


class Operator:
    def __init__(self, directory: Path) -> None:
        self.programs: list[Program] = []
        self._directory = directory
        self._notes = directory / "notes"
        self._notes.touch()

    def notes(self) -> list[Note]:
        return read_notes(self._notes)

    def start(self, cluster: LocalCluster, *words: str) -> Program:
        """Run Python with these words, as a client of a cluster."""
        variables = {"MILLPOND_BOOTSTRAP": cluster.bootstrap, NOTES_VARIABLE: str(self._notes)}
        self.programs.append(Program(words, variables, self._directory / f"log-{len(self.programs)}"))
        return self.programs[-1]

    def start_mirror(self, source: LocalCluster, standby: LocalCluster, *options: str) -> Program:
        """Returns once it has completed a moment."""
        mirror = self.start(standby, "-m", "millpond", "mirror", "run", "--from", source.bootstrap, *options)

        def follows() -> bool:
            assert mirror.process.poll() is None, mirror.output
            return " follows " in mirror.output

        block_until(follows)
        return mirror


@contextmanager
def operating() -> Iterator[Operator]:
    """All programs end with the block. After an error, their last words are printed."""
    with tempfile.TemporaryDirectory() as directory:
        operator = Operator(Path(directory))
        try:
            yield operator
        except Exception:  # whatever has failed, the output of the programs may explain it
            for program in operator.programs:
                print(*program.process.args[1:], program.output[-1500:], file=sys.stderr)
            raise
        finally:
            for program in operator.programs:
                program.kill()


def mirror_command(cluster: LocalCluster, *words: str) -> dict[str, Any]:
    """Return what `millpond mirror` prints. It has to succeed."""
    return json.loads(Cli(cluster.bootstrap).run("mirror", *words, "-o", "json").stdout)


def await_new_moment(standby: LocalCluster) -> None:
    """Wait until a standby has all that its source has acknowledged by now."""
    now = time.time()

    async def has_moment(client: Client) -> bool:
        moment = (await status(client)).moment
        return moment is not None and moment.timestamp() > now

    ask(standby, lambda client: until(lambda: has_moment(client), "a new moment"))


def ask(cluster: LocalCluster, work: Callable[[Client], Awaitable[T]]) -> T:
    """Run `work` with a client of its own."""

    async def run() -> T:
        async with cluster.client() as client:
            return await work(client)

    return asyncio.run(run())
