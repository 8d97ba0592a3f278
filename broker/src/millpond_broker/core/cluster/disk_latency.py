"""Decides whether a broker's disk is far slower than those of the other brokers (rule 54).

All brokers time the same small write, because their real syncs differ with their loads. Times are in ms, by a
monotonic clock. `cluster.slow_disks` makes the writes, and exchanges the reports through heartbeats.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import median_high
from typing import Final, NamedTuple

SLOW_MS_MIN: Final = 50
"""A disk whose writes take less than this is never slow, however quick the others are."""
SLOW_FACTOR: Final = 5
"""How many times longer than the others a slow disk takes."""
WINDOW_MS: Final = 3000
"""The shortest time that the samples of a verdict must span."""
SAMPLES_MIN: Final = 3
"""The fewest samples by which a disk is judged."""
WELL_MS: Final = 10_000
"""How long a slow disk must be quick before it no longer counts as slow. Each relapse doubles this time."""
WELL_MS_MAX: Final = 320_000
"""The limit of that doubling. After a disk has been healthy for this long, it starts from `WELL_MS` again."""


class DiskReport(NamedTuple):
    """What a broker tells the others while it times its disk."""

    broker_id: int
    sync_ms: int
    """How long its timed writes take: their median, or the age of a write in progress if that is more."""
    asks: bool
    """Whether the others should time their disks, too."""
    is_slow: bool
    needs_relief: bool = False
    """Whether the broker is about to stop or cannot write, so that slow replicas must stand in for it."""


class Sample(NamedTuple):
    """One timed write. A busy processor can delay `ended_ms`, but adds nothing to `waited_ms`."""

    began_ms: int
    ended_ms: int
    waited_ms: int


class DiskLatency:
    """The latest samples of one disk, and the verdict on it."""

    def __init__(self) -> None:
        self.is_slow = False
        self._samples: deque[Sample] = deque()
        self._well_ms = WELL_MS
        """How long the disk must be quick to lose the verdict "slow" this time."""
        self._slow_at_ms: int | None = None
        """When the disk was last found slow."""

    def report(self, broker_id: int, pending_ms: int, *, has_cause: bool) -> DiskReport | None:
        """Return the report, or None without samples.

        `pending_ms` is the age of a timed write that is in progress. `has_cause` means that syncs of logs
        have been slow on this broker. Only then, or while it is slow, does it ask the others to time their
        disks; otherwise idle brokers would keep asking each other.
        """
        if not self._samples:
            return None
        sync_ms = median_high(sample.ended_ms - sample.began_ms for sample in self._samples)
        was_last_write_slow = self._samples[-1].waited_ms >= SLOW_MS_MIN
        is_suspected = has_cause and was_last_write_slow
        asks = self.is_slow or is_suspected
        return DiskReport(broker_id, max(sync_ms, pending_ms), asks, self.is_slow)

    def forget(self) -> None:
        """Drop the samples and the verdict, because the disk is no longer timed."""
        self._samples.clear()
        self.is_slow = False

    def add(self, sample: Sample, others_ms: Sequence[int]) -> None:
        """Add a sample, and judge the disk anew. `others_ms` has the `sync_ms` of the other brokers."""
        samples = self._samples
        now_ms = sample.ended_ms
        samples.append(sample)
        # Keep the shortest run of samples that is enough for a verdict.
        while len(samples) > SAMPLES_MIN and now_ms - samples[1].began_ms >= WINDOW_MS:
            samples.popleft()
        if len(samples) < SAMPLES_MIN or now_ms - samples[0].began_ms < WINDOW_MS:
            return
        limit_ms = max(SLOW_MS_MIN, SLOW_FACTOR * median_high(others_ms or (0,)))
        waits = [kept.waited_ms for kept in samples]
        quick_for_ms = float("inf")
        if self._slow_at_ms is not None:
            quick_for_ms = now_ms - self._slow_at_ms
        if not self.is_slow:
            if others_ms and min(waits) >= limit_ms:
                is_relapse = quick_for_ms < self._well_ms + WELL_MS_MAX
                self._well_ms = min(2 * self._well_ms, WELL_MS_MAX) if is_relapse else WELL_MS
                self.is_slow = True
                self._slow_at_ms = now_ms
        elif 2 * median_high(waits) >= limit_ms:  # it counts as quick only below half the limit
            self._slow_at_ms = now_ms
        elif quick_for_ms >= self._well_ms:
            self.is_slow = False
