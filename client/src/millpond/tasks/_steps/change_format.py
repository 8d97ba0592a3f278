"""The stored form of `Entry.changes`, which `changes` writes and `replaying` reads."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from itertools import count
from typing import Final, TypeAlias

from msgspec import Raw, Struct, json

from millpond._jobs.call import NULL
from millpond._jobs.history import Entry
from millpond.tasks._steps.contents import ATOMS

Path: TypeAlias = tuple[int | str, ...]
"""The position or name of an argument, and then the `label_of` each key that leads to a part of it."""

ABSENT: Final = object()


class Part(Struct, frozen=True, omit_defaults=True):
    """A new part of an object. It has a value, or else one of the other fields."""

    value: Raw = NULL
    shape: Raw = NULL
    path: Path = ()
    """It is an object that the step was given."""
    items: tuple[Part, ...] = ()
    """It is a container with the type and the keys of `value`, and these items."""
    literal: int = 0
    """It is the string in the code that has this `mark_of`."""
    number: int = 0
    """Parts with the same number are one object."""
    lost: str = ""
    """Why it is not stored."""


class Change(Struct, frozen=True, omit_defaults=True):
    """How one object has changed."""

    path: Path
    argument: str
    """The class of the argument at which the path begins."""
    parts: list[Part] = []
    keys: list[Part] = []
    """The key of each part, and then the keys that were removed."""
    marks: list[int] = []
    """The `mark_of` what each key had before."""
    kept: tuple[int, int, int] | None = None
    """For a sequence: its earlier length, and how many items stay before and after the `parts`."""
    lost: str = ""
    """Why nothing is stored about the object and its parts, if so."""
    moment: int = 0
    """Orders the changes of calls that overlap. Each may include what the others have changed until then."""
    is_result: bool = False
    """Whether this only says that the function has returned the object."""


decode_changes: Final = json.Decoder(list[Change]).decode


def label_of(key: object) -> int | str:
    return key if type(key) is int or (type(key) is str and key.isprintable()) else repr(key)


def mark_of(part: object) -> int:
    """Return a number by which a replay knows a part. It is too short to give a secret away."""
    if part is ABSENT:
        return 0
    text = str(part) if issubclass(type(part), ATOMS) else type(part).__name__
    return 1 + zlib.crc32(text.encode(errors="replace")) % 0xFFFF


def moments_after(entries: Iterable[Entry]) -> Iterator[int]:
    """Return the numbers for new changes that follow those of these entries."""
    stored = (change for it in entries if it.changes != NULL for change in decode_changes(it.changes))
    return count(1 + max((change.moment for change in stored), default=0))
