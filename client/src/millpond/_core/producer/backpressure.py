"""Decides how long a batch that is not full waits for more records, unless the program has set `linger`.

Batches wait while one request, the *gate*, is pending. They then leave together, and their request is the
next gate. An idle producer therefore sends immediately, and a broker that falls behind gets fewer and larger
batches. These rules limit the wait:

- A request is pending only until the broker responds to any batch of it, or of a later request. A stalled
  partition therefore does not hold back the others.
- While responses are about as fast as they have ever been, their latency comes from a disk or the network,
  and waiting would not reduce it. Requests then overlap.
- The gate holds for at most a few typical response times. After that, a batch waits only for its own
  partition, so that a broker that pauses does not find a backlog of tiny batches.
- A partition with nothing in flight waits for at most a few of its own response times, so a slow partition
  does not set the pace. They count from the latest request, so that such batches do not leave one by one.
- A batch waits for at most a tenth of its delivery timeout.

`sender` keeps one `Backpressure` per session. Times are seconds of its clock.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from millpond._core.producer.batch import PendingBatch

OVERLAP_SECONDS: Final = 0.005
OVERLAP_SHARE: Final = 1 / 6
"""While the broker keeps up, the gate holds for OVERLAP_SECONDS, or this share of the fastest response time
if that is longer. More frequent requests would use up a partition's batches in flight early in a round trip.
The broker is *behind* if its responses take that much longer than the fastest one.
"""
HOLD_FACTOR: Final = 4
"""How many typical response times the gate holds while the broker is behind."""
HOLD_SECONDS_MIN: Final = 0.01
HOLD_SECONDS_MAX: Final = 0.25
PARTITION_SECONDS_MAX: Final = 1.0
"""How long a batch waits for the previous batch of its partition while the broker is behind."""
TIMEOUT_SHARE: Final = 0.1
"""The share of its delivery timeout for which a batch may wait."""
SMOOTHING: Final = 0.25
"""The weight of the latest response time in the typical one."""
FAR_SECONDS: Final = 0.0015
"""If no response was faster than this, responses wait for a disk or the network."""
FAR_REQUESTS: Final = 3
"""How many requests for different partitions may then be pending before a batch waits."""


class Backpressure:
    """The pending requests and the response times of one session."""

    def __init__(self) -> None:
        self._pending: deque[tuple[int, float]] = deque()
        """The first attempt's id and the time of each request, oldest first. Bounded by batches in flight."""
        self._gate = 0, 0.0
        """The gate's entry in `_pending`."""
        self._sent_at = 0.0
        """The time of the latest request."""
        self._fastest_s = math.inf
        self._typical_s = 0.0
        self._is_behind = False
        self._holds_after: float = math.inf
        """Batches with a higher number wait for the gate. Infinite if there is no gate."""
        self._holds_until = math.inf
        """When the gate stops holding if no response arrives."""

    def sent(self, first_attempt: int, exempt_up_to: int, now: float) -> None:
        """Record a request, after `update`. Batches up to the number `exempt_up_to` do not wait for it."""
        self._pending.append((first_attempt, now))
        self._sent_at = now
        if self._holds_after == math.inf:
            self._gate = first_attempt, now
            self._holds_after = exempt_up_to

    def responded(self, last_attempt: int, now: float, *, is_acknowledged: bool) -> None:
        """Record a response. Rejections are not timed, because they do not wait for replication."""
        pending = self._pending
        sent_at = None
        while pending and pending[0][0] <= last_attempt:
            _, sent_at = pending.popleft()
        if sent_at is not None and is_acknowledged:
            took_s = now - sent_at
            self._fastest_s = min(self._fastest_s, took_s)
            # The sample is capped, so that a single stall does not lengthen later waits much.
            self._typical_s += SMOOTHING * (min(took_s, 2 * _hold_s(self._typical_s)) - self._typical_s)

    def update(self, now: float, *, is_idle: bool) -> bool:
        """Work out which batches wait now, and return whether any may. `is_idle`: no response is expected."""
        if is_idle:
            self._pending.clear()
        if not self._pending:
            self._holds_after = math.inf
            self._is_behind = False
            return False
        oldest_attempt, oldest_at = self._pending[0]
        latency_s = max(self._typical_s, now - oldest_at)
        is_untimed = self._fastest_s == math.inf
        hold_s = max(OVERLAP_SECONDS, OVERLAP_SHARE * self._fastest_s)
        self._is_behind = is_untimed or latency_s > self._fastest_s + hold_s
        if self._is_behind:
            hold_s = _hold_s(self._typical_s)
        gate_attempt, gate_at = self._gate
        self._holds_until = gate_at + hold_s
        if gate_attempt < oldest_attempt or now >= self._holds_until:
            self._holds_after = math.inf
        return True

    def due_at(self, batch: PendingBatch) -> float:
        """When to send or reconsider an open batch if no response arrives, as of the last `update`."""
        queue = batch.queue
        if self._gate_holds(batch):
            due_at = self._holds_until
            if not queue.in_flight:
                due_at = min(due_at, self._sent_at + _hold_s(queue.response_s))
        elif self._is_behind and queue.in_flight:
            due_at = batch.created_at + PARTITION_SECONDS_MAX
        else:
            return -math.inf
        return min(due_at, batch.created_at + TIMEOUT_SHARE * (batch.deadline - batch.created_at))

    def _gate_holds(self, batch: PendingBatch) -> bool:
        if batch.number <= self._holds_after:
            return False
        may_overlap = self._fastest_s >= FAR_SECONDS and not (self._is_behind or batch.queue.in_flight)
        return not may_overlap or len(self._pending) >= FAR_REQUESTS


def _hold_s(response_s: float) -> float:
    return min(max(HOLD_FACTOR * response_s, HOLD_SECONDS_MIN), HOLD_SECONDS_MAX)
