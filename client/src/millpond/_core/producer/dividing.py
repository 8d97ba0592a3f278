"""Divides the columns of a `send_many` call among partitions, and merges their results into its order.

Both go through a column from its start to its end, without Python code for each record. Picking out one
partition's records at a time would miss the processor's cache for each of them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import TypeVar

T = TypeVar("T")

Number = int | None
"""A partition, or None for the records that may go to any."""


class Division:
    """The partition of each of `count` records. `numbers` has one for each record, or one for all."""

    def __init__(self, numbers: Sequence[Number], count: int) -> None:
        self._numbers = numbers
        self._count = count
        self.partitions: list[Number] = list(dict.fromkeys(numbers)) if count else []

    def divide(self, column: Sequence[T]) -> dict[Number, Sequence[T]]:
        """Return the items of each partition."""
        if len(self.partitions) <= 1:
            return dict.fromkeys(self.partitions, column)
        shares: dict[Number, list[T]] = {number: [] for number in self.partitions}
        deque(map(list.append, map(shares.__getitem__, self._numbers), column), maxlen=0)
        return {**shares}

    def merge(self, shares: Mapping[Number, Iterable[T]]) -> list[T]:
        """Undo `divide`."""
        if len(self.partitions) == 1:
            return list(shares[self.partitions[0]])
        iterators = {number: iter(share) for number, share in shares.items()}
        return list(map(next, map(iterators.__getitem__, self._numbers))) if self._count else []

    @cached_property
    def indexes(self) -> Mapping[Number, Sequence[int]]:
        """The indexes that the records of each partition have in the call."""
        return self.divide(range(self._count))
