"""The evidence: one file to which all processes of a run append what they do and see.

Each event is one write to a file that is open for appending. So the order of the lines is an order in time,
and a line survives the SIGKILL of its writer.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, Final

VARIABLE: Final = "EVIDENCE"
Event = dict[str, Any]


def note(what: str, **facts: Any) -> None:
    """Append an event to the file that the environment names."""
    line = json.dumps({"what": what, "group": os.getpgrp(), **facts})
    with Path(os.environ[VARIABLE]).open("ab", buffering=0) as file:
        # A kill can cut a write where it crosses a page. The first line break keeps the next event whole.
        file.write(f"\n{line}\n".encode())


class Reader:
    """Follows the file."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._path = path
        self._events: list[Event] = []
        self._position = 0

    def events(self) -> list[Event]:
        """All so far. Each has its place in the order as `at`."""
        with self._path.open("rb") as file:
            file.seek(self._position)
            whole, end, _ = file.read().rpartition(b"\n")
        self._position += len(whole) + len(end)
        for line in whole.splitlines():
            if line.endswith(b"}"):  # no event has a brace elsewhere
                self._events.append(json.loads(line) | {"at": len(self._events)})
        return self._events
