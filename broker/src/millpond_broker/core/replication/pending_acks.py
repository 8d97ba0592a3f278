"""Queues of acknowledgements that wait for an offset. Each is returned once."""

from __future__ import annotations

import heapq
from typing import Generic, TypeVar

W = TypeVar("W")


class Waiters(Generic[W]):
    """Waiting tokens by exclusive end offset. The caller limits their number, as it does for unanswered
    batches.
    """

    def __init__(self) -> None:
        self.heap: list[tuple[int, int, W]] = []
        """Ordered by offset and then by arrival, so that tokens are never compared."""
        self._arrivals = 0

    def add(self, next_offset: int, token: W) -> None:
        """Add a token that waits for an offset."""
        self._arrivals += 1
        heapq.heappush(self.heap, (next_offset, self._arrivals, token))

    def reached(self, end: int) -> list[W]:
        """Remove and return the tokens that waited for `end` or less, in order."""
        tokens = []
        while self.heap and self.heap[0][0] <= end:
            tokens.append(heapq.heappop(self.heap)[2])
        return tokens

    def clear(self) -> list[W]:
        """Remove and return all tokens in order."""
        left = sorted(self.heap)
        self.heap = []
        return [token for _, _, token in left]
