"""Throttles the partitions of one follower that are not in sync, and finds those that lose ground (rule 79).

`leader_stream` asks before each push. `core/replication/throttle.py` makes the decisions.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.replication.throttle import Copy, Throttle
from millpond_broker.replication.metadata_view import MetadataView
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

WAIT_SECONDS_MAX: Final = 0.5
"""A copy that waits is checked again after this long, since new writes or a new rate may let it continue."""


class Allowance(NamedTuple):
    """How much a partition may push now, or else how long it waits."""

    bytes_max: int
    wait_seconds: float = 0.0


class CatchUp:
    """The copies on the stream to one follower."""

    def __init__(self, follower: int, broker_throttle: Throttle, view: MetadataView, clock: Clock) -> None:
        """`broker_throttle` is shared with the streams to all other followers."""
        self._follower = follower
        self._broker_throttle = broker_throttle
        self._view = view
        self._clock = clock
        # `losing_ground` drops the copies that have ended.
        self._copies: dict[Partition, Copy] = {}

    def allowance(self, partition: Partition, bytes_max: int) -> Allowance:
        """Return how much of `bytes_max` a partition that is not in sync may push."""
        now_ms = self._clock.monotonic() * 1000
        copy = self._copy_of(partition, now_ms)
        if _rejects_writes(partition):
            return Allowance(bytes_max)
        rate = partition.options.catch_up_rate
        is_hard_limit = rate is not None
        if not is_hard_limit:
            rate = self._view.rate_of_move(partition.key, self._follower)
        copy.set_rate(rate, now_ms, is_hard_limit=is_hard_limit)
        if wait_ms := copy.wait_ms(now_ms):
            return Allowance(0, min(wait_ms / 1000, WAIT_SECONDS_MAX))
        return Allowance(min(bytes_max, copy.push_bytes(now_ms)))

    def pushed(self, partition: Partition, size_bytes: int) -> None:
        """Charge a push of a partition that is not in sync."""
        now_ms = self._clock.monotonic() * 1000
        copy = self._copy_of(partition, now_ms)
        if _rejects_writes(partition):
            copy.pushed_urgently(size_bytes, now_ms)
        else:
            copy.pushed(size_bytes, now_ms)

    def losing_ground(self) -> list[Partition]:
        """Return the partitions in which the follower keeps falling further behind. Call it every second."""
        now_ms = self._clock.monotonic() * 1000
        losing = []
        for partition in list(self._copies):
            if not self._is_copying(partition):
                del self._copies[partition]
            elif self._copy_of(partition, now_ms).check_trend(now_ms):
                losing.append(partition)
        return losing

    def _is_copying(self, partition: Partition) -> bool:
        if partition.leader is None:
            return False
        committed = partition.leader.isr_tracker.committed
        return self._follower in committed.replicas and self._follower not in committed.isr

    def _copy_of(self, partition: Partition, now_ms: float) -> Copy:
        copy = self._copies.get(partition)
        if copy is None:
            copy = self._copies[partition] = Copy(self._broker_throttle, partition.written_bytes, now_ms)
        copy.note_written(partition.written_bytes)
        return copy


def _rejects_writes(partition: Partition) -> bool:
    """Whether a partition that is led here rejects writes until another replica is in sync (rule 55)."""
    return partition.leader is not None and not partition.leader.isr_tracker.has_enough
