"""Decides which partition may push next on a replication stream, and how much (rule 38).

*Credit* limits the bytes that were sent but not received yet. The follower returns credit for every push,
including dropped ones. Answers and pushes without batches need no credit and are not tracked here, so they
never wait for data.

    outstanding <= window + one batch: while any credit is left, one more batch may pass, whatever its size

Each stream in `replication/leader_stream.py` has one `Credit`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final, Generic, NamedTuple, TypeVar

K = TypeVar("K", bound=Hashable)


class NextPush(NamedTuple, Generic[K]):
    """The partition that may push next, and how many bytes to read. A single batch may be larger."""

    key: K
    bytes_max: int


@dataclass(slots=True)
class _PartitionCredit:
    """The state of one partition. `is_ready` means that it may have data."""

    outstanding_bytes: int = 0
    is_ready: bool = False


@dataclass(slots=True)
class Credit(Generic[K]):
    """The window of one stream, shared round robin, so that a busy partition does not delay the others."""

    window_bytes: Final[int]
    """The limit for the stream, which bounds the memory that a slow follower needs."""
    partition_bytes_max: Final[int]
    """The limit for one partition, which leaves room for the others."""
    outstanding_bytes: int = 0
    """The bytes that were pushed, and whose credit the follower has not returned yet."""
    # Partitions that are ready or have outstanding bytes; at most those of the stream.
    _partitions: defaultdict[K, _PartitionCredit] = field(
        default_factory=lambda: defaultdict(_PartitionCredit)
    )
    # Partitions that are ready, each once, in round-robin order.
    turns: deque[K] = field(default_factory=deque)

    def __post_init__(self) -> None:
        assert 0 < self.partition_bytes_max <= self.window_bytes, "a partition has a part of the window"

    def ready(self, key: K) -> None:
        """Note that the partition may have data to push."""
        partition = self._partitions[key]
        if not partition.is_ready:
            partition.is_ready = True
            self.turns.append(key)

    def unclaimed(self, key: K) -> int:
        """Return how many bytes the partition may push without waiting for a turn: 0 if others wait."""
        if self.turns:
            return 0
        window_bytes = self.window_bytes - self.outstanding_bytes
        left_bytes = self.partition_bytes_max
        if key in self._partitions:
            left_bytes -= self._partitions[key].outstanding_bytes
        if left_bytes <= 0 or window_bytes <= 0:
            return 0
        return min(left_bytes, window_bytes)

    def take(self) -> NextPush[K] | None:
        """Return the partition whose turn it is, which is then no longer ready. Partitions that have used up
        their share are passed over. Return None if no ready partition has credit.
        """
        window_bytes = self.window_bytes - self.outstanding_bytes
        if window_bytes <= 0:
            return None
        for _ in range(len(self.turns)):
            key = self.turns.popleft()
            partition = self._partitions[key]
            left_bytes = self.partition_bytes_max - partition.outstanding_bytes
            if left_bytes > 0:
                partition.is_ready = False
                self._forget_if_idle(key, partition)
                return NextPush(key, min(window_bytes, left_bytes))
            self.turns.append(key)
        return None

    def pushed(self, key: K, size_bytes: int) -> None:
        """Charge the bytes of a push to the credit of the partition and of the stream."""
        if size_bytes:
            self._partitions[key].outstanding_bytes += size_bytes
            self.outstanding_bytes += size_bytes

    def returned(self, key: K, size_bytes: int) -> bool:
        """Take back the credit for bytes that the follower has received. Return False if fewer bytes were
        outstanding, which is a protocol error.
        """
        partition = self._partitions.get(key)
        if partition is None or not 0 <= size_bytes <= partition.outstanding_bytes:
            return False
        partition.outstanding_bytes -= size_bytes
        self.outstanding_bytes -= size_bytes
        self._forget_if_idle(key, partition)
        return True

    def _forget_if_idle(self, key: K, partition: _PartitionCredit) -> None:
        if not partition.is_ready and not partition.outstanding_bytes:
            del self._partitions[key]
