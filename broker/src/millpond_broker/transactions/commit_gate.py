"""Lets backups delay the commits of one coordinator for a moment (rule 60).

Each coordinator in `transactions.coordinator` has one `CommitGate`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from millpond_broker.coordinators.holds import HOLD_SECONDS_MAX, Holds

GRACE_SECONDS: Final = 2.0
"""How long after a hold its delayed transactions are still protected from an abort. A commit whose call has
timed out needs that time to arrive again.
"""


class CommitGate:
    """Delays commits while a backup holds the gate, and counts the commits that pass.

    A hold is only in memory, and runs out. So a backup compares the count before and after: if it is the
    same, nothing was committed in between.
    """

    def __init__(self) -> None:
        self.passed = 0
        """How many commits have passed."""
        self._holds = Holds()
        self._delayed_until: dict[str, float] = {}
        """By transactional id, until when its commit counts as delayed by a hold."""
        self._changed = asyncio.Event()

    def hold(self, holder: int, seconds: float) -> None:
        """Begin or renew a holder's hold, so that it ends in `seconds`; 0 ends it. Raises InvalidRequest and
        BrokerNotReady.
        """
        self._holds.hold(holder, seconds)
        self._note_change()

    def open(self) -> None:
        """End all holds."""
        self._holds = Holds()
        self._note_change()

    def _note_change(self) -> None:
        self._delayed_until = {name: at for name, at in self._delayed_until.items() if self.delays(name)}
        self._changed.set()
        self._changed = asyncio.Event()

    def delays(self, name: str) -> bool:
        """Whether a hold is delaying the commit of this transactional id, or has just done so."""
        return name in self._delayed_until and self._delayed_until[name] > asyncio.get_running_loop().time()

    async def enter(self, name: str) -> None:
        """Wait until a commit may be decided, and count it. The caller must then decide it without
        yielding. No commit waits longer than the longest hold, however many follow each other.
        """
        clock = asyncio.get_running_loop().time
        latest = clock() + HOLD_SECONDS_MAX
        with suppress(TimeoutError):
            while self._holds.until and (until := min(latest, self._holds.until)) > clock():
                self._delayed_until[name] = until + GRACE_SECONDS
                async with asyncio.timeout_at(until):
                    await self._changed.wait()
        self._delayed_until.pop(name, None)
        self.passed += 1
