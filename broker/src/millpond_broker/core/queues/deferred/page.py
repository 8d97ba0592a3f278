"""One page of deferred records: those among some consecutive offsets, as columns of 20 bytes a row.

A row has a record's place in the page, its due time, its key, and the number of a `Note` with everything
else. Rows share their notes. What `pack` returns is stored by coordinators and in backups, and has to stay
readable.
"""

from __future__ import annotations

import json
import sys
import zlib
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import copy
from functools import lru_cache
from itertools import accumulate, compress, pairwise
from typing import Any, Final, NamedTuple

from millpond_broker.core.queues.deferred.keys import KIND, SLOT

BLOCK_NOTES: Final = 32
"""Notes are compressed in blocks of this many, since each failure may have its own long reason. Stored pages
depend on this number.
"""
REASONS_MAX: Final = 50
"""The most distinct reasons of failures that are counted separately."""
REASON_CHARACTERS_MAX: Final = 200
"""The length to which reasons are cut for counting. Longer ones that begin alike count as one."""
OTHER_REASONS: Final = "other"
"""The reason under which failures are counted beyond REASONS_MAX."""
SUMMED_KEYS_MAX: Final = 64
"""The most keys that a page's `Summary` lists. A page with more has to be unpacked for the index."""


class Note(NamedTuple):
    """What is known of a deferred record besides its due time and key. Many records have the same note.

    From `failures` on, the fields are those of the record's `Redelivery`. Notes are stored, so fields are
    only added at the end, with defaults.
    """

    size_bytes: int = 0
    """Roughly the size of the record; 0: not known."""
    was_leased: bool = False
    """Whether the record had a `Redelivery` when it was deferred."""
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
    keys: Sequence[tuple[int, int]]
    """Each key with its number of rows; empty if there are more than SUMMED_KEYS_MAX."""


class DueRecords(NamedTuple):
    """The result of searching a page for records that are due."""

    keys: Collection[int]
    """The distinct keys, of any kind, of the records that have become due since the last search."""
    offsets: Sequence[int]
    """The due records of the kinds that were asked for, the most overdue first."""
    next_due_ms: int | None
    """The due time of the first record that has to be left to a later search; None if there is none."""


class _DueCount(NamedTuple):
    """How many rows are due at any time from `from_ms` until before `until_ms`."""

    from_ms: int
    until_ms: int
    rows: int


_NOT_COUNTED: Final = _DueCount(0, 0, 0)


class Page:
    """Rows in the order of their offsets, as four arrays of the same length.

    - `places`: the offsets, minus the first offset of the page.
    - `dues`: the due times, in ms since 1970.
    - `keys`: what the records wait for; see the module `keys`.
    - `notes`: numbers for `note`.

    A page that was loaded stays packed until more than its `Summary` is needed. The first use of a column
    unpacks it, through `__getattr__`.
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
        """The stored form; empty after a change."""
        self._summary: Summary | None = None
        """Known while the page is as it was loaded."""
        self._due = _NOT_COUNTED
        """The last result of `count_due`."""
        self.reasons: Counter[str] = Counter()
        """How many rows have failed, by reason."""
        if packed:
            summary, reasons = json.loads(packed[: packed.index(b"\n")])
            self._summary = Summary(*summary)
            self.reasons = Counter(reasons)
            self._due = _DueCount(0, self._summary.first_due_ms, 0)
            return
        self.places, self.dues, self.keys, self.notes = _new_columns()
        self._blocks: list[bytes] = []
        """The compressed notes, with BLOCK_NOTES in each block."""
        self._recent: list[Note] = []
        """The notes that do not fill a block yet."""

    def __len__(self) -> int:
        return len(self.places) if self._summary is None else self._summary.rows

    def __getattr__(self, name: str) -> Any:
        """Unpack the page. Python calls this for the attributes that a packed page has not set yet."""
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
        summed_keys = () if self._summary is None else self._summary.keys
        if summed_keys and len(rows) == len(self):
            return dict(summed_keys)
        keys = self.keys[rows.start : rows.stop]
        if keys[1:] == keys[:-1]:  # all are the same, which is found out without a loop in Python
            return {keys[0]: len(keys)}
        return Counter(keys)

    def rows(self, start: int, end: int) -> range:
        """Return the numbers of the rows with places from `start` up to `end`."""
        return range(bisect_left(self.places, start), bisect_left(self.places, end))

    def rows_of(self, key: int) -> Iterator[int]:
        """Yield the numbers of the rows with this key. Bytes are searched ten times faster than an array."""
        keys = self.keys.tobytes()
        wanted = key.to_bytes(8, sys.byteorder)
        at = -1
        while (at := keys.find(wanted, at + 1)) >= 0:
            if at % 8 == 0:  # otherwise the bytes are parts of two keys
                yield at // 8

    def note(self, number: int) -> Note:
        """Return the note for a number in `notes`."""
        block, at = divmod(number, BLOCK_NOTES)
        if block == len(self._blocks):
            return self._recent[at]
        return _open_block(self._blocks[block])[at]

    def count_due(self, now_ms: int) -> int:
        """Count the rows that are due."""
        if not self._due.from_ms <= now_ms < self._due.until_ms:
            later = [due for due in self.dues if due > now_ms]
            self._due = _DueCount(now_ms, min(later, default=sys.maxsize), len(self) - len(later))
        return self._due.rows

    def find_due(
        self, first_offset: int, since_ms: int, until_ms: int, kinds: Collection[int], count_max: int
    ) -> DueRecords:
        """Search this page, which begins at `first_offset`; see `DeferredMessages.find_due`."""
        dues = self.dues
        keys = self.keys
        # `map` and `filter` compare the whole column without a loop in Python.
        due_rows = list(compress(range(len(self)), map(until_ms.__ge__, dues)))
        due_keys = {keys[at]: None for at in due_rows if dues[at] >= since_ms}
        of_kinds = sorted((at for at in due_rows if keys[at] & KIND in kinds), key=dues.__getitem__)
        next_due_ms: int | None
        if len(of_kinds) > count_max:
            next_due_ms = dues[of_kinds[count_max]]
        else:
            next_due_ms = min(filter(until_ms.__lt__, dues), default=None)
        offsets = [first_offset + self.places[at] for at in of_kinds[:count_max]]
        return DueRecords(due_keys, offsets, next_due_ms)

    # --- changes --------------------------------------------------------------------------------------

    def insert(self, start: int, end: int, due_ms: int, key: int, note: Note) -> None:
        """Add equal rows for these places, none of which has a row."""
        if len(self._blocks) * BLOCK_NOTES > 2 * len(self) + BLOCK_NOTES:  # over half of the notes are unused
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
            if reason not in self.reasons and len(self.reasons) >= REASONS_MAX:
                reason = OTHER_REASONS
            self.reasons[reason] += count
        self._forget_derived_values()

    def remove(self, rows: range) -> None:
        """Remove rows by their numbers."""
        if self.reasons:
            for note in map(self.note, self.notes[rows.start : rows.stop]):
                if note.failures:
                    self._discount_failure(note.reason[:REASON_CHARACTERS_MAX])
        for column in self._columns:
            del column[rows.start : rows.stop]
        self._forget_derived_values()

    def _discount_failure(self, reason: str) -> None:
        if reason not in self.reasons:
            reason = OTHER_REASONS
        self.reasons[reason] -= 1
        if not self.reasons[reason]:
            del self.reasons[reason]

    def advance_dues(self, from_ms: int, by_ms: int) -> None:
        """Let the rows that are due after `from_ms` be due `by_ms` sooner."""
        dues = self.dues[:]
        for at, due_ms in enumerate(dues):
            if due_ms > from_ms:
                dues[at] = max(1, due_ms - by_ms)
        self.dues = dues
        self._forget_derived_values()

    def _forget_derived_values(self) -> None:
        self._packed = b""
        self._due = _NOT_COUNTED
        self._summary = None

    def _number_of(self, note: Note) -> int:
        """Return a number for a note, adding the note unless it is a recent one. Blocks are not searched."""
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
        duplicate = Page()
        for name in self.__slots__:
            setattr(duplicate, name, copy(getattr(self, name)))
        return duplicate

    def pack(self) -> bytes:
        """Return the stored form.

        It is a line of JSON with the `Summary` and the reasons, and then, compressed:

        1. a line of JSON with the sizes of the blocks of notes, and the recent notes,
        2. each column: the least significant bytes of all its numbers, then all second bytes, and so on,
        which compresses much better,
        3. the blocks of notes.
        """
        if not self._packed:
            keys = [*self.count_keys(range(len(self))).items()]
            if len(keys) > SUMMED_KEYS_MAX:
                keys = []
            summary = Summary(len(self), self.first_place, self.first_due_ms, keys)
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
        sizes, recent = json.loads(head)
        count = len(self)
        columns = _new_columns()
        if count * sum(column.itemsize for column in columns) + sum(sizes) != len(data):
            raise ValueError("a page of waiting messages has the wrong length")
        at = 0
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
        if not self._has_possible_rows(notes):
            raise ValueError("a page of waiting messages has impossible rows")
        self._forget_derived_values()

    def _has_possible_rows(self, notes: Mapping[int, Note]) -> bool:
        """`notes`: the notes that the rows use, by their numbers."""
        if [*self.places] != sorted(set(self.places)):
            return False
        if not all(map(_has_right_types, notes.values())):
            return False
        rows = zip(self.notes, self.keys, strict=True)
        if not all(notes[number].limit for number, key in rows if key >= SLOT):
            return False  # a record waits for a slot, but has no limit
        return all(type(count) is int for count in self.reasons.values())


def _has_right_types(note: Note) -> bool:
    if [*map(type, note)] != [*map(type, Note())]:
        return False
    # A limit is missing, or is a key and a number of slots, perhaps with a rate.
    return (*map(type, note.limit),) in ((), (int, int), (int, int, float))


def _new_columns() -> tuple[array[int], ...]:
    """Return empty `places`, `dues`, `keys` and `notes`."""
    return array("H"), array("q"), array("Q"), array("H")


def _little_endian(column: array[int]) -> array[int]:
    """Convert a column between this machine's byte order and the stored one, in place."""
    if sys.byteorder == "big":
        column.byteswap()
    return column


@lru_cache(maxsize=256)
def _open_block(block: bytes) -> list[Note]:
    return _notes_of(json.loads(zlib.decompress(block)))


def _notes_of(decoded: list[list[Any]]) -> list[Note]:
    """The inverse of `_fields_of`, after a trip through JSON, which has turned the tuple `limit`
    into a list.
    """
    notes = []
    for stored in decoded:
        fields = (*stored, 0)[: len(Note._fields)]  # the 0 is a `first_ms` that was left out
        notes.append(Note._make(tuple(field) if type(field) is list else field for field in fields))
    return notes


def _fields_of(notes: list[Note]) -> list[tuple[Any, ...]]:
    """Return notes as they are stored: the last field, `first_ms`, is left out if it is 0."""
    return [note if note.first_ms else note[:-1] for note in notes]
