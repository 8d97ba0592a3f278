"""`millpond up` in a process of its own."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from millpond._local.ports import free_ports, is_taken
from tests.support.cli import COMMAND, DEADLINE_SECONDS


class Up:
    """A running `millpond up -o json`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.ready: dict[str, Any] = {}

    def comes_up(self) -> None:
        """Until it is ready."""
        self.event("starting")
        self.ready = self.event("ready")

    def any_event(self) -> dict[str, Any]:
        """The next event."""
        assert self.process.stdout is not None
        found: dict[str, Any] = json.loads(self.process.stdout.readline())
        return found

    def event(self, name: str) -> dict[str, Any]:
        """The next event, which is to be of that name."""
        found = self.any_event()
        assert found["event"] == name, found
        return found

    def pid(self, broker: int) -> int:
        """Of a broker, counted from 1, as it was at first."""
        return int(self.ready["brokers"][broker - 1]["pid"])

    def end(self, number: signal.Signals = signal.SIGINT, status: int = 0) -> list[str]:
        """End it by a signal; the names of the events until then."""
        self.process.send_signal(number)
        assert self.process.stdout is not None
        names = [json.loads(line)["event"] for line in self.process.stdout]
        assert self.process.wait(DEADLINE_SECONDS) == status
        return names


@contextmanager
def up(where: Path, *words: str, waits: bool = False) -> Iterator[Up]:
    """One that is ready, unless it `waits` for something first; its logs are in `where`/err. Killed with the
    block, unless it has ended.
    """
    with (where / "err").open("ab") as err:
        process = subprocess.Popen(
            [*COMMAND, "up", "-o", "json", *([] if "--gateway" in words else ["--no-gateway"]), *words],
            stdout=subprocess.PIPE,
            stderr=err,
            text=True,
            cwd=where,
            env=os.environ | {"TMPDIR": str(where)},
        )
    with process:
        one = Up(process)
        try:
            if not waits:
                one.comes_up()
            yield one
        finally:
            process.kill()


def row_of_ports() -> int:
    """The first of those that three brokers have, all free: ten apart, three of each."""
    while True:
        first = free_ports(1)[0]
        row = [first + 10 * broker + offset for broker in range(3) for offset in range(3)]
        if not any(is_taken(f"127.0.0.1:{port}") for port in row):
            return first
