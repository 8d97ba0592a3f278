"""What a broker tells the controller about its disk while balancing is on (rule 55)."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import Final, NamedTuple

from millpond_broker.core.cluster.troubles import TroubleKind

LISTED_MAX: Final = 32
"""How many logs a report lists. The others count as large as the last one."""
FREE_SHARE: Final = 5
FREE_BYTES_MIN: Final = 256 << 20
"""Moves leave a fifth of a broker's space free, and at least this much."""
LASTING: Final = frozenset(
    {
        TroubleKind.RECORDS_LOST,
        TroubleKind.RECORDS_SET_ASIDE,
        TroubleKind.ELECTION_IN_DOUBT,
        TroubleKind.TOO_FEW_IN_SYNC,
        TroubleKind.ADDRESS_UNREACHABLE,
        TroubleKind.CERTIFICATE,
        TroubleKind.DISK_LOW,
        TroubleKind.QUEUE_UNATTENDED,
        TroubleKind.DEAD_LETTERS_EXPIRE,
        TroubleKind.GROUP_UNATTENDED,
        TroubleKind.TOKEN_EXPIRES,
        TroubleKind.CLIENT_CERTIFICATE,
        TroubleKind.LIMIT_NEAR,
    }
)
"""The troubles during which balancing goes on: it resolves them, or they only wait for an administrator."""


class LogSize(NamedTuple):
    """The size of a partition's log on one broker."""

    topic_id: bytes
    partition: int
    size_bytes: int


class Room(NamedTuple):
    """A broker's space, its largest logs from the largest on, and its most urgent trouble, if any."""

    free_bytes: int
    used_bytes: int
    largest: tuple[LogSize, ...] = ()
    trouble: str = ""

    @property
    def spare_bytes(self) -> int:
        """How much may still be moved there."""
        return self.free_bytes - max(FREE_BYTES_MIN, (self.free_bytes + self.used_bytes) // FREE_SHARE)

    def size_of(self, topic_id: bytes, partition: int) -> int:
        """Return at least the size of one of the broker's logs."""
        for each in self.largest:
            if each[:2] == (topic_id, partition):
                return each.size_bytes
        return self.largest[-1].size_bytes if len(self.largest) >= LISTED_MAX else 0


def room_of(free_bytes: int, logs: Iterable[LogSize], troubles: Iterable[TroubleKind]) -> Room:
    """Make a broker's report."""
    logs = list(logs)
    largest = heapq.nlargest(LISTED_MAX, logs, key=lambda each: each.size_bytes)
    trouble = next((str(kind) for kind in troubles if kind not in LASTING), "")
    return Room(free_bytes, sum(each.size_bytes for each in logs), tuple(largest), trouble)
