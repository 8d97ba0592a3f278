"""Lets backups delay the commits of one coordinator for a moment (rule 60).

Each coordinator in `transactions.coordinator` has one `CommitGate`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from millpond.wire.errors import BrokerNotReady, InvalidRequest

HOLD_SECONDS_MAX: Final = 30.0
"""The longest hold: half of a transaction's default time-out. No commit waits longer, however many holds
follow each other.
"""
HOLDS_MAX: Final = 100
"""The most holds at a time, which is more backups than ever run at once."""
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
        self._held_until: dict[int, float] = {}
        """When each hold ends, by its holder's id. Times are of the event loop's clock."""
        self._delayed_until: dict[str, float] = {}
        """By transactional id, until when its commit counts as delayed by a hold."""
        self._changed = asyncio.Event()

    def hold(self, holder: int, seconds: float) -> None:
        """Begin or renew a holder's hold, so that it ends in `seconds`; 0 ends it. Raises InvalidRequest and
        BrokerNotReady.
        """
        if seconds > HOLD_SECONDS_MAX:
            raise InvalidRequest(reason=f"commits can be held for up to {HOLD_SECONDS_MAX:g} s")
        now = asyncio.get_running_loop().time()
        holds = {other: until for other, until in self._held_until.items() if until > now and other != holder}
        if seconds:
            if len(holds) >= HOLDS_MAX:
                raise BrokerNotReady(reason=f"{HOLDS_MAX} backups are holding commits")
            holds[holder] = now + seconds
        self._replace(holds)

    def open(self) -> None:
        """End all holds."""
        self._replace({})

    def _replace(self, holds: dict[int, float]) -> None:
        self._held_until = holds
        self._delayed_until = {name: at for name, at in self._delayed_until.items() if self.delays(name)}
        self._changed.set()
        self._changed = asyncio.Event()

    def delays(self, name: str) -> bool:
        """Whether a hold is delaying the commit of this transactional id, or has just done so."""
        return name in self._delayed_until and self._delayed_until[name] > asyncio.get_running_loop().time()

    async def enter(self, name: str) -> None:
        """Wait until a commit may be decided, and count it. The caller must then decide it without
        yielding.
        """
        clock = asyncio.get_running_loop().time
        latest = clock() + HOLD_SECONDS_MAX
        with suppress(TimeoutError):
            while self._held_until and (until := min(latest, max(self._held_until.values()))) > clock():
                self._delayed_until[name] = until + GRACE_SECONDS
                async with asyncio.timeout_at(until):
                    await self._changed.wait()
        self._delayed_until.pop(name, None)
        self.passed += 1
