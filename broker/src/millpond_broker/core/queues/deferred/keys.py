"""The keys that deferred records wait for, and a leader's index of them.

A key is 64 bits: two for its kind, and a hash. If two keys of an ordered queue share a hash, the records of
one wait for those of the other, which breaks no order.

`store` keeps the index up to date, and hands it to the placements, which only read it.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

KIND: Final = 3 << 62
"""The bits of a key that give its kind. The kinds are stored."""
TIME: Final = 0
"""The kind, and the whole key, of records that wait only for their time."""
ORDER: Final = 1 << 62
"""Records that wait for earlier ones of their key, or that later ones have to wait for (rule Q18)."""
TURN: Final = 2 << 62
"""Records that wait for their key's turn (rule Q19)."""
SLOT: Final = 3 << 62
"""Records that wait for a slot (rule Q16)."""
KINDS: Final = (TIME, ORDER, TURN, SLOT)
_BUCKET_SHIFT: Final = 52
"""A key's first 12 bits choose its bucket in the index. So all keys of a bucket have the same kind."""
ABSENT_MAX: Final = 4096
"""How many keys the index remembers to have no records. That covers the keys that flow at one time."""


def key_of_kind(kind: int, hashed: int) -> int:
    """Return the key for a hash of 64 bits."""
    return kind | (hashed & ~KIND)


class _Bucket(NamedTuple):
    """Three columns of the same length, sorted by key and then by page."""

    keys: array[int]
    pages: array[int]
    counts: array[int]


class KeyIndex:
    """How many records each key has in each page. A page is named by its first offset.

    Each pair of a key and a page takes 18 bytes, however many keys there are. The pairs are kept in sorted
    arrays, which are divided into buckets so that an insertion moves few of them.
    """

    def __init__(self) -> None:
        self._buckets: dict[int, _Bucket] = {}
        """The buckets by their numbers. None is empty."""
        self._numbers: list[int] = []
        """The numbers of the buckets, in order."""
        self._key_counts: Final[Counter[int]] = Counter()
        """The number of distinct keys, by kind."""
        self._record_counts: Final[dict[int, Counter[int]]] = {kind: Counter() for kind in KINDS}
        """The number of records, by kind and then by page. No entry is 0."""
        self._absent: Final[set[int]] = set()
        """Some keys without records. Each message of a healthy key asks for its key, and a search of a large
        index would slow it down.
        """

    def change(self, key: int, page: int, count: int) -> None:
        """Add `count`, which may be negative, to the number of a key's records in a page."""
        self._absent.discard(key)
        kind = key & KIND
        records_by_page = self._record_counts[kind]
        records_by_page[page] += count
        if not records_by_page[page]:
            del records_by_page[page]
        number = key >> _BUCKET_SHIFT
        if number not in self._buckets:
            self._buckets[number] = _Bucket(array("Q"), array("Q"), array("H"))
            insort(self._numbers, number)
        keys, pages, counts = self._buckets[number]
        # The key's pairs lie from `first` up to `end`, and the pair with this page belongs at `at`.
        first = at = end = bisect_left(keys, key)
        if first < len(keys) and keys[first] == key:
            end = bisect_right(keys, key, first)
            at = bisect_left(pages, page, first, end)
        if at == end or pages[at] != page:  # a new pair
            keys.insert(at, key)
            pages.insert(at, page)
            counts.insert(at, count)
            if first == end:
                self._key_counts[kind] += 1
        elif counts[at] + count:
            counts[at] += count
        else:  # the key has no more records in this page
            del keys[at], pages[at], counts[at]
            if end - first == 1:
                self._key_counts[kind] -= 1
            if not keys:
                del self._buckets[number]
                del self._numbers[bisect_left(self._numbers, number)]

    def clear(self) -> None:
        """Remove all keys."""
        self._buckets = {}
        self._numbers = []
        self._key_counts.clear()
        for records_by_page in self._record_counts.values():
            records_by_page.clear()

    # --- one key --------------------------------------------------------------------------------------

    def __contains__(self, key: int) -> bool:
        if not self._buckets or key in self._absent:
            return False
        bucket = self._buckets.get(key >> _BUCKET_SHIFT)
        if bucket is not None and bucket.keys[bisect_right(bucket.keys, key) - 1] == key:
            return True
        if len(self._absent) >= ABSENT_MAX:
            self._absent.clear()
        self._absent.add(key)
        return False

    def pages_of(self, key: int) -> Sequence[int]:
        """Return the pages that have records of a key, in order."""
        bucket = self._buckets.get(key >> _BUCKET_SHIFT)
        if bucket is None:
            return ()
        return bucket.pages[bisect_left(bucket.keys, key) : bisect_right(bucket.keys, key)]

    def count_of(self, key: int, before_page: int) -> int:
        """Count the records of a key in the pages before `before_page`."""
        bucket = self._buckets.get(key >> _BUCKET_SHIFT)
        if bucket is None:
            return 0
        first = bisect_left(bucket.keys, key)
        end = bisect_left(bucket.pages, before_page, first, bisect_right(bucket.keys, key))
        return sum(bucket.counts[first:end])

    # --- one kind of keys -----------------------------------------------------------------------------

    def count_keys(self, kind: int) -> int:
        """Count the distinct keys of a kind."""
        return self._key_counts[kind]

    def count_records(self, kind: int) -> int:
        """Count the records whose keys are of a kind."""
        return self._record_counts[kind].total()

    def count_in_page(self, kind: int, page: int) -> int:
        """Count the records of one page whose keys are of a kind."""
        return self._record_counts[kind][page]

    def first_page_with(self, kinds: Iterable[int]) -> int | None:
        """Return the first page that has a key of one of these kinds."""
        return min((page for kind in kinds for page in self._record_counts[kind]), default=None)

    def first_keys(self, kind: int, count: int) -> list[int]:
        """Return the lowest keys of a kind, up to `count`."""
        lowest: list[int] = []
        first = bisect_left(self._numbers, kind >> _BUCKET_SHIFT)
        for number in self._numbers[first:]:
            keys = self._buckets[number].keys
            if len(lowest) >= count or keys[0] & KIND != kind:
                break
            lowest += dict.fromkeys(keys)  # a key stands there once for each of its pages
        return lowest[:count]

    def after(self, key: int) -> int:
        """Return the next key of the same kind; after the last one, the first. The kind must have keys."""
        kind = key & KIND
        for least in key + 1, kind:
            first = bisect_left(self._numbers, least >> _BUCKET_SHIFT)
            # The first of these buckets may have only keys below `least`.
            for number in self._numbers[first : first + 2]:
                keys = self._buckets[number].keys
                if keys[-1] >= least and keys[-1] & KIND == kind:
                    return keys[bisect_left(keys, least)]
        raise AssertionError("the kind has keys")
