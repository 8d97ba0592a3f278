"""Begins, commits and aborts a transaction, and tells its participants.

A commit first passes the buffered changes to the producer: records, then tables, then consumers' offsets.
It checks that the table keys it has read are unchanged, and asks the coordinator to commit.
Any failure on the way aborts.

`transaction.py` wraps a `Steps`, and `_transport/producer/transactional.py` talks to the brokers.
"""

from __future__ import annotations

from typing import Final

from millpond._core.producer.draft import current_draft
from millpond._core.producer.transaction import TransactionWrites
from millpond._transactions.acks import Acks
from millpond._transactions.buffer import Buffer
from millpond._transactions.offsets import ConsumerPart, Offsets
from millpond._transactions.participant import Commit, Participant
from millpond._transactions.parts import HasPart, ProducerPart, part_of, parts_in
from millpond._transactions.tables import TablePart
from millpond._transport.consumer.binding import check_not_stranded, forget_stranded
from millpond.wire.errors import (
    InvalidRequest,
    MillpondError,
    OperationTimeout,
    Outcome,
    ProducerFenced,
    TransactionAborted,
)

_CANCELLED: Final = OperationTimeout(what="a commit that was cancelled", timeout=0.0)
"""What participants are told if a commit in doubt has ended without an error of ours, as by a
cancellation.
"""


class Steps(Buffer):
    """The state of a `Transaction`: its buffered changes, as in any `Changes`, and the steps that end it."""

    def __init__(self, producer: ProducerPart, timeout: float | None) -> None:
        super().__init__(producer)
        self.acks: Final = Acks()
        self.is_decided = False
        """Whether the program has called `commit` or `abort`."""
        self.has_consumers = True
        """Whether the transaction covers the records that the caller's consumers have returned."""
        self.has_conflict = False
        """Whether the commit has failed because another producer changed a key that was read (rule 64)."""
        self._timeout = timeout
        self._writes: TransactionWrites | None = None
        """What the transaction has written to brokers. None until it has begun."""
        self._is_used = False

    def enter(self) -> None:
        """Mark the caller as inside the transaction, before the transaction has begun."""
        if self._is_used:
            raise InvalidRequest(
                reason="a transaction can be used only once; ask the producer for another one"
            )
        if current_draft(self.transactional) is not None:
            name = self.transactional.id
            raise InvalidRequest(reason=f"the caller is inside a transaction of {name!r}; they do not nest")
        self._is_used = True
        super().enter()

    async def begin(self) -> None:
        try:
            self._writes = await self.transactional.begin(self.draft, self._timeout)
            for each in self._participants():
                await each.begin(self._writes, self._timeout)
        except BaseException:  # re-raised; the abort redelivers the records that were read for it
            await self.abort()
            raise

    async def add_offsets(self, offsets: Offsets) -> None:
        await offsets.add_to(
            self.transactional, self.check_open(), self.transactional.deadline(self._timeout)
        )

    async def commit(self) -> None:
        writes = self.check_open()
        self.is_decided = True
        self._takes_changes = False
        deadline = self.transactional.deadline(self._timeout)
        try:
            await self._stage(Commit(self.producer, writes, self.draft, deadline))
            await self.transactional.commit(writes, deadline)
        except BaseException as error:  # also if this call is cancelled
            if writes.is_in_doubt:
                if isinstance(error, MillpondError):
                    error.outcome = Outcome.UNKNOWN
                for each in self._participants():
                    each.in_doubt(writes, error if isinstance(error, MillpondError) else _CANCELLED)
            await self.abort()
            raise
        self.close()
        for each in self._participants():
            each.committed(writes)
        writes.kept.clear()

    async def _stage(self, commit: Commit) -> None:
        """Write the buffered changes and the offsets of bound consumers.

        A MillpondError is only noted in `commit.writes`. The commit that follows raises it.
        """
        self.draft.enter()
        for table in self.tables():
            table.follow(commit.writes)
        try:
            for draft in [*self.draft.tables.values()]:
                # Records that are certain to be aborted would only make other transactions conflict.
                if draft.changed and draft.is_stale(draft.table.values().latest, {}):
                    raise self._conflict_in(draft.table, commit.writes)
            await self._write_calls(commit.deadline)
            for table in self.tables():
                await table.stage(commit)
            updated = self._send_updates(commit.writes)
            if self.has_consumers:  # offsets come last: a consumer may close while records are written
                check_not_stranded(self.transactional, commit.writes)
                for offsets in self._offsets():
                    await offsets.stage(commit)
            for table in updated:
                await self.producer.pipeline.flush(self.producer.connection.left_s(commit.deadline))
                if commit.writes.error is None and await table.has_conflict(commit):
                    raise self._conflict_in(table, commit.writes)
        except MillpondError as error:
            commit.writes.failed(error)

    def _send_updates(self, writes: TransactionWrites) -> list[TablePart]:
        """Return the tables that the transaction has both read and written. Their records are sent now, so
        that they travel while the offsets do.
        """
        read = [each.table for each in self.draft.tables.values() if each.read or each.listed is not None]
        unsettled = self.producer.pipeline.send_without_linger() if read else []
        written = {batch.queue.topic for batch in (*unsettled, *writes.kept)} & writes.followed
        return [table for table in read if table.topic in written]

    def _conflict_in(self, table: TablePart, writes: TransactionWrites) -> TransactionAborted:
        self.has_conflict = True
        writes.reason = (
            f"another producer has written a key that it read from table {table.topic!r}."
            " Run the transaction again, or use `producer.process`, which does so"
        )
        return TransactionAborted(transactional_id=self.transactional.id, reason=writes.reason)

    def may_abort(self) -> bool:
        """Whether there is something to abort: the program has not ended the transaction, or it is still open
        and no commit is in doubt.
        """
        writes = self._require_writes()
        return not self.is_decided or (self.transactional.has_open(writes) and not writes.is_in_doubt)

    async def abort(self) -> None:
        self.is_decided = True
        self.close()
        for each in self._participants(with_offsets=self.has_consumers):
            each.aborted(self.transactional, self._writes)
        if self._writes is not None:
            await self.transactional.abort(self._writes)
            self._writes.kept.clear()

    def explain(self, error: BaseException | None) -> None:
        """After an abort, replace a partition's ProducerFenced by an error that says why the producer was
        fenced.

        A partition does not know the reason. Other errors are left alone.
        """
        writes = self._require_writes()
        if isinstance(error, ProducerFenced) and isinstance(writes.error, ProducerFenced):
            deadline = self.transactional.deadline(self._timeout)
            raise self.transactional.why_aborted(writes, error, deadline) from error

    def close(self) -> None:
        super().close()
        if self.has_consumers:
            forget_stranded(self.transactional)

    def tables(self) -> list[TablePart]:
        """Return the tables that the transaction has changed, and the open ones of the producer's client."""
        # Include tables that were closed since: jobs that read from them have to notice the change.
        changed = [draft.table for draft in self.draft.tables.values() if draft.changed]
        following = [each for each in parts_in(self.producer.connection, TablePart) if each.is_following]
        return [*dict.fromkeys((*changed, *following))]

    def _offsets(self) -> list[Offsets]:
        """Return the offsets of the consumers that are bound to the producer, and of its client's other
        consumers.
        """
        consumers = parts_in(self.producer.connection, ConsumerPart)
        beside = (each.binding for each in consumers if not each.binding.is_closed)
        return [Offsets(each) for each in self.transactional.consumers | dict.fromkeys(beside)]

    def _participants(self, *, with_offsets: bool = True) -> list[Participant]:
        return [*self.tables(), *(self._offsets() if with_offsets else ()), self.acks]

    def _require_writes(self) -> TransactionWrites:
        if self._writes is None:
            raise InvalidRequest(reason="enter the transaction with `async with` first")
        return self._writes

    def check_open(self) -> TransactionWrites:
        """Return the transaction's writes. Raises InvalidRequest if it has not begun, or has ended."""
        writes = self._require_writes()
        if self.is_decided:
            raise InvalidRequest(reason=f"this transaction of {self.transactional.id!r} has ended")
        return writes


def steps_of(transaction: HasPart[Buffer]) -> Steps:
    """Return the state of a `Transaction`."""
    steps = part_of(transaction)
    assert isinstance(steps, Steps), "it is a transaction, not only its changes"
    return steps
