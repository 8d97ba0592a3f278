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

    async def find_aborted(self, still_open: Iterable[Inquiry]) -> list[Inquiry]:
        """Ask about the transactions whose turn has come, and return the aborted ones.

        `still_open`: all transactions that are open now, with `open_ms` 0. All others are forgotten. An
        abandoned transaction is asked about in every call, without a pause.
        """
        now = self._clock.monotonic()
        is_abandoned = {inquiry._replace(is_abandoned=False): inquiry.is_abandoned for inquiry in still_open}
        self._since = {inquiry: self._since.get(inquiry, now) for inquiry in is_abandoned}
        self._asked_at = {inquiry: at for inquiry, at in self._asked_at.items() if inquiry in is_abandoned}
        due = [inquiry for inquiry in is_abandoned if is_abandoned[inquiry] or self._is_due(inquiry, now)]
        if not due:
            return []
        questions = []
        for inquiry in due:
            open_ms = int((now - self._since[inquiry]) * 1000)
            questions.append(inquiry._replace(open_ms=open_ms, is_abandoned=is_abandoned[inquiry]))
        outcomes = await self._ask(questions)
        self._asked_at |= dict.fromkeys(due, now)
        return [inquiry for inquiry, outcome in zip(due, outcomes, strict=True) if outcome is Outcome.ABORTED]

    def _is_due(self, inquiry: Inquiry, now: float) -> bool:
        age = now - self._since[inquiry]
        asked_at = self._asked_at.get(inquiry, self._since[inquiry])
        return now - asked_at >= INQUIRY_BACKOFF.clamp_s(age)
