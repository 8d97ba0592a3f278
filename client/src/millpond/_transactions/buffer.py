"""The changes of a transaction: buffered from any task or thread, and written when it commits.

`changes.py` fills a `Buffer`, and `steps.py` extends it to a whole transaction. `processing.py` gives each
job a buffer of its own, and merges those into one commit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from millpond._core.backoff import Deadline
from millpond._core.producer.draft import Draft
from millpond._transactions.parts import ProducerPart
from millpond._transactions.tables import TablePart
from millpond.wire.errors import (
    InvalidRequest,
)

CHANGES_MAX: Final = 1_000_000
"""The most changes in one transaction. They stay in memory until it ends, unlike the producer's own sends."""
SCHEDULED_TOGETHER: Final = 200
"""How many messages a commit schedules concurrently."""


class Buffer:
    """The state of a `Changes`. `below`: the changes that precede these in the same commit."""

    def __init__(self, producer: ProducerPart, below: Draft | None = None) -> None:
        self.producer = producer
        self.transactional = producer.transactions()
        self.draft: Draft = Draft(
            self.transactional, below, producer.connection.view.cluster_id, self.change_table
        )
        """The changes of tables, which the transaction's own reads see."""
        self.calls: list[Callable[[Deadline], Awaitable[object]]] = []
        """The calls that send records, or schedule or cancel messages with an id. The commit makes them in
        order.
        """
        self.unordered: list[Callable[[], Awaitable[object]]] = []
        """Calls that schedule messages without an id. None can replace another, so their order is free."""
        self._noted = 0
        """How many changes were counted so far."""
        self._takes_changes = False

    def enter(self) -> None:
        """Mark the calling task or thread as inside the transaction."""
        self._takes_changes = True
        self.draft.enter()

    def close(self) -> None:
        self._takes_changes = self.draft.is_open = False

    def change_table(self, table: TablePart, key: Any, value: Any) -> None:
        """Buffer a new value of a table's key. Raises InvalidRequest, and the error that has stopped the
        table.
        """
        self.count_change()
        # Such a caller's reads have not seen the transaction's changes, so an update could be lost.
        if not self.draft.has_caller:
            raise InvalidRequest(
                reason=f"this task or thread is not inside the transaction of {self.transactional.id!r},"
                " and its tables do not show it; start it there, a thread with `asyncio.to_thread`"
            )
        if (error := table.error()) is not None:  # the table's values are out of date
            raise error
        self.draft.of(table).changed[key] = value

    def count_change(self) -> None:
        """Count one more change. Raises InvalidRequest if the transaction takes none now, or has too many."""
        name = self.transactional.id
        if not self._takes_changes:
            raise InvalidRequest(reason=f"this transaction of {name!r} has not begun, or has ended")
        if self._noted >= CHANGES_MAX:
            raise InvalidRequest(reason=f"a transaction of {name!r} may have up to {CHANGES_MAX} changes")
        self._noted += 1

    def absorb(self, other: Buffer) -> bool:
        """Merge a job's changes into this buffer, and return whether they were merged.

        Nothing is merged if the job has read a table value that has changed since, or that this buffer
        overwrites.
        """
        drafts = other.draft.tables.values()
        for draft in drafts:
            if draft.is_stale(draft.table.values().latest, self.draft.of(draft.table).changed):
                return False
        for draft in drafts:
            self.draft.of(draft.table).absorb(draft, draft.table.values().latest)
        self.calls += other.calls
        self.unordered += other.unordered
        return True

    async def _write_calls(self, deadline: Deadline) -> None:
        """Pass the buffered records and scheduled messages to the producer."""
        for call in self.calls:
            await call(deadline)
        for at in range(0, len(self.unordered), SCHEDULED_TOGETHER):
            calls = (each() for each in self.unordered[at : at + SCHEDULED_TOGETHER])
            for result in await asyncio.gather(*calls, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
