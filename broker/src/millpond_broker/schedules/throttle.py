"""Limits how fast one broker produces a backlog of scheduled messages.

At full speed, a million messages would occupy the cores and disks of all brokers for ten seconds, and other
queues would stall. Spreading the backlog over a longer time leaves room for them.

The dispatchers and writers of all coordinators on a broker share one `BacklogThrottle`.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakSet

from millpond_broker.core.schedules.due_index import Pending

BACKLOG_SECONDS: Final = 12.0
"""The time over which a backlog of any size is spread."""
RATE_MIN: Final = 25_000
"""The lowest rate in messages per second, so that a small backlog takes less time."""


class BacklogThrottle:
    """The rate of producing that a broker's coordinators share. Tasks hold `lock` for work on many
    messages.
    """

    def __init__(self) -> None:
        self.lock: Final = asyncio.Lock()
        self._pending: WeakSet[Pending] = WeakSet()
        self._most = 0
        """The largest backlog since the last time there was none."""

    def join(self, pending: Pending) -> None:
        """Count the messages of one more coordinator toward the backlog."""
        self._pending.add(pending)

    def seconds(self, messages: int) -> float:
        """Return how long producing this many messages should take."""
        backlog = sum(pending.backlog for pending in self._pending)
        self._most = max(self._most, backlog) if backlog else 0
        return messages / max(RATE_MIN, self._most / BACKLOG_SECONDS)
