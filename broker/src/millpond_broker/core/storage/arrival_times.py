"""Remembers roughly when a replica's records have arrived, which their timestamps may not tell (rule G8)."""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, bisect_right
from typing import Final

SAMPLE_SECONDS: Final = 1.0
"""How long appends count toward one sample."""
AGE_SHARE: Final = 0.2
"""Neighbouring samples are merged if they span at most this share of their age."""
SAMPLES_MAX: Final = 256
"""Samples are merged when there are this many. Even those of a century then number fewer."""


class ArrivalTimes:
    """Samples of a log's appends, in seconds of a steady clock.

    The records from `_offsets[i]` to the next sample have arrived between `_earliest[i]` and `_latest[i]`.
    """

    def __init__(self) -> None:
        self._offsets = array("q")
        self._earliest = array("d")
        self._latest = array("d")

    def note_new(self, offset: int, now: float) -> None:
        """Begin a sample with records that were just produced. It also covers the next SAMPLE_SECONDS."""
        self._add(offset, now, now + SAMPLE_SECONDS)

    def note_copied(self, offset: int, now: float) -> None:
        """Note an append of records that were produced at an unknown time, after those before them."""
        if self._offsets:
            self._latest[-1] = max(self._latest[-1], now)
        else:
            self._add(offset, -math.inf, now)

    def truncate(self, end: int) -> None:
        """Forget the records from this offset on."""
        kept = bisect_left(self._offsets, end)
        del self._offsets[kept:], self._earliest[kept:], self._latest[kept:]

    def bounds(self, offset: int) -> tuple[float, float] | None:
        """Return the earliest and the latest time at which a record can have arrived, if it was noted."""
        index = bisect_right(self._offsets, offset) - 1
        return None if index < 0 else (self._earliest[index], self._latest[index])

    def _add(self, offset: int, earliest: float, latest: float) -> None:
        self.truncate(offset)
        if len(self._offsets) >= SAMPLES_MAX:
            self._merge(latest)
        self._offsets.append(offset)
        self._earliest.append(earliest)
        self._latest.append(latest)

    def _merge(self, now: float) -> None:
        last = 0
        for index in range(1, len(self._offsets)):
            latest = self._latest[index]
            if latest - self._earliest[last] > AGE_SHARE * (now - latest):
                last += 1
                self._offsets[last], self._earliest[last] = self._offsets[index], self._earliest[index]
            self._latest[last] = latest
        del self._offsets[last + 1 :], self._earliest[last + 1 :], self._latest[last + 1 :]
