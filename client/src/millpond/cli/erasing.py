"""Shows the progress and the result of `topic erase` and `tasks erase`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from millpond.cli.output import counted, printable, say
from millpond.cli.session import CommonOptions, common_with

if TYPE_CHECKING:
    from millpond.admin._erasures import Erasure

ERASE_SECONDS: Final = 3600.0
LINE_SECONDS: Final = 2.0
"""The least time between two lines of progress."""

erase_options: Final = common_with(f"How many seconds to wait for all brokers.  [default: {ERASE_SECONDS:g}]")


class ErasureProgress:
    """Prints what remains on standard error. An erase that ends quickly prints nothing."""

    def __init__(self) -> None:
        self._shown_at = time.monotonic()
        self._shown: tuple[str, ...] = ()

    def __call__(self, erasure: Erasure) -> None:
        if erasure.remaining != self._shown and time.monotonic() >= self._shown_at + LINE_SECONDS:
            self._shown_at, self._shown = time.monotonic(), erasure.remaining
            for line in erasure.remaining:
                say(f"waiting for {line}")


def say_unmatched(what: str, names: Sequence[str]) -> None:
    """Name all that an erase was asked for and has not found."""
    if names:
        say(f"nothing was found for these {what}, which must match exactly or may be erased already:")
        for name in names:
            say(f"  {name!r}")


def print_erasure(common: CommonOptions, erasure: Erasure, *, dry_run: bool) -> None:
    """Print the result of an erase."""
    counts = f"{counted(erasure.records, 'record')} and {counted(erasure.scheduled, 'scheduled message')}"
    shown = erasure.as_dict()
    if common.as_objects:
        common.print_object(shown)
    else:
        rewritten = f"brokers rewrote {erasure.rewritten_bytes / (1 << 20):,.1f} MiB"
        print(f"would erase {counts}" if dry_run else f"erased {counts}; {rewritten}")
        for key, count in shown["by_key"].items():
            if count and len(erasure.by_key) > 1:
                print(f"  {printable(key)}: {count:,}")
        for line in (*erasure.kept, *["dry run: nothing was changed"] * dry_run):
            print(line)
    say_unmatched("keys", shown["unmatched"])
