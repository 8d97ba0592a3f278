"""Counts of the outcomes of queue messages, for metrics."""

from __future__ import annotations

from dataclasses import dataclass

from millpond_broker.core.queues.progress import Change


@dataclass(slots=True)
class QueueCounters:
    """Counts of a group's settled, redelivered and deleted messages, since this broker started."""

    settled: int = 0
    redelivered: int = 0
    """Attempts that failed and are followed by another one."""
    cut: int = 0
    """Messages that `retention_bytes` deleted before they were settled."""

    def count(self, change: Change) -> None:
        """Count a change that has been stored."""
        self.settled += sum(end - start for start, end in change.settled)
        self.redelivered += sum(
            each.failures > 0 and not (each.is_dead or each.is_out) for _, each in change.again
        )
