"""The deferred records of one queue in one partition, by offset (rule Q17)."""

from __future__ import annotations

from base64 import b64decode, b64encode
from bisect import bisect_left, insort
from collections.abc import Iterator
from typing import Final, NamedTuple

from millpond.wire.ranges import OFFSET_MAX, Range
from millpond_broker.core.queues.deferred.keys import KeyIndex
from millpond_broker.core.queues.deferred.page import Note, Page

PAGE_OFFSETS: Final = 4096
"""How many offsets a page covers. Stored pages depend on it."""
PIECE_BYTES: Final = 128 << 10
"""A packed page is cut into pieces of this size, each of which fits in a record of the coordinator's log."""


class Row(NamedTuple):
    """One deferred record."""

    offset: int
    due_ms: int
    key: int
    note: Note


class Piece(NamedTuple):
    """A packed page, or a part of one, in base64."""

    first_offset: int
    is_first: bool
    is_last: bool
    text: str


class DeferredMessages:
    """Pages by their first offsets. Copies share the pages until they change them."""

    def __init__(self) -> None:
        self.count = 0
        self.pages: dict[int, Page] = {}
        self._firsts: list[int] = []
        self._own: set[int] = set()
        """The pages that no copy has."""
        self._index: KeyIndex | None = None
        self._pieces = b""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DeferredMessages) and [*self.rows()] == [*other.rows()]

    __hash__ = None  # type: ignore[assignment] # it changes

    def __contains__(self, offset: int) -> bool:
        place = offset % PAGE_OFFSETS
        page = self.pages.get(offset - place)
        return page is not None and bool(page.rows(place, place + 1))

    @staticmethod
    def page_of(offset: int) -> int:
        """Return the first offset of the page that covers an offset."""
        return offset - offset % PAGE_OFFSETS

    @property
    def first(self) -> int:
        """The least offset, or OFFSET_MAX."""
        return self._firsts[0] + self.pages[self._firsts[0]].first_place if self.count else OFFSET_MAX

    def parts(self, start: int, end: int) -> Iterator[tuple[int, Page, range]]:
        """Yield the pages that have records in a range, with their first offsets and the numbers of those
        rows.
        """
        firsts = self._firsts
        for first in firsts[bisect_left(firsts, start - start % PAGE_OFFSETS) : bisect_left(firsts, end)]:
            page = self.pages[first]
            is_whole = start <= first and first + PAGE_OFFSETS <= end
            if rows := range(len(page)) if is_whole else page.rows(start - first, end - first):
                yield first, page, rows

    def count_in(self, start: int, end: int) -> int:
        """Count the records in a range."""
        return sum(len(rows) for _, _, rows in self.parts(start, end))

    def span(self, start: int, end: int) -> Range:
        """Return the shortest range that has all records of this one. It may be empty."""
        if not (parts := [*self.parts(start, end)]):
            return Range(start, start)
        (low, low_page, low_rows), (high, high_page, high_rows) = parts[0], parts[-1]
        return Range(low + low_page.places[low_rows[0]], high + high_page.places[high_rows[-1]] + 1)

    def missing(self, start: int, end: int) -> Iterator[Range]:
        """Yield the offsets of a range that are not here, in order."""
        for first, page, rows in self.parts(start, end):
            for place in page.places[rows.start : rows.stop]:
                if start < first + place:
                    yield Range(start, first + place)
                start = first + place + 1
        if start < end:
            yield Range(start, end)

    def rows(self, start: int = 0, end: int = OFFSET_MAX) -> Iterator[Row]:
        """Yield the records in a range, in order. No record may change meanwhile."""
        for first, page, rows in self.parts(start, end):
            for at in rows:
                yield Row(first + page.places[at], page.dues[at], page.keys[at], page.note(page.notes[at]))

    def rows_of(self, key: int) -> Iterator[Row]:
        """Yield the records of a key, in order. No record may change meanwhile."""
        for first in self.index.find(key)[0]:
            page = self.pages[first]
            for at in page.rows_of(key):
                yield Row(first + page.places[at], page.dues[at], key, page.note(page.notes[at]))

    @property
    def index(self) -> KeyIndex:
        """The index by key, which is kept up to date from its first use on."""
        if self._index is None:
            for _ in self.build_index():
                pass
        assert self._index is not None, "it was built"
        return self._index

    def build_index(self) -> Iterator[None]:
        """Build `index`, and yield every few milliseconds. No record may change meanwhile."""
        index = KeyIndex()
        pairs = 0
        for first, page in self.pages.items():
            for key, count in page.count_keys(range(len(page))).items():
                index.change(key, first, count)
                if not (pairs := pairs + 1) % PAGE_OFFSETS:
                    yield
        self._index = index

    # --- changes --------------------------------------------------------------------------------------

    def add(self, start: int, end: int, due_ms: int, key: int, note: Note) -> None:
        """Add equal records, none of which is here."""
        due_ms = max(0, min(due_ms, OFFSET_MAX // 2))
        for first in range(start - start % PAGE_OFFSETS, end, PAGE_OFFSETS):
            low = max(start - first, 0)
            high = min(end - first, PAGE_OFFSETS)
            self._to_change(first).insert(low, high, due_ms, key, note)
            if self._index is not None:
                self._index.change(key, first, high - low)
        self.count += end - start

    def discard(self, start: int, end: int) -> None:
        """Remove the records in a range."""
        index = self._index
        if index is not None and end - start >= self.count and self.count_in(start, end) == self.count:
            index.clear()  # a purge does not look at each key
            index = None
        for first, page, rows in self.parts(start, end):
            self.count -= len(rows)
            if index is not None:
                for key, count in page.count_keys(rows).items():
                    index.change(key, first, -count)
            if len(rows) < len(page):
                self._to_change(first).remove(rows)
            else:
                del self.pages[first], self._firsts[bisect_left(self._firsts, first)]
                self._own.discard(first)

    def set_clock_back(self, wrong_ms: int, right_ms: int) -> None:
        """Let each wait keep the time that it had left by the wrong clock (rule S5)."""
        for first in self._firsts:
            if max(self.pages[first].dues) > right_ms:
                self._to_change(first).advance_dues(right_ms, wrong_ms - right_ms)

    def _to_change(self, first: int) -> Page:
        if first not in self._own:
            self._own.add(first)
            if first not in self.pages:
                insort(self._firsts, first)
            self.pages[first] = self.pages[first].copy() if first in self.pages else Page()
        return self.pages[first]

    # --- copies ---------------------------------------------------------------------------------------

    def copy(self) -> DeferredMessages:
        """Return an independent copy."""
        made = DeferredMessages()
        made.count, made.pages, made._firsts = self.count, self.pages.copy(), self._firsts.copy()
        self._own.clear()
        return made

    def pieces(self) -> Iterator[Piece]:
        """Yield the stored form. No record may change meanwhile."""
        for first in self._firsts:
            packed = self.pages[first].pack()
            for at in range(0, len(packed), PIECE_BYTES):
                text = b64encode(packed[at : at + PIECE_BYTES]).decode()
                yield Piece(first, at == 0, at + PIECE_BYTES >= len(packed), text)

    def put(self, piece: Piece) -> None:
        """Add a page that is not here, once all its pieces have come in order. Raises ValueError."""
        self._pieces = (b"" if piece.is_first else self._pieces) + b64decode(piece.text)
        if piece.is_last:
            page = self.pages[piece.first_offset] = Page(self._pieces)
            insort(self._firsts, piece.first_offset)
            self.count += len(page)
            self._pieces = b""
            self._index = None
