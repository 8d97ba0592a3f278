"""The holds that backups have on one coordinator (rule 60). They are only in memory, and run out.

`transactions` delays commits for them, and `schedules` its due messages.
"""

from __future__ import annotations

import asyncio
from typing import Final

from millpond.wire.errors import BrokerNotReady, InvalidRequest

HOLD_SECONDS_MAX: Final = 30.0
"""The longest hold: half of a transaction's default time-out."""
HOLDS_MAX: Final = 100
"""The most holds at a time, which is more backups than ever run at once."""


class Holds:
    """Times are those of the event loop's clock."""

    def __init__(self) -> None:
        self.until = 0.0
        """When the last hold ends; 0 if there is none."""
        self._by_holder: dict[int, float] = {}

    @property
    def is_held(self) -> bool:
        """Whether a hold lasts."""
        return bool(self.until) and self.until > asyncio.get_running_loop().time()

    def hold(self, holder: int, seconds: float) -> None:
        """Begin or renew a holder's hold, so that it ends in `seconds`; 0 ends it. Raises InvalidRequest and
        BrokerNotReady.
        """
        if seconds > HOLD_SECONDS_MAX:
            raise InvalidRequest(reason=f"a coordinator can be held for up to {HOLD_SECONDS_MAX:g} s")
        now = asyncio.get_running_loop().time()
        holds = {other: until for other, until in self._by_holder.items() if until > now and other != holder}
        if seconds:
            if len(holds) >= HOLDS_MAX:
                raise BrokerNotReady(reason=f"{HOLDS_MAX} backups are holding this coordinator")
            holds[holder] = now + seconds
        self._by_holder = holds
        self.until = max(holds.values(), default=0.0)
