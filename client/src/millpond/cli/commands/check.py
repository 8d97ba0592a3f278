"""`millpond check`: judge a history of what clients did and were told."""

from __future__ import annotations

import re
from typing import BinaryIO, Final

import click

from millpond.cli.app import Command
from millpond.cli.history.checker import check
from millpond.cli.history.operations import from_lines
from millpond.cli.inputs import read_text
from millpond.cli.output import print_table

FAILED = 1
FILE_MIB_MAX: Final = 64
"""The default limit of a history's size. It holds about half a million operations."""
_LINE: Final = re.compile(r"^.*$", re.MULTILINE)


@click.command("check", cls=Command)
@click.argument("history", type=click.File("rb"))
@click.option(
    "--mib-max",
    type=click.IntRange(1, 1 << 14),
    default=FILE_MIB_MAX,
    show_default=True,
    help="Maximum history size. The whole history is loaded into memory.",
)
def command(history: BinaryIO, mib_max: int) -> int:
    """Check a HISTORY of sends and reads for lost, duplicate or reordered records and broken transactions.

    Each line of the file is a JSON object describing a client operation or response. See
    docs/reference/cli.md for the format. The exit status is 1 if the check fails.

    Examples:
      millpond check history.jsonl
      ssh tester cat history.jsonl | millpond check -
    """
    text = read_text(history, mib_max << 20, advice="; --mib-max allows more")
    operations = from_lines(line[0] for line in _LINE.finditer(text))
    if not operations:
        raise click.UsageError("the history is empty, so nothing was checked")
    found = check(operations)
    if not found:
        print(f"{len(operations)} operations, and nothing is wrong")
        return 0
    print_table("ANOMALY PARTITION DETAIL".split(), found)
    return FAILED
