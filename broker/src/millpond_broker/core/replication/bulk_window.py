"""Limits the bytes of bulk writes that a broker has appended but not yet acknowledged (rule 80).

Small writes queue behind these bytes, at the disk and on the way to each follower. So the window should be no
larger than it takes to keep disks and links busy: the throughput times the *base latency*, which is the
latency of a write when nothing is queued. As in TCP BBR, both are measured continuously, and the window is
drained from time to time to measure the base latency again.

`serving/produce_backlog.py` applies the window. Times are seconds of a monotonic clock.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

WINDOW_BYTES_MIN: Final = 1 << 20
"""The smallest window. While any of it is free, one more request of any size is admitted."""
QUEUE_SECONDS_MIN: Final = 0.03
"""The window grows until writes queue for half the base latency, or for this long if that is more."""
PROBES: Final = 5
"""The base latency is the lowest of this many measurements."""
PROBE_SECONDS_MIN: Final = 0.25
PROBE_LATENCIES: Final = 30
"""Measurements are this many base latencies apart, since each one costs the throughput of about one."""
STALLED_FACTOR: Final = 4
"""A partition is stalled while its oldest write has taken this many times the target latency."""


class _Write(NamedTuple):
    size_bytes: int
    admitted_at: float
    window_used_bytes: int
    """The bytes in the window when this write was admitted, including its own."""
    is_probe: bool


@dataclass(slots=True)
class _PartitionWrites:
    size_bytes: int = 0
    writes: dict[Hashable, _Write] = field(default_factory=dict)
    """Oldest first, and never empty."""


class BulkWindow:
    """The unacknowledged bulk writes of one broker. Those of stalled partitions do not count."""

    def __init__(self) -> None:
        self.limit_bytes: float = WINDOW_BYTES_MIN
        self._partitions: dict[Hashable, _PartitionWrites] = {}
        self._used_bytes = 0
        """What `update` has last counted, plus the writes that were added since."""
        self._probes: deque[float] = deque(maxlen=PROBES)
        self._base_seconds = 0.0
        self._next_probe_at = -math.inf
        self._was_full = False
        """Whether the window has delayed a write since the last probe. Only then is it worth draining."""

    @property
    def target_seconds(self) -> float:
        """The latency of a write when the window has the right size."""
        return self._base_seconds + max(self._base_seconds / 2, QUEUE_SECONDS_MIN)

    @property
    def stalled_seconds(self) -> float:
        """The age at which a partition's writes stop counting."""
        return STALLED_FACTOR * self.target_seconds

    def is_stalled(self, partition: Hashable, now: float) -> bool:
        """Whether a partition's oldest write is overdue."""
        if (pending := self._partitions.get(partition)) is None:
            return False
        oldest = next(iter(pending.writes.values()))
        return now - oldest.admitted_at >= self.stalled_seconds

    def update(self, now: float, admitted_bytes: int = 0) -> None:
        """Count the writes that are not stalled, and note whether the window is full. Call this before
        `has_room`, with the same arguments.
        """
        self._used_bytes = sum(
            pending.size_bytes for key, pending in self._partitions.items() if not self.is_stalled(key, now)
        )
        self._was_full |= self._used_bytes + admitted_bytes >= self.limit_bytes

    def has_room(self, now: float, admitted_bytes: int = 0) -> bool:
        """Whether another request may be admitted, after `admitted_bytes` that may not be added yet."""
        used_bytes = self._used_bytes + admitted_bytes
        is_draining = self._was_full and now >= self._next_probe_at and used_bytes > 0
        return used_bytes < self.limit_bytes and not is_draining

    def add(self, partition: Hashable, write: Hashable, size_bytes: int, now: float) -> None:
        """Count a write until it is removed."""
        is_probe = self._used_bytes == 0 and now >= self._next_probe_at
        if is_probe:
            self._next_probe_at = now + max(PROBE_SECONDS_MIN, PROBE_LATENCIES * self._base_seconds)
            self._was_full = False
        self._used_bytes += size_bytes
        pending = self._partitions.setdefault(partition, _PartitionWrites())
        pending.size_bytes += size_bytes
        pending.writes[write] = _Write(size_bytes, now, self._used_bytes, is_probe)

    def remove(self, partition: Hashable, write: Hashable, now: float) -> None:
        """Stop counting a write that has its result, and adapt the window to its latency."""
        pending = self._partitions[partition]
        size_bytes, admitted_at, window_used_bytes, is_probe = pending.writes.pop(write)
        pending.size_bytes -= size_bytes
        if not pending.writes:
            del self._partitions[partition]
        latency = now - admitted_at
        if is_probe:
            self._probes.append(latency)
            self._base_seconds = min(self._probes)
        if 0 < latency < self.stalled_seconds:
            bytes_per_second = window_used_bytes / latency
            wanted_bytes = max(WINDOW_BYTES_MIN, bytes_per_second * self.target_seconds)
            # A write to a topic that is faster than the others overstates the throughput.
            wanted_bytes = min(wanted_bytes, 2 * self.limit_bytes)
            # A whole window of writes moves the limit about halfway.
            weight = min(1.0, size_bytes / self.limit_bytes) / 2
            self.limit_bytes += weight * (wanted_bytes - self.limit_bytes)
