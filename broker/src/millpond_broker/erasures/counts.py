"""How many records this broker has removed for each key of its latest erasures (rule E7)."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Final

from millpond_broker.core.metadata.image import Erasure
from millpond_broker.replication.partition import Key

COUNTS_MAX: Final = 200_000
"""Beyond this many counts, the oldest erasures are forgotten. An erasure itself weighs ten."""
KEPT_MIN: Final = 16
"""The latest erasures stay in any case, since their callers have yet to ask."""


class Counts:
    """The counts by erasure, log and digest. They are only in memory."""

    def __init__(self) -> None:
        self._counts: dict[tuple[bytes, int], Counter[tuple[Key, bytes]]] = {}
        """By the topic id and the number of an erasure, oldest first."""

    def of(self, erasure: Erasure) -> Counter[tuple[Key, bytes]]:
        """Return an erasure's counts by log and digest, which the caller may change."""
        return self._counts.setdefault((erasure.logs[0].topic_id, erasure.number), Counter())

    def since(self, topic_id: bytes, first: int) -> dict[Key, Counter[bytes]]:
        """Return the sums for a topic's erasures from a number on, by log and digest."""
        sums = defaultdict[Key, Counter[bytes]](Counter)
        for (its_topic, number), counts in self._counts.items():
            for (log, digest), records in counts.items() if its_topic == topic_id and number >= first else ():
                sums[log][digest] += records
        return sums

    def forget_up_to(self, number: int) -> None:
        """Stay within COUNTS_MAX, at the cost of the erasures up to a number."""
        excess = sum(10 + len(it) for it in self._counts.values()) - COUNTS_MAX
        for key in list(self._counts)[:-KEPT_MIN]:
            if excess > 0 and key[1] <= number:
                excess -= 10 + len(self._counts.pop(key))
