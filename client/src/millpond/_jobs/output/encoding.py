"""The lines of an output, and the cursors that name a place between two of them.

An item is the JSON array `[part, value]`, and a note is an object. `writing` makes lines, `reading` turns
them into what users get, and `client/go/job_output.go` reads the same.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, TypeAlias

from msgspec import Raw, Struct, json

from millpond._jobs.call import encode
from millpond.wire.errors import InvalidRequest

CURSOR_TEXT: Final = "%d-%08x"
"""How users get a cursor."""
_CURSOR: Final = re.compile(r"([0-9]{1,12})-([0-9a-f]{8})")


class Note(Struct, frozen=True, omit_defaults=True):
    """A line that is no item. It has one of `part`, `call` and `withdrawn`. Readers need only the last."""

    part: int = 0
    """The part that begins here. Parts count from 1."""
    run: int = 0
    """With `part`: the job's run, as in `JobHistory.run_number`."""
    step: str = ""
    """With `part`: the step whose function emits its items. Empty outside steps."""
    after: str | None = None
    """With `part` or `call`: the step that the body's own branch has called before, or the empty text at the
    body's start. None if the items or the call are of another branch.
    """
    call: str = ""
    """The step that the body calls here. Once it is stored, earlier parts outside steps are finished."""
    withdrawn: tuple[int, ...] = ()
    """The parts that this restart mark withdraws."""


Line: TypeAlias = tuple[int, Raw] | Note

decode_line: Final[Callable[[Raw], Line]] = json.Decoder(Line).decode
"""Raises ValueError."""


def item_line(part: int, value: bytes) -> Raw:
    return Raw(b"[%d,%b]" % (part, value))


def note_line(note: Note) -> Raw:
    return Raw(encode(note))


class Cursor(NamedTuple):
    """A place in an output. The checksum tells that output from one that was restored, or of another job."""

    position: int
    """How many lines lie before it."""
    checksum: int
    """The CRC-32 of the output's name and of those lines."""

    def __str__(self) -> str:
        return CURSOR_TEXT % self

    def after(self, lines: Iterable[Raw]) -> Cursor:
        """Return the cursor behind these lines, which begin here."""
        position, checksum = self
        for line in lines:
            position += 1
            checksum = zlib.crc32(line, checksum)
        return Cursor(position, checksum)


def first_cursor(name: str) -> Cursor:
    """Return the beginning of the output with this name."""
    return Cursor(0, zlib.crc32(name.encode()))


def parse_cursor(text: object) -> Cursor:
    """Return the cursor that a caller has got as text. Raises InvalidRequest."""
    match = _CURSOR.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        raise InvalidRequest(reason=f"{text!r:.60} is not the cursor of an item of a job's output")
    return Cursor(int(match[1]), int(match[2], 16))
