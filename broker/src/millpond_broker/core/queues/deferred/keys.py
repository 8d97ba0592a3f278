"""The keys that deferred records wait for, and a leader's index of them.

A key is 64 bits: two for its kind, and a hash. If two keys of an ordered queue share a hash, one waits for
the other, which breaks no order.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Sequence
from typing import Final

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


def key_of_kind(kind: int, hashed: int) -> int:
    """Return the key for a hash of 64 bits."""
    return kind | (hashed & ~KIND)


class KeyIndex:
    """How many records each key has in each page: 18 bytes for each such pair, however many keys there are.
    The pairs are sorted, in buckets by the first bits of their keys.
    """

    def __init__(self) -> None:
        self._buckets: dict[int, tuple[array[int], array[int], array[int]]] = {}
        """Keys, pages and counts."""
        self._numbers: list[int] = []
        self.distinct: Final[Counter[int]] = Counter()
        """The number of keys, by kind."""
        self.rows: Final[dict[int, Counter[int]]] = {kind: Counter() for kind in KINDS}
        """The number of records, by kind and page."""

    def change(self, key: int, page: int, count: int) -> None:
        """Add to the number of a key's records in a page."""
        rows = self.rows[key & KIND]
        number = key >> _BUCKET_SHIFT
        rows[page] += count
        if not rows[page]:
            del rows[page]
        if number not in self._buckets:
            self._buckets[number] = array("Q"), array("Q"), array("H")
            insort(self._numbers, number)
        keys, pages, counts = self._buckets[number]
        first = at = end = bisect_left(keys, key)
        if first < len(keys) and keys[first] == key:
            end = bisect_right(keys, key, first)
            at = bisect_left(pages, page, first, end)
        if at == end or pages[at] != page:
            keys.insert(at, key)
            pages.insert(at, page)
            counts.insert(at, count)
            self.distinct[key & KIND] += first == end
        elif counts[at] + count:
            counts[at] += count
        else:
            del keys[at], pages[at], counts[at]
            self.distinct[key & KIND] -= end - first == 1
            if not keys:
                del self._buckets[number], self._numbers[bisect_left(self._numbers, number)]

    def clear(self) -> None:
        """Remove all keys."""
        self._buckets = {}
        self._numbers = []
        for each in (self.distinct, *self.rows.values()):
            each.clear()

    def find(self, key: int) -> tuple[Sequence[int], Sequence[int]]:
        """Return the pages that have a key, in order, and how many records of it each has."""
        if (bucket := self._buckets.get(key >> _BUCKET_SHIFT)) is None:
            return (), ()
        keys, pages, counts = bucket
        first = bisect_left(keys, key)
        end = bisect_right(keys, key)
        return pages[first:end], counts[first:end]

    def __contains__(self, key: int) -> bool:
        if (bucket := self._buckets.get(key >> _BUCKET_SHIFT)) is None:
            return False
        return bucket[0][bisect_right(bucket[0], key) - 1] == key

    def first_keys(self, kind: int, count: int) -> list[int]:
        """Return the lowest keys of a kind, up to `count`."""
        found: list[int] = []
        for number in self._numbers[bisect_left(self._numbers, kind >> _BUCKET_SHIFT) :]:
            keys = self._buckets[number][0]
            if len(found) >= count or keys[0] & KIND != kind:
                break
            found += dict.fromkeys(keys)
        return found[:count]

    def after(self, key: int) -> int:
        """Return the next key of the same kind, or else its first one. The kind must have keys."""
        for least in key + 1, key & KIND:
            first = bisect_left(self._numbers, least >> _BUCKET_SHIFT)
            for number in self._numbers[first : first + 2]:
                keys = self._buckets[number][0]
                if keys[-1] >= least and keys[-1] & KIND == key & KIND:
                    return keys[bisect_left(keys, least)]
        raise AssertionError("the kind has keys")
