"""The paused keys of a queue (rule Q25), as an immutable mapping that is cheap to change and to store.

The keys are divided into buckets. A change copies only the buckets that it touches and shares the others, so
pausing one key beside 100,000 copies about 400. Each bucket caches its *page*, the text that snapshots and
backups store: its keys in base64, sorted and separated by commas.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, KeysView, Mapping
from functools import cached_property
from itertools import chain
from typing import Any, Final

import mmh3

KEYS_MAX: Final = 250_000
"""The most paused keys of one queue. Every broker holds them in memory, about 150 bytes each."""
KEY_BYTES_MAX: Final = 1024
"""The longest key that can be paused, so that a page of a listing fits into one response."""
_BUCKET_SHIFT: Final = 54
"""A key's bucket is the first 8 bits of its hash, which follow the two bits of its kind."""


def _number_of(key: bytes) -> int:
    """Return `order_key(key)`. `apply` may not import that function's modules, so a test compares the two."""
    return (1 << 62) | (mmh3.hash64(key, 1, signed=False)[0] % (1 << 62)) | 2


class _Bucket(dict[int, bytes]):
    """Some keys by their numbers. It is never changed once a `PausedKeys` has it."""

    @cached_property
    def page(self) -> str:
        return b",".join(map(b64encode, sorted(self.values()))).decode()

    @cached_property
    def size_bytes(self) -> int:
        return sum(map(len, self.values()))


_EMPTY: Final = _Bucket()


class _Numbers(KeysView[int]):
    """The numbers of some paused keys. Each leader subtracts the new ones from the old after a change."""

    def __init__(self, keys: PausedKeys, buckets: Mapping[int, _Bucket]) -> None:
        super().__init__(keys)
        self.buckets: Final = buckets

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self.buckets.values())

    def __sub__(self, other: Iterable[Any]) -> set[int]:
        if not isinstance(other, _Numbers):
            return set(self).difference(other)
        pairs = ((ours, other.buckets.get(index, _EMPTY)) for index, ours in self.buckets.items())
        return set().union(*(ours.keys() - theirs.keys() for ours, theirs in pairs if ours is not theirs))


class PausedKeys(Mapping[int, bytes]):
    """Keys by their `order_key`. Of two keys with the same one it holds the first, which pauses both."""

    def __init__(self, buckets: Mapping[int, _Bucket]) -> None:
        self._buckets: Final = {number: buckets[number] for number in sorted(buckets) if buckets[number]}
        self._count: Final = sum(map(len, buckets.values()))

    @staticmethod
    def of(keys: Mapping[int, bytes]) -> PausedKeys:
        """Return the `paused_keys` of some settings as this class."""
        return keys if isinstance(keys, PausedKeys) else PausedKeys({}).changed(keys.values())

    @staticmethod
    def from_pages(pages: Iterable[str]) -> PausedKeys:
        """The reverse of `pages`."""
        return PausedKeys({}).changed(b64decode(text) for page in pages for text in page.split(","))

    def pages(self) -> list[str]:
        """Return the keys as texts, which are equal for equal keys."""
        return [bucket.page for bucket in self._buckets.values()]

    @property
    def size_bytes(self) -> int:
        """The total length of the keys."""
        return sum(bucket.size_bytes for bucket in self._buckets.values())

    def changed(self, pause: Iterable[bytes], resume: Iterable[bytes] = ()) -> PausedKeys:
        """Return these keys with those in `pause`, and then without those in `resume`. Returns this object
        if nothing changes.
        """
        copies: dict[int, _Bucket] = {}

        def copy_for(number: int) -> _Bucket:
            index = number >> _BUCKET_SHIFT
            if index not in copies:
                copies[index] = _Bucket(self._buckets.get(index, _EMPTY))
            return copies[index]

        for key in pause:
            number = _number_of(key)
            copy_for(number).setdefault(number, key)
        for key in resume:
            number = _number_of(key)
            if copy_for(number).get(number) == key:
                del copy_for(number)[number]
        differing = {index: copy for index, copy in copies.items() if copy != self._buckets.get(index, {})}
        return PausedKeys(self._buckets | differing) if differing else self

    def has(self, key: bytes) -> bool:
        """Whether a key is paused."""
        return _number_of(key) in self

    def all_keys(self) -> Iterator[bytes]:
        """Iterate over the keys themselves, much faster than `values()`."""
        return chain.from_iterable(bucket.values() for bucket in self._buckets.values())

    def keys(self) -> KeysView[int]:
        """Return the numbers. The difference of two such views skips the buckets that they share."""
        return _Numbers(self, self._buckets)

    def __contains__(self, number: object) -> bool:
        return isinstance(number, int) and number in self._buckets.get(number >> _BUCKET_SHIFT, _EMPTY)

    def __getitem__(self, number: int) -> bytes:
        return self._buckets.get(number >> _BUCKET_SHIFT, _EMPTY)[number]

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self._buckets.values())

    def __len__(self) -> int:
        return self._count

    def __eq__(self, other: object) -> bool:
        if isinstance(other, PausedKeys):
            return self._buckets == other._buckets  # shared buckets are not compared key by key
        return isinstance(other, Mapping) and len(other) == len(self) and super().__eq__(other)

    __hash__ = None  # type: ignore[assignment]  # as for every mapping
