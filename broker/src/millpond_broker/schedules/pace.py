"""How fast one broker posts scheduled messages of which many are due.

As fast as it can, a million of them would take the cores and disks of all brokers for ten seconds, and other
queues would stand still. Over a longer time they leave these some room.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakSet

from millpond_broker.core.schedules.agenda import Pending

BACKLOG_SECONDS: Final = 12.0
"""For however many messages are due."""
RATE_MIN: Final = 25_000
"""Messages a second at least, so that fewer of them take less time."""


class Pace:
    """That of all coordinators on this broker. `turn` is held by the one that works on many messages."""

    def __init__(self) -> None:
        self.turn: Final = asyncio.Lock()
        self._pending: WeakSet[Pending] = WeakSet()
        self._most = 0
        """Messages that were due, since there was none."""

    def join(self, pending: Pending) -> None:
        """Messages of one more coordinator."""
        self._pending.add(pending)

    def seconds(self, messages: int) -> float:
        """How long it should take to post this many."""
        backlog = sum(pending.backlog for pending in self._pending)
        self._most = max(self._most, backlog) if backlog else 0
        return messages / max(RATE_MIN, self._most / BACKLOG_SECONDS)
