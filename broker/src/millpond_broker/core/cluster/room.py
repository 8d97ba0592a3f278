"""What a broker tells the controller about its disk while balancing is on (rule 55).

The broker makes the report with `room_of`, and sends it with its heartbeats.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import Final, NamedTuple

from millpond_broker.core.cluster.health_problems import HealthProblemKind

LISTED_MAX: Final = 32
"""How many logs a report lists. Each of the others counts as large as the smallest listed one."""
FREE_SHARE: Final = 5
"""Moves leave one in this many bytes of a broker's space free."""
FREE_BYTES_MIN: Final = 256 << 20
"""Moves leave at least this much of a broker's space free."""
LASTING: Final = frozenset(
    {
        HealthProblemKind.RECORDS_LOST,
        HealthProblemKind.RECORDS_SET_ASIDE,
        HealthProblemKind.ELECTION_IN_DOUBT,
        HealthProblemKind.TOO_FEW_IN_SYNC,
        HealthProblemKind.ADDRESS_UNREACHABLE,
        HealthProblemKind.CERTIFICATE,
        HealthProblemKind.DUPLICATE_BROKER,
        HealthProblemKind.OVERLOADED,
        HealthProblemKind.LOSING_GROUND,
        HealthProblemKind.DISK_LOW,
        HealthProblemKind.QUEUE_UNATTENDED,
        HealthProblemKind.DEAD_LETTERS_EXPIRE,
        HealthProblemKind.GROUP_UNATTENDED,
        HealthProblemKind.SPLIT_KEYS,
        HealthProblemKind.TOKEN_EXPIRES,
        HealthProblemKind.ISSUER_UNREACHABLE,
        HealthProblemKind.CLIENT_CERTIFICATE,
        HealthProblemKind.LIMIT_NEAR,
    }
)
"""The health problems during which balancing goes on: it resolves them, or they only wait for an
administrator.
"""


class LogSize(NamedTuple):
    """The size of a partition's log on one broker."""

    topic_id: bytes
    partition: int
    size_bytes: int


class Room(NamedTuple):
    """A broker's space, its largest logs in descending order, and its most urgent health problem that stops
    balancing, if any.
    """

    free_bytes: int
    used_bytes: int
    largest: tuple[LogSize, ...] = ()
    trouble: str = ""
    """The kind of that health problem. The name is that of the field on the wire."""

    @property
    def spare_bytes(self) -> int:
        """How many bytes may still be moved to this broker. Negative if it is too full already."""
        kept_free = max(FREE_BYTES_MIN, (self.free_bytes + self.used_bytes) // FREE_SHARE)
        return self.free_bytes - kept_free

    def size_of(self, topic_id: bytes, partition: int) -> int:
        """Return the size of one of the broker's logs, or an upper bound if the log is not listed."""
        for log in self.largest:
            if log.topic_id == topic_id and log.partition == partition:
                return log.size_bytes
        return self.largest[-1].size_bytes if len(self.largest) >= LISTED_MAX else 0


def room_of(free_bytes: int, logs: Iterable[LogSize], problems: Iterable[HealthProblemKind]) -> Room:
    """Make a broker's report. `problems` has the most urgent first."""
    logs = list(logs)
    largest = heapq.nlargest(LISTED_MAX, logs, key=lambda log: log.size_bytes)
    most_urgent = next((str(kind) for kind in problems if kind not in LASTING), "")
    return Room(free_bytes, sum(log.size_bytes for log in logs), tuple(largest), most_urgent)
