"""Asks transaction coordinators how the transactions have ended that still look open here (rule 22).

Usually the transaction coordinator reports the end of a transaction. This module covers transactions that
stay open for a long time, and the loss of a producer or coordinator.

It is polled for partitions by `transactions/open_transactions.py`, for consumer groups by
`groups/staged_offsets.py`, and for queues by `queues/transactions.py`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from millpond_broker.core.backoff import Backoff
from millpond_broker.core.transactions.requests import Inquiry, Outcome
from millpond_broker.system import Clock

POLL_SECONDS = 0.5
"""The time between two calls of `find_aborted`."""
INQUIRY_BACKOFF: Final = Backoff.between(1.0, 5.0)
"""The pause before each inquiry about a transaction is its age, within these bounds. Most transactions have
ended before the first inquiry."""

Ask = Callable[[Sequence[Inquiry]], Awaitable[Sequence[Outcome | None]]]
"""Asks the coordinators, and returns an outcome for each inquiry. None means that there was no answer."""


class TransactionInquiry:
    """Asks transaction coordinators for the outcome of open transactions, with growing pauses.

    An inquiry is remembered under a copy of itself with `open_ms` 0 and `is_abandoned` False, so that it
    keeps its age when those fields change.
    """

    def __init__(self, clock: Clock, ask: Ask) -> None:
        self._clock = clock
        self._ask = ask
        self._since: dict[Inquiry, float] = {}
        """When each open transaction was first seen, by the monotonic clock."""
        self._asked_at: dict[Inquiry, float] = {}

    async def find_aborted(self, found: Iterable[Inquiry]) -> list[Inquiry]:
        """Ask about the transactions that are due, and return the aborted ones. `found`: all transactions
        that are open now, without times.
        """
        now = self._clock.monotonic()
        abandoned = {each._replace(is_abandoned=False): each.is_abandoned for each in found}
        self._since = {each: self._since.get(each, now) for each in abandoned}
        self._asked_at = {each: at for each, at in self._asked_at.items() if each in abandoned}
        due = [each for each, is_abandoned in abandoned.items() if is_abandoned or self._is_due(each, now)]
        if not due:
            return []
        asked = [
            each._replace(open_ms=int((now - self._since[each]) * 1000), is_abandoned=abandoned[each])
            for each in due
        ]
        outcomes = await self._ask(asked)
        self._asked_at |= dict.fromkeys(due, now)
        return [each for each, outcome in zip(due, outcomes, strict=True) if outcome is Outcome.ABORTED]

    def _is_due(self, inquiry: Inquiry, now: float) -> bool:
        age = now - self._since[inquiry]
        asked_at = self._asked_at.get(inquiry, self._since[inquiry])
        return now - asked_at >= INQUIRY_BACKOFF.clamp_s(age)
