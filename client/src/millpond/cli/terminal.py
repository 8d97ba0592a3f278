r"""Keeps others' text from steering a terminal. Pipes and files get every byte.

Records, names and error messages can have control sequences that hide text, move the cursor or fill the
clipboard. A terminal shows them as `\x1b[8m` instead.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TextIO

_STEERING: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Control characters except tabs and line feeds, and those that reverse the direction of text."""


def harmless(text: str) -> str:
    """Return the text with escapes in place of what a terminal would obey."""
    return _STEERING.sub(lambda found: ascii(found[0])[1:-1], text)


class _Guarded:
    """A terminal that shows control characters as text."""

    def __init__(self, stream: TextIO) -> None:
        self.unguarded = stream

    def write(self, text: str) -> int:
        self.unguarded.write(harmless(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unguarded, name)


def unguarded(stream: TextIO) -> TextIO:
    """Return the stream for output that has to steer the terminal, such as a progress bar."""
    return getattr(stream, "unguarded", stream)


@contextmanager
def guarding() -> Iterator[None]:
    """Guard standard output and standard error during the block, where they are terminals."""
    before = sys.stdout, sys.stderr
    guarded: list[Any] = [_Guarded(it) if it is not None and it.isatty() else it for it in before]
    sys.stdout, sys.stderr = guarded
    try:
        yield
    finally:
        sys.stdout, sys.stderr = before


def lift_guard() -> None:
    """Let a user's program that runs in this process colour its own output."""
    sys.stdout, sys.stderr = unguarded(sys.stdout), unguarded(sys.stderr)
