"""The deferred records of one queue in one partition, by offset (rule Q17).

The records are kept in pages, each for PAGE_OFFSETS consecutive offsets. Callers name a page by its first
offset, and never see the page itself. No page is empty.

`progress` adds and removes records. The placements search them for what to wake, and `administration` and
`demand` count and list them.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from bisect import bisect_left, insort
from collections.abc import Collection, Iterator, Mapping
from itertools import compress, islice
from typing import Final, NamedTuple

from millpond.wire.ranges import OFFSET_MAX, Range
from millpond_broker.core.queues.deferred.keys import KIND, KeyIndex
from millpond_broker.core.queues.deferred.page import DueRecords, Note, Page

PAGE_OFFSETS: Final = 4096
"""How many offsets a page covers. Stored pages depend on it."""
PIECE_BYTES: Final = 128 << 10
"""A packed page is cut into pieces of this size, each of which fits in a record of the coordinator's log."""


class Row(NamedTuple):
    """One deferred record."""

    offset: int
    due_ms: int
    key: int
    """What the record waits for; see `keys`."""
    note: Note


class Piece(NamedTuple):
    """A packed page, or a part of one, in base64."""

    first_offset: int
    is_first: bool
    is_last: bool
    text: str


class DeferredMessages:
    """The deferred records of one `Progress`. Copies share their pages until they change them."""

    def __init__(self) -> None:
        self.count = 0
        """The number of records."""
        self._pages: dict[int, Page] = {}
        """The pages, by their first offsets."""
        self._firsts: list[int] = []
        """Those offsets, in order."""
        self._unshared: set[int] = set()
        """The pages that no copy has, and that may be changed in place."""
        self._index: KeyIndex | None = None
        """Built at its first use, since only a leader needs it."""
        self._pieces = b""
        """What `put` has got of a page so far."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DeferredMessages) and [*self.rows()] == [*other.rows()]

    __hash__ = None  # type: ignore[assignment] # it changes

    def __contains__(self, offset: int) -> bool:
        place = offset % PAGE_OFFSETS
        page = self._pages.get(offset - place)
        return page is not None and bool(page.rows(place, place + 1))

    # --- by offset ------------------------------------------------------------------------------------

    @property
    def first(self) -> int:
        """The least offset, or OFFSET_MAX."""
        if not self.count:
            return OFFSET_MAX
        first_page = self._firsts[0]
        return first_page + self._pages[first_page].first_place

    def _parts(self, start: int, end: int) -> Iterator[tuple[int, Page, range]]:
        """Yield each page that has records in a range: its first offset, the page, and the numbers of those
        rows.
        """
        firsts = self._firsts
        for first in firsts[bisect_left(firsts, start - start % PAGE_OFFSETS) : bisect_left(firsts, end)]:
            page = self._pages[first]
            if start <= first and first + PAGE_OFFSETS <= end:
                rows = range(len(page))  # the whole page, which can stay packed
            else:
                rows = page.rows(start - first, end - first)
            if rows:
                yield first, page, rows

    def count_in(self, start: int, end: int) -> int:
        """Count the records in a range."""
        return sum(len(rows) for _, _, rows in self._parts(start, end))

    def span(self, start: int, end: int) -> Range:
        """Return the shortest range that has all the records from `start` up to `end`. It may be empty."""
        parts = [*self._parts(start, end)]
        if not parts:
            return Range(start, start)
        low_first, low_page, low_rows = parts[0]
        high_first, high_page, high_rows = parts[-1]
        return Range(
            low_first + low_page.places[low_rows[0]], high_first + high_page.places[high_rows[-1]] + 1
        )

    def missing(self, start: int, end: int) -> Iterator[Range]:
        """Yield the offsets of a range that are not here, in order."""
        for first, page, rows in self._parts(start, end):
            for place in page.places[rows.start : rows.stop]:
                if start < first + place:
                    yield Range(start, first + place)
                start = first + place + 1
        if start < end:
            yield Range(start, end)

    def rows(self, start: int = 0, end: int = OFFSET_MAX) -> Iterator[Row]:
        """Yield the records in a range, in order. No record may change meanwhile."""
        for first, page, rows in self._parts(start, end):
            for at in rows:
                yield Row(first + page.places[at], page.dues[at], page.keys[at], page.note(page.notes[at]))

    # --- by due time ----------------------------------------------------------------------------------

    def count_not_due(self, now_ms: int, end: int) -> int:
        """Count the records before offset `end` that are not due."""
        count = 0
        for _, page, rows in self._parts(0, end):
            if len(rows) == len(page):
                count += len(page) - page.count_due(now_ms)
            else:
                count += sum(due_ms > now_ms for due_ms in page.dues[: rows.stop])
        return count

    def count_due_of_kind(self, kind: int, now_ms: int, end: int = OFFSET_MAX) -> int:
        """Count the records before offset `end` that are due, and whose keys are of this kind."""
        count = 0
        for first, page, rows in self._parts(0, end):
            of_kind = self.index.count_in_page(kind, first)
            if of_kind == len(rows) == len(page):
                count += page.count_due(now_ms)
            elif of_kind:
                keys_and_dues = zip(page.keys[: rows.stop], page.dues[: rows.stop], strict=True)
                count += sum(key & KIND == kind and due_ms <= now_ms for key, due_ms in keys_and_dues)
        return count

    # --- by page --------------------------------------------------------------------------------------

    @staticmethod
    def page_of(offset: int) -> int:
        """Return the first offset of the page that covers an offset."""
        return offset - offset % PAGE_OFFSETS

    @property
    def page_starts(self) -> Collection[int]:
        """The first offset of each page, in no order."""
        return self._pages.keys()

    def pages_before(self, end: int) -> list[int]:
        """Return the pages that have records before an offset, in order."""
        return [first for first, _, _ in self._parts(0, end)]

    def first_due_by_page(self) -> dict[int, int]:
        """Return the earliest due time in each page."""
        return {first: page.first_due_ms for first, page in self._pages.items()}

    def reasons_by_page(self) -> Iterator[Mapping[str, int]]:
        """Yield for each page how many of its records have failed, by reason."""
        return (page.reasons for page in self._pages.values())

    def count_due_in_page(self, first: int, now_ms: int) -> int:
        """Count the records of one page that are due."""
        return self._pages[first].count_due(now_ms)

    def not_due_in_page(self, first: int, now_ms: int) -> list[int]:
        """Return the records of one page that are not due, if the page is still there."""
        page = self._pages.get(first)
        if page is None or page.count_due(now_ms) == len(page):
            return []
        return [first + place for place in compress(page.places, map(now_ms.__lt__, page.dues))]

    def find_due(
        self, first: int, *, since_ms: int, until_ms: int, kinds: Collection[int], count_max: int
    ) -> DueRecords:
        """Search one page for the records that are due by `until_ms`.

        The result has the keys of all of those that are due from `since_ms` on, and the offsets of up to
        `count_max` whose keys are of these `kinds`.
        """
        return self._pages[first].find_due(first, since_ms, until_ms, kinds, count_max)

    def check_page(self, first: int) -> int:
        """Check a page that comes from outside the cluster, and return the offset after its last record.
        Raises ValueError, TypeError and LookupError.
        """
        page = self._pages[first]
        page.check()
        return first + page.places[-1] + 1

    # --- by key ---------------------------------------------------------------------------------------

    def count_of(self, key: int) -> int:
        """Count the records of a key."""
        return self.index.count_of(key, before_page=OFFSET_MAX)

    def count_keys(self, kind: int) -> int:
        """Count the distinct keys of a kind."""
        return self.index.count_keys(kind)

    def first_keys(self, kind: int, count: int) -> list[int]:
        """Return the lowest keys of a kind, up to `count`."""
        return self.index.first_keys(kind, count)

    def first_rows_of_kinds(self, kinds: Collection[int], count_max: int) -> list[Row]:
        """Return the first records whose keys are of these kinds. They all come from one page."""
        first = self.index.first_page_with(kinds)
        if first is None or count_max <= 0:
            return []
        count = min(count_max, sum(self.index.count_in_page(kind, first) for kind in kinds))
        return list(islice((row for row in self.rows(first) if row.key & KIND in kinds), count))

    def offsets_of(self, key: int) -> list[int]:
        """Return the records of a key, in order."""
        pages = ((first, self._pages[first]) for first in self.index.pages_of(key))
        return [first + page.places[at] for first, page in pages for at in page.rows_of(key)]

    def rows_of(self, key: int) -> Iterator[Row]:
        """Yield the records of a key, in order. No record may change meanwhile."""
        for first in self.index.pages_of(key):
            page = self._pages[first]
            for at in page.rows_of(key):
                yield Row(first + page.places[at], page.dues[at], key, page.note(page.notes[at]))

    @property
    def index(self) -> KeyIndex:
        """The index by key, which is kept up to date from its first use on. Callers must not change it."""
        if self._index is None:
            for _ in self.build_index():
                pass
        assert self._index is not None, "it was built"
        return self._index

    def build_index(self) -> Iterator[None]:
        """Build `index`, and yield every few milliseconds so that the caller can let other tasks run. No
        record may change meanwhile.
        """
        index = KeyIndex()
        pairs = 0
        for first, page in self._pages.items():
            for key, count in page.count_keys(range(len(page))).items():
                index.change(key, first, count)
                pairs += 1
                if pairs % PAGE_OFFSETS == 0:
                    yield
        self._index = index

    # --- changes --------------------------------------------------------------------------------------

    def add(self, start: int, end: int, due_ms: int, key: int, note: Note) -> None:
        """Add the records from `start` up to `end`, which differ only in their offsets. None may be here."""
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
        may_be_all = end - start >= self.count
        if index is not None and may_be_all and self.count_in(start, end) == self.count:
            index.clear()  # much faster for a purge than removing each key
            index = None
        for first, page, rows in self._parts(start, end):
            self.count -= len(rows)
            if index is not None:
                for key, count in page.count_keys(rows).items():
                    index.change(key, first, -count)
            if len(rows) < len(page):
                self._to_change(first).remove(rows)
            else:
                del self._pages[first]
                del self._firsts[bisect_left(self._firsts, first)]
                self._unshared.discard(first)

    def set_clock_back(self, wrong_ms: int, right_ms: int) -> None:
        """Let each wait keep the time that it had left by the wrong clock (rule S5)."""
        for first in self._firsts:
            if max(self._pages[first].dues) > right_ms:
                self._to_change(first).advance_dues(right_ms, wrong_ms - right_ms)

    def _to_change(self, first: int) -> Page:
        """Return a page that may be changed in place. It is created or copied if necessary."""
        if first not in self._unshared:
            self._unshared.add(first)
            if first in self._pages:
                self._pages[first] = self._pages[first].copy()
            else:
                insort(self._firsts, first)
                self._pages[first] = Page()
        return self._pages[first]

    # --- copies ---------------------------------------------------------------------------------------

    def copy(self) -> DeferredMessages:
        """Return an independent copy."""
        duplicate = DeferredMessages()
        duplicate.count = self.count
        duplicate._pages = self._pages.copy()
        duplicate._firsts = self._firsts.copy()
        duplicate._pieces = self._pieces
        self._unshared.clear()
        return duplicate

    def pieces(self) -> Iterator[Piece]:
        """Yield the stored form. No record may change meanwhile."""
        for first in self._firsts:
            packed = self._pages[first].pack()
            for at in range(0, len(packed), PIECE_BYTES):
                text = b64encode(packed[at : at + PIECE_BYTES]).decode()
                yield Piece(first, at == 0, at + PIECE_BYTES >= len(packed), text)

    def pending_pieces(self) -> Iterator[Piece]:
        """Yield what `put` has of an incomplete page. Only a last piece needs the page's offset."""
        for at in range(0, len(self._pieces), PIECE_BYTES):
            text = b64encode(self._pieces[at : at + PIECE_BYTES]).decode()
            yield Piece(0, at == 0, is_last=False, text=text)

    def put(self, piece: Piece) -> None:
        """Take the next piece of a page that is not here. The last piece adds the page. Raises ValueError."""
        before = b"" if piece.is_first else self._pieces
        self._pieces = before + b64decode(piece.text)
        if piece.is_last:
            page = self._pages[piece.first_offset] = Page(self._pieces)
            insort(self._firsts, piece.first_offset)
            self.count += len(page)
            self._pieces = b""
            self._index = None
