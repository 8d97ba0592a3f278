"""Maps each key to its latest record: an open-addressing hash table in two arrays, 12 bytes a bucket.

Ten million keys take 160 to 200 MB, however long they are. Keys themselves are not kept. Two keys are
confused only if all 64 bits of their hashes are the same and their buckets, which depend on a second hash,
are next to each other. Among ten million keys that happens once in 10^12 times.

The first hash is Python's own, whose secret differs in each process: nobody can choose keys that collide, or
crowd into one part of the table. So a map is valid only in the process that filled it.

`storage.cleaning` fills a map for each pass, and `compaction` asks it.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from itertools import repeat
from operator import add, mod
from typing import Final

from crc32c import crc32c

BUCKETS_MAX: Final = 1 << 24
"""The maximum number of buckets, which take 192 MiB. A log with more keys is cleaned in several passes."""
_LOAD_PERCENT: Final = 75
"""How full the table may be. Above that, the search for a free bucket gets long."""
_BUCKETS_MIN: Final = 64
_DISTANCE_MAX: Final = (1 << 32) - 1
"""The greatest distance from a map's first offset to an offset that it can hold."""


class KeyMap:
    """The offset of the latest record of each key. Records are noted in the order of their offsets."""

    def __init__(self, first_offset: int, keys: int, buckets_max: int = BUCKETS_MAX) -> None:
        """`keys` is an upper bound on the number of keys. If they do not all fit, `note` returns False."""
        buckets = min(buckets_max, max(_BUCKETS_MIN, keys * 100 // _LOAD_PERCENT + 1))
        self._first_offset = first_offset
        self._hashes = array("q", [0]) * buckets  # 0 marks a free bucket
        self._distances = array("I", [0]) * buckets
        """The offset for each bucket, as its distance from `first_offset`."""
        self._room = buckets * _LOAD_PERCENT // 100
        """How many more keys fit."""

    def note(self, keys: Sequence[bytes], offsets: Sequence[int]) -> bool:
        """Remember these records as the latest of their keys. Return False, and remember none of them, if the
        map is too full.
        """
        first = self._first_offset
        if len(keys) > self._room:
            return False
        if offsets and offsets[-1] - first > _DISTANCE_MAX:
            return False
        hashes = self._hashes
        distances = self._distances
        buckets = len(self._hashes)
        for key_hash, bucket, offset in zip(*_hashes_and_buckets(keys, buckets), offsets, strict=True):
            at = bucket
            while (stored_hash := hashes[at]) != key_hash:
                if not stored_hash:
                    hashes[at] = key_hash
                    self._room -= 1
                    break
                at += 1
                if at == buckets:
                    at = 0
            distances[at] = offset - first
        return True

    def latest(self, keys: Sequence[bytes], offsets: Sequence[int]) -> list[int]:
        """Return the indexes of the records for whose key the map has no later offset."""
        first = self._first_offset
        hashes = self._hashes
        distances = self._distances
        buckets = len(self._hashes)
        kept = []
        for index, (key_hash, bucket, offset) in enumerate(
            zip(*_hashes_and_buckets(keys, buckets), offsets, strict=True)
        ):
            at = bucket
            while (stored_hash := hashes[at]) != key_hash and stored_hash:
                at += 1
                if at == buckets:
                    at = 0
            if not stored_hash or distances[at] + first <= offset:
                kept.append(index)
        return kept


def _hashes_and_buckets(keys: Sequence[bytes], buckets: int) -> tuple[list[int], list[int]]:
    """Return the hash to store for each key, and the bucket at which the search for it begins."""
    hashes = list(map(hash, keys))
    if 0 in hashes:  # for example the hash of an empty key; 0 marks a free bucket
        hashes = [key_hash or 1 for key_hash in hashes]
    return hashes, list(map(mod, map(add, hashes, map(crc32c, keys)), repeat(buckets)))
