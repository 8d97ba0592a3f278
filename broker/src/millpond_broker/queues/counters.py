"""Counts of the outcomes of queue messages, for metrics.

A broker has one `QueueCounters` for each group and partition, which outlives the dispatchers that count in
it. `metrics.py` and `figures.py` read the counts.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from millpond.wire.ranges import OffsetSet
from millpond_broker.core.activity.outcomes import TaskOutcomes
from millpond_broker.core.queues.leases import Lease
from millpond_broker.core.queues.pending_changes import Death
from millpond_broker.core.queues.progress import Change

WAITS_MS: Final = (
    *(1, 2, 3, 5, 10, 15, 25, 50, 100, 200, 300, 500),
    *(1000 * seconds for seconds in (1, 2, 3, 5, 10, 15, 20, 30, 45, 60, 90)),
    *(60_000 * minutes for minutes in (2, 3, 4, 6, 8, 10, 15, 20, 30, 45, 60, 90)),
    *(3_600_000 * hours for hours in (2, 3, 4, 6, 8, 12, 16, 24)),
)
"""The upper bounds of the buckets for the time from sending a message to its first delivery. Each is at most
twice the one before, which bounds the error of a percentile.
"""


@dataclass(slots=True)
class QueueCounters:
    """Counts of a group's settled, redelivered and deleted messages, since this broker started."""

    settled: int = 0
    redelivered: int = 0
    """Attempts that failed and are followed by another one."""
    cut: int = 0
    """Messages that retention deleted before they were settled (rule Q12)."""
    expired_to_store: int = 0
    """Those of `cut` that were past the queue's TTL, until a dispatcher adds them to the stored count."""
    lost: OffsetSet = field(default_factory=OffsetSet)
    """Unsettled offsets whose records were given up, or went missing with their files."""
    delivered: int = 0
    """Messages that were leased, once for each attempt."""
    waits: list[int] = field(default_factory=lambda: [0] * (len(WAITS_MS) + 1))
    """First deliveries by their bucket of WAITS_MS. The last bucket has no bound."""
    waited_ms: int = 0
    """The sum of the times that `waits` counts."""
    runs: int = 0
    """How many dispatchers of the queue have ended here. Only a dispatcher changes a queue, so a state that
    was read stays true while none runs and this count stays the same.
    """
    dead: Counter[str] = field(default_factory=Counter)
    """Messages that have failed for good, by cause."""
    attempts: TaskOutcomes = field(default_factory=TaskOutcomes)
    """The latest attempts, which show whether the queue keeps failing."""
    was_visited: bool = False
    """Whether a worker or a caller has asked for messages since the metadata last recorded a use of the queue
    (rule Q12).
    """

    def count_delivery(self, lease: Lease, waited_ms: int) -> None:
        """Count the messages of a lease, which were sent `waited_ms` ago.

        Only a fresh lease counts as a wait for a worker. After a failure or a snooze, a message's age is no
        such wait.
        """
        messages = lease.records.end - lease.records.start
        self.delivered += messages
        if lease.is_fresh:
            self.waits[bisect_left(WAITS_MS, waited_ms)] += messages
            self.waited_ms += messages * max(0, waited_ms)

    def waits_within(self, bound_ms: int) -> int:
        """Return how many first deliveries took at most this long, which is one of WAITS_MS."""
        return sum(self.waits[: WAITS_MS.index(bound_ms) + 1])

    def count_deaths(self, deaths: Iterable[Death]) -> None:
        """Count messages whose final failure has been stored."""
        for death in deaths:
            self.dead[death.cause] += death.records.end - death.records.start

    def count(self, change: Change, rejected: int = 0) -> None:
        """Count a change that has been stored, without the records that a filter has rejected."""
        self.settled += sum(end - start for start, end in change.settled) - rejected
        for _, entry in change.redeliveries:
            if entry.is_dead or entry.is_out:
                continue
            if entry.failures > 0:
                self.redelivered += 1
