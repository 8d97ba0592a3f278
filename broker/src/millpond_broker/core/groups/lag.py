"""How far a partition's consumer is behind, as the partition's leader reports it (rule G8).

`groups/lag.py` asks with a `ReadPosition`, and `replication/lag.py` on the leader answers with a `Lag`.
"""

from __future__ import annotations

from typing import NamedTuple


class ReadPosition(NamedTuple):
    """A partition, and the next offset that a group reads there."""

    topic_id: bytes
    partition: int
    next_offset: int
    leader_epoch: int | None = None
    """The epoch that the group has stored beside the offset (rule G6)."""


class Lag(NamedTuple):
    """The records of one partition that a group has not committed.

    `records` counts the uncommitted records below the high watermark. `timestamp` (ms) is when the first
    such record has arrived, or None if there is none.
    """

    records: int
    timestamp: int | None

    def seconds(self, now_ms: int) -> float:
        """Return how long the first uncommitted record has waited; 0 if there is none."""
        if self.timestamp is None:
            return 0.0
        return max(0, now_ms - self.timestamp) / 1000
