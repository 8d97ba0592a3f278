"""Prints aligned tables for people, and JSON lines or YAML documents for programs.

Tables have no colours or frames, so they are the same in a pipe. Diagnostics go to stderr.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from millpond.cli.terminal import harmless
from millpond.cli.yaml_text import yaml_document

FORMATS: Final = ("table", "json", "yaml")
"""The values of `-o`."""
FORMATS_HELP: Final = "Output format: table, JSON (one object per line) or YAML (one document per object)."


def object_text(value: Mapping[str, object], form: str) -> str:
    """Format an object as a JSON line or YAML document, in ASCII: some readers split lines at U+2028."""
    return yaml_document(value) if form == "yaml" else f"{json.dumps(value)}\n"


def print_table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table whose columns are as wide as their widest cell. Numbers are right-aligned."""
    texts = [[_cell_text(cell) for cell in row] for row in rows]
    right = [
        bool(rows) and all(row[column] is None or type(row[column]) in (int, float) for row in rows)
        for column in range(len(columns))
    ]
    widths = [max(map(len, column)) for column in zip(columns, *texts, strict=True)]
    for line in [list(columns), *texts]:
        cells = (
            cell.rjust(width) if to_right else cell.ljust(width)
            for cell, width, to_right in zip(line, widths, right, strict=True)
        )
        print("  ".join(cells).rstrip())


def _cell_text(cell: object) -> str:
    if cell is None:
        return "-"
    if isinstance(cell, bool):
        return "yes" if cell else "no"
    if isinstance(cell, list | tuple):
        return ",".join(map(str, cell)) or "-"
    return printable(str(cell)) or "-"


def printable(text: str) -> str:
    """Escape characters that would break a line or control the terminal. Some names, such as a group's, are
    chosen by other people.
    """
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def say(message: str) -> None:
    """Print one line on standard error."""
    print(harmless(message), file=sys.stderr)


def counted(number: int, noun: str) -> str:
    """Return a count with its noun: `1 record`, `2,000 records`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
