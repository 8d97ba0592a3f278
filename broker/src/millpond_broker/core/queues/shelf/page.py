"""One page of a shelf: the shelved records among some consecutive offsets, as columns of 20 bytes a row."""

from __future__ import annotations

import json
import struct
import sys
import zlib
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from copy import copy
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

BLOCK_NOTES: Final = 32
"""Notes are compressed in blocks of this many, since each failure may have its own long reason. Stored."""
REASONS_MAX: Final = 50
"""The most distinct reasons of failures that are counted separately."""
REASON_CHARACTERS_MAX: Final = 200
"""The length to which reasons are cut for counting. Longer ones that begin alike count as one."""
OTHER_REASONS: Final = "other"


class Note(NamedTuple):
    """What many shelved records have in common. Fields are only added at the end, with defaults."""

    size_bytes: int = 0
    """Roughly the size of the record; 0: not known."""
    was_leased: bool = False
    failures: int = 0
    deaths: int = 0
    reason: str = ""
    is_fresh: bool = True
    limit: tuple[Any, ...] = ()


class Page:
    """Rows in the order of their `places`, which are offsets minus that of the page."""

    __slots__ = ("_blocks", "_due", "_packed", "_recent", "dues", "keys", "notes", "places", "reasons")

    def __init__(self) -> None:
        self.places = array("H")
        self.dues = array("q")
        """In ms since 1970."""
        self.keys = array("Q")
        self.notes = array("H")
        """Numbers for `note`."""
        self.reasons: Counter[str] = Counter()
        self._blocks: list[bytes] = []
        self._recent: list[Note] = []
        """The notes that do not fill a block yet."""
        self._packed = b""
        self._due = (0, 0, 0)
        """From when, and until when, how many rows are due."""

    def __len__(self) -> int:
        return len(self.places)

    def rows(self, start: int, end: int) -> range:
        """Return the numbers of the rows with places from `start` up to `end`."""
        return range(bisect_left(self.places, start), bisect_left(self.places, end))

    def rows_of(self, key: int) -> Iterator[int]:
        """Yield the numbers of the rows with this key. Bytes are searched ten times faster than an array."""
        keys, wanted, at = self.keys.tobytes(), key.to_bytes(8, sys.byteorder), -1
        while (at := keys.find(wanted, at + 1)) >= 0:
            if at % 8 == 0:
                yield at // 8

    def note(self, number: int) -> Note:
        """Return the note for a number in `notes`."""
        block, at = divmod(number, BLOCK_NOTES)
        return (self._recent if block == len(self._blocks) else _open_block(self._blocks[block]))[at]

    def count_due(self, now_ms: int) -> int:
        """Count the rows that are due."""
        if not self._due[0] <= now_ms < self._due[1]:
            later = [due for due in self.dues if due > now_ms]
            self._due = now_ms, min(later, default=sys.maxsize), len(self) - len(later)
        return self._due[2]

    # --- changes --------------------------------------------------------------------------------------

    def insert(self, start: int, end: int, due_ms: int, key: int, note: Note) -> None:
        """Add equal rows for these places, none of which has a row."""
        if len(self._blocks) * BLOCK_NOTES > 2 * len(self) + BLOCK_NOTES:
            self._drop_unused_notes()
        at, count = bisect_left(self.places, start), end - start
        self.places[at:at] = array("H", range(start, end))
        for column, value in (self.dues, due_ms), (self.keys, key), (self.notes, self._number_of(note)):
            if count == 1:
                column.insert(at, value)
            else:
                column[at:at] = array(column.typecode, (value,)) * count
        if note.failures:
            reason = note.reason[:REASON_CHARACTERS_MAX]
            has_room = reason in self.reasons or len(self.reasons) < REASONS_MAX
            self.reasons[reason if has_room else OTHER_REASONS] += count
        self._packed, self._due = b"", (0, 0, 0)

    def remove(self, rows: range) -> None:
        """Remove rows by their numbers."""
        for note in map(self.note, self.notes[rows.start : rows.stop] if self.reasons else ()):
            if note.failures:
                reason = note.reason[:REASON_CHARACTERS_MAX]
                reason = reason if reason in self.reasons else OTHER_REASONS
                self.reasons[reason] -= 1
                if not self.reasons[reason]:
                    del self.reasons[reason]
        for column in self._columns:
            del column[rows.start : rows.stop]
        self._packed, self._due = b"", (0, 0, 0)

    def _number_of(self, note: Note) -> int:
        if note not in self._recent:
            if len(self._recent) == BLOCK_NOTES:
                self._blocks.append(zlib.compress(json.dumps(self._recent).encode(), 1))
                self._recent = []
            self._recent.append(note)
        return len(self._blocks) * BLOCK_NOTES + self._recent.index(note)

    def _drop_unused_notes(self) -> None:
        used = {number: self.note(number) for number in sorted(set(self.notes))}
        self._blocks, self._recent = [], []
        numbers = {number: self._number_of(note) for number, note in used.items()}
        self.notes = array("H", map(numbers.__getitem__, self.notes))

    # --- copies ---------------------------------------------------------------------------------------

    @property
    def _columns(self) -> tuple[array[int], ...]:
        return self.places, self.dues, self.keys, self.notes

    def copy(self) -> Page:
        """Return an independent copy."""
        made = Page()
        for name in self.__slots__:
            setattr(made, name, copy(getattr(self, name)))
        return made

    def pack(self) -> bytes:
        """Return the stored form: a line of JSON, the columns, and the blocks, all compressed. A column has
        the least significant byte of all its numbers first, and so on, which compresses much better.
        """
        if not self._packed:
            head = len(self), [*map(len, self._blocks)], self._recent, self.reasons
            parts = [json.dumps(head).encode(), b"\n"]
            for column in self._columns:
                data = struct.pack(f"<{len(column)}{column.typecode}", *column)
                parts += [data[at :: column.itemsize] for at in range(column.itemsize)]
            self._packed = zlib.compress(b"".join((*parts, *self._blocks)), 1)
        return self._packed

    @classmethod
    def unpack(cls, packed: bytes) -> Page:
        """The inverse of `pack`. Raises ValueError."""
        try:
            head, _, data = zlib.decompress(packed).partition(b"\n")
        except zlib.error as error:
            raise ValueError(f"a page of waiting messages is damaged: {error}") from None
        count, sizes, recent, reasons = json.loads(head)
        page, at = cls(), 0
        for column in page._columns:
            joined = bytearray(count * column.itemsize)
            for byte in range(column.itemsize):
                joined[byte :: column.itemsize] = data[at : at + count]
                at += count
            column.frombytes(joined)
            if sys.byteorder == "big":
                column.byteswap()
        page._blocks = [data[start:end] for start, end in pairwise(accumulate(sizes, initial=at))]
        page._recent, page.reasons, page._packed = _notes_of(recent), Counter(reasons), packed
        return page


@lru_cache(maxsize=256)
def _open_block(block: bytes) -> list[Note]:
    return _notes_of(json.loads(zlib.decompress(block)))


def _notes_of(decoded: list[list[Any]]) -> list[Note]:
    return [Note._make(tuple(it) if type(it) is list else it for it in fields) for fields in decoded]
