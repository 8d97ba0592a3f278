"""A unary call to one dispatcher: it waits until the state is loaded, and until its change is stored.

The call joins the dispatcher like a worker's stream. So the dispatcher keeps running during the call, and
passes it the answers to its changes. Despite the name, administrators' calls work this way too.

The calls are made by `service.py`, `single_messages.py` and `transactions.py`.
"""

from __future__ import annotations

import asyncio
from itertools import count
from types import TracebackType
from typing import Final, Self

from millpond.wire.errors import MillpondError
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Answer, Changed
from millpond_broker.queues.dispatcher import Dispatcher
from millpond_broker.queues.flush_timer import AT_ONCE_MS

_numbers: Final = count(1)


class ReceiptCall:
    """Acts as a `WorkerSubscription` inside an `async with` block. The caller sets the deadline."""

    def __init__(self, dispatcher: Dispatcher, messages_max: int = 0) -> None:
        """`messages_max`: how many messages the call waits for."""
        self.worker = f"call #{next(_numbers)}"
        self.caller: Final = (self, 0)
        """Identifies this call in the changes to store, so that their answers come back here."""
        self._dispatcher = dispatcher
        self.credit = messages_max
        self._answers: list[Answer] = []
        self._error: MillpondError | None = None
        self._changed = asyncio.Event()

    async def __aenter__(self) -> Self:
        self._dispatcher.join(self)
        return self

    async def __aexit__(
        self, _kind: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        self._dispatcher.leave(self)

    async def wait_for_table(self) -> LeaseTable:
        """Wait until the dispatcher has loaded its lease table, and return the table."""
        while self._dispatcher.table is None:
            await self.wait_for_notification()
        return self._dispatcher.table

    async def answers(self, count: int = 1, *, is_urgent: bool = False) -> list[Answer]:
        """Wait until `count` changes that were made with `caller` are stored, and return their answers.

        `is_urgent`: store them immediately, even if other calls could share the write.
        """
        with self._dispatcher.awaiting_calls.one_more() as interval_ms:
            self._dispatcher.hurry(AT_ONCE_MS if is_urgent else interval_ms)
            self._dispatcher.wake()
            while len(self._answers) < count:
                await self.wait_for_notification()
        return self._answers

    async def wait_until_stored(self, table: LeaseTable) -> None:
        """Wait until all changes so far are stored, by adding an empty answer to the next step."""
        table.changes.answer_when_stored(Changed(self.caller, 0, 0))
        answers = await self.answers()
        answers.clear()  # so that the next wait counts from 0

    async def wait_for_notification(self) -> None:
        """Wait for the next notification from the dispatcher. Raises the error that has ended the call."""
        if self._error is not None:
            raise self._error
        self._changed.clear()
        await self._changed.wait()
        if self._error is not None:
            raise self._error

    # --- called by the dispatcher ---------------------------------------------------------------------

    def ready(self) -> int:
        """Wake the call, since there may be messages or a table, and return how many messages it wants."""
        self._changed.set()
        return self.credit

    async def store_order(self) -> None:
        """Do nothing: a call asks for no order."""

    def settled(self, answer: Answer) -> None:
        self._answers.append(answer)
        self._changed.set()

    def cancelled(self, ticket: int, offset: int) -> None:
        """Do nothing: a call holds no lease of a worker."""

    def end(self, error: MillpondError) -> None:
        self._error = error
        self._changed.set()
