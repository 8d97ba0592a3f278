"""Reads the intended differences from the manual, so that tests obey the very table that users see.

A test runs against every interface, and compares what it saw with the table:

    assert seen == expected("a worker that keeps the order by key", interface)
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

PAGE = Path(__file__).parents[2] / "docs/reference/differences.md"
INTERFACES = ("asyncio", "sync", "embedded", "SDK", "command line", "HTTP", "MQTT")


class Row(NamedTuple):
    """One line of the table, without backticks. A case may have several, for different interfaces."""

    case: str
    usually: str
    interfaces: str
    there: str
    because: str


_LINES = [line for line in PAGE.read_text().replace("`", "").splitlines() if line.startswith("|")]
ROWS = [Row(*(cell.strip() for cell in line.strip("|").split("|"))) for line in _LINES[2:]]


def expected(case: str, interface: str) -> str:
    """The result that the table gives for this case and interface."""
    assert interface in INTERFACES
    rows = [row for row in ROWS if row.case == case]
    assert rows, f"{PAGE.name} has no row for {case!r}"
    return next((row.there for row in rows if interface in row.interfaces.split(", ")), rows[0].usually)
