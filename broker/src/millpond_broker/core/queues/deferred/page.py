"""One page of deferred records: those among some consecutive offsets, as columns of 20 bytes a row."""

from __future__ import annotations

import json
import sys
import zlib
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

from millpond_broker.core.queues.deferred.keys import SLOT

BLOCK_NOTES: Final = 32
"""Notes are compressed in blocks of this many, since each failure may have its own long reason. Stored."""
REASONS_MAX: Final = 50
"""The most distinct reasons of failures that are counted separately."""
REASON_CHARACTERS_MAX: Final = 200
"""The length to which reasons are cut for counting. Longer ones that begin alike count as one."""
OTHER_REASONS: Final = "other"
SUMMED_KEYS_MAX: Final = 64


class Note(NamedTuple):
    """What many deferred records have in common. Fields are only added at the end, with defaults."""

    size_bytes: int = 0
    """Roughly the size of the record; 0: not known."""
    was_leased: bool = False
    failures: int = 0
    deaths: int = 0
    reason: str = ""
    is_fresh: bool = True
    limit: tuple[Any, ...] = ()
    first_ms: int = 0


class Summary(NamedTuple):
    """What a leader needs of each page before it leases."""

    rows: int
    first_place: int
    first_due_ms: int
    keys: Sequence[Sequence[int]]
    """Each key with its number of rows; empty if there are more than SUMMED_KEYS_MAX."""


class Page:
    """Rows in the order of their `places`, which are offsets minus that of the page. A page that was
    loaded stays packed until more than its `Summary` is needed.
    """

    __slots__ = (
        "_blocks",
        "_due",
        "_packed",
        "_recent",
        "_summary",
        "dues",
        "keys",
        "notes",
        "places",
        "reasons",
    )

    def __init__(self, packed: bytes = b"") -> None:
        """Make an empty page, or load the result of `pack`. Raises ValueError."""
        self._packed = packed
        self._summary: Summary | None = None
        """Known while the page is as it was loaded."""
        self._due = (0, 0, 0)
        """From when, and until when, how many rows are due."""
        self.reasons: Counter[str] = Counter()
        if packed:
            summary, reasons = json.loads(packed[: packed.index(b"\n")])
            self._summary = Summary(*summary)
            self.reasons = Counter(reasons)
            self._due = 0, self._summary.first_due_ms, 0
            return
        # `dues` are in ms since 1970, and `notes` are numbers for `note`.
        self.places, self.dues, self.keys, self.notes = _new_columns()
        self._blocks: list[bytes] = []
        self._recent: list[Note] = []
        """The notes that do not fill a block yet."""

    def __len__(self) -> int:
        return len(self.places) if self._summary is None else self._summary.rows

    def __getattr__(self, name: str) -> Any:
        """Called for the columns of a page that is still packed."""
        if name not in self.__slots__:
            raise AttributeError(name)
        self.open()
        return getattr(self, name)

    @property
    def first_place(self) -> int:
        return self.places[0] if self._summary is None else self._summary.first_place

    @property
    def first_due_ms(self) -> int:
        return min(self.dues) if self._summary is None else self._summary.first_due_ms

    def count_keys(self, rows: range) -> Mapping[int, int]:
        """Count some rows by their keys."""
        if self._summary is not None and self._summary.keys and len(rows) == len(self):
            return {each[0]: each[1] for each in self._summary.keys}
        keys = self.keys[rows.start : rows.stop]
        return {keys[0]: len(keys)} if keys[1:] == keys[:-1] else Counter(keys)

    def rows(self, start: int, end: int) -> range:
        """Return the numbers of the rows with places from `start` up to `end`."""
        return range(bisect_left(self.places, start), bisect_left(self.places, end))

    def rows_of(self, key: int) -> Iterator[int]:
        """Yield the numbers of the rows with this key. Bytes are searched ten times faster than an array."""
        keys = self.keys.tobytes()
        wanted = key.to_bytes(8, sys.byteorder)
        at = -1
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
        at = bisect_left(self.places, start)
        count = end - start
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
        self._packed = b""
        self._due = (0, 0, 0)
        self._summary = None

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
        self._packed = b""
        self._due = (0, 0, 0)
        self._summary = None

    def advance_dues(self, from_ms: int, by_ms: int) -> None:
        """Let the rows that are due after `from_ms` be due so much sooner."""
        dues = self.dues
        self.dues = array(dues.typecode, [max(1, due - by_ms) if due > from_ms else due for due in dues])
        self._packed = b""
        self._due = (0, 0, 0)
        self._summary = None

    def _number_of(self, note: Note) -> int:
        if note not in self._recent:
            if len(self._recent) == BLOCK_NOTES:
                self._blocks.append(zlib.compress(json.dumps(_fields_of(self._recent)).encode(), 1))
                self._recent = []
            self._recent.append(note)
        return len(self._blocks) * BLOCK_NOTES + self._recent.index(note)

    def _drop_unused_notes(self) -> None:
        used = {number: self.note(number) for number in sorted(set(self.notes))}
        self._blocks = []
        self._recent = []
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
        """Return the stored form: a line of JSON with the summary and the reasons, and then, compressed, one
        about the notes, the columns, and the blocks. A column has the least significant byte of all its
        numbers first, and so on, which compresses much better.
        """
        if not self._packed:
            keys = [*self.count_keys(range(len(self))).items()]
            summary = (
                len(self),
                self.first_place,
                self.first_due_ms,
                keys if len(keys) <= SUMMED_KEYS_MAX else (),
            )
            parts = [json.dumps(([*map(len, self._blocks)], _fields_of(self._recent))).encode(), b"\n"]
            for column in self._columns:
                data = _little_endian(column[:]).tobytes()
                parts += [data[at :: column.itemsize] for at in range(column.itemsize)]
            body = zlib.compress(b"".join((*parts, *self._blocks)), 1)
            self._packed = b"%s\n%s" % (json.dumps((summary, self.reasons)).encode(), body)
        return self._packed

    def open(self) -> None:
        """Unpack the columns of a page that was loaded. Raises ValueError."""
        try:
            head, _, data = zlib.decompress(self._packed.partition(b"\n")[2]).partition(b"\n")
        except zlib.error as error:
            raise ValueError(f"a page of waiting messages is damaged: {error}") from None
        (sizes, recent), count, at, columns = json.loads(head), len(self), 0, _new_columns()
        if count * sum(column.itemsize for column in columns) + sum(sizes) != len(data):
            raise ValueError("a page of waiting messages has the wrong length")
        for column in columns:
            joined = bytearray(count * column.itemsize)
            for byte in range(column.itemsize):
                joined[byte :: column.itemsize] = data[at : at + count]
                at += count
            column.frombytes(joined)
        self.places, self.dues, self.keys, self.notes = map(_little_endian, columns)
        self._blocks = [data[start:end] for start, end in pairwise(accumulate(sizes, initial=at))]
        self._recent = _notes_of(recent)

    def check(self) -> None:
        """Check a loaded page that comes from outside the cluster, and stop trusting its summary. Raises
        ValueError, TypeError and LookupError.
        """
        try:
            notes = {number: self.note(number) for number in sorted(set(self.notes))}
        except zlib.error as error:
            raise ValueError(f"a page of waiting messages is damaged: {error}") from None
        kinds = [*map(type, Note())]
        limits = ((), (int, int), (int, int, float))
        if not (
            [*self.places] == sorted(set(self.places))
            and all([*map(type, it)] == kinds and (*map(type, it.limit),) in limits for it in notes.values())
            and all(notes[at].limit for at, key in zip(self.notes, self.keys, strict=True) if key >= SLOT)
            and all(type(count) is int for count in self.reasons.values())
        ):
            raise ValueError("a page of waiting messages has impossible rows")
        self._packed = b""
        self._due = (0, 0, 0)
        self._summary = None


def _new_columns() -> tuple[array[int], ...]:
    return array("H"), array("q"), array("Q"), array("H")


def _little_endian(column: array[int]) -> array[int]:
    if sys.byteorder == "big":
        column.byteswap()
    return column


@lru_cache(maxsize=256)
def _open_block(block: bytes) -> list[Note]:
    return _notes_of(json.loads(zlib.decompress(block)))


def _notes_of(decoded: list[list[Any]]) -> list[Note]:
    return [
        Note._make(tuple(it) if type(it) is list else it for it in (*fields, 0)[: len(Note._fields)])
        for fields in decoded
    ]


def _fields_of(notes: list[Note]) -> list[tuple[Any, ...]]:
    """Return notes as they are stored: without a `first_ms` of 0."""
    return [note if note.first_ms else note[:-1] for note in notes]
