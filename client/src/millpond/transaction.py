"""Transactions: what a program reads and writes is committed together, or not at all.

Made by `producer.transaction()`, for a producer with a `transactional_id`.
"""

from __future__ import annotations

from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from millpond._core.durations import Duration, in_seconds
from millpond._core.producer.draft import current_draft
from millpond._core.producer.transaction import TransactionWrites
from millpond._core.receipts import Receipt
from millpond._core.retry import Deadline
from millpond._core.worker.messages import Message, Verdict
from millpond._transport.consumer.binding import Binding, check_not_stranded, forget_stranded
from millpond.changes import Changes
from millpond.consumer import Consumer
from millpond.group_consumer import GroupConsumer
from millpond.receipts import Received
from millpond.wire.errors import (
    InvalidConfig,
    InvalidRequest,
    MillpondError,
    OperationTimeout,
    Outcome,
    ProducerFenced,
)

if TYPE_CHECKING:
    from millpond.producer import Producer
    from millpond.table import Table

_CANCELLED: Final = OperationTimeout(what="a commit that was cancelled", timeout=0.0)


class Transaction(Changes):
    """A transaction, which commits at the end of its `async with` block.

    It aborts if the block raises an exception. A block that ends without an exception is committed, unless
    the program has called `commit` or `abort` itself.

    The task that enters the block is inside the transaction, and so are the tasks that it starts there. The
    producer refuses sends from other tasks.

    Readers see nothing of the transaction before it is committed, unless they ask for uncommitted records,
    and all of it after that. A transaction that is open for longer than the producer's `transaction_timeout`
    is aborted.
    """

    def __init__(self, producer: Producer[Any, Any], timeout: Duration | None) -> None:
        super().__init__(producer)
        self._timeout = in_seconds(timeout)
        self._writes: TransactionWrites | None = None
        self._is_used = False
        self._is_decided = False
        """Whether the program has called `commit` or `abort`."""
        self._has_consumers = True
        """Whether the transaction covers the records that the caller's consumers have returned."""
        self._messages: list[Message[Any, Any]] = []

    async def __aenter__(self) -> Self:
        self._enter()
        await self._begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_decided:
            return
        if kind is None:
            await self.commit()
            return
        await self.abort()
        writes = self._require_writes()
        if isinstance(error, ProducerFenced) and isinstance(writes.error, ProducerFenced):
            deadline = self._transactional.deadline(self._timeout)  # a partition does not know the reason
            raise self._transactional.why_aborted(writes, error, deadline) from error

    def _enter(self) -> None:
        """Mark the caller as inside the transaction, before the transaction has begun."""
        if self._is_used:
            raise InvalidRequest(
                reason="a transaction can be used only once; ask the producer for another one"
            )
        if current_draft(self._transactional) is not None:
            name = self._transactional.id
            raise InvalidRequest(reason=f"the caller is inside a transaction of {name!r}; they do not nest")
        self._is_used = True
        super()._enter()

    async def _begin(self) -> None:
        try:
            self._writes = await self._transactional.begin(self._draft, self._timeout)
            for table in self._tables():
                self._writes.followed.add(table.topic)
                if table._is_in_doubt:  # noqa: SLF001 - its other half
                    await table.catch_up(timeout=self._timeout)
        except BaseException:  # re-raised; the abort redelivers the records that were read for it
            await self._abort()
            raise

    async def commit_offsets(self, consumer: Consumer[Any, Any]) -> None:
        """Add a group consumer's offsets to the transaction, past all records that it has returned.

        A consumer with `producer=` does not need this. Any other should have `commit="manual"`: with "auto",
        a crash before the first call can skip records, and that call logs a warning.

        From then on the consumer commits nothing by itself, and after an abort it returns these records
        again. Raises CommitFenced if the group has given a partition to another member. After any error, or
        if this call is cancelled, the transaction cannot be committed.
        """
        self._check_open()
        if not isinstance(consumer, GroupConsumer):
            raise InvalidConfig(key="group", reason="only a consumer with group= has offsets to commit")
        await self._stage_offsets(consumer._binding, self._transactional.deadline(self._timeout))  # noqa: SLF001 - its other half

    async def _stage_offsets(self, binding: Binding, deadline: Deadline) -> None:
        writes = self._require_writes()
        try:
            await binding.stage(self._transactional, writes, deadline)
        except BaseException as error:  # also on cancellation: records must not be committed without offsets
            if not writes.is_ending:
                cancelled = InvalidRequest(reason="commit_offsets was cancelled")
                writes.failed(error if isinstance(error, MillpondError) else cancelled)
            raise

    def ack(self, message: Message[Any, Any] | Received) -> None:
        """Acknowledge a message of a worker or of `client.receipts` as part of the transaction.

        If the transaction is aborted, the message is unsettled again: it can fail, or be acknowledged in the
        next transaction. Raises InvalidRequest if it is settled already.
        """
        writes = self._check_open()
        if isinstance(message, Received):
            writes.messages[Receipt.parse(message.receipt)] = message.topic
            return
        if message.outcome is not None:
            raise InvalidRequest(reason=f"message {message.id} is settled already: {message.outcome}")
        message.outcome = Verdict.ACK
        self._messages.append(message)
        writes.messages[message.lease.receipt(message)] = message.topic

    async def commit(self) -> None:
        """Commit now. When this returns, every reader can see all records of the transaction.

        Raises TransactionAborted if a record was not written or the transaction took too long, ProducerFenced
        if another producer has taken the transactional id, and OperationTimeout if the cluster does not
        answer in time. The error's `outcome` is then `unknown` if the transaction may have been committed
        after all; consumers that are part of it raise the error, too, and have to be opened again. The same
        is true if this call is cancelled, for instance by `asyncio.timeout`: the transaction may have been
        committed.
        """
        writes = self._check_open()
        self._is_decided, self._takes_changes = True, False
        deadline = self._transactional.deadline(self._timeout)
        try:
            await self._write_changes_and_offsets(writes, deadline)
            await self._transactional.commit(writes, deadline)
        except BaseException as error:  # also if this call is cancelled
            if writes.is_in_doubt:
                self._mark_outcome_unknown(writes, error)
            await self._abort()
            raise
        self._close()
        for table in self._tables():
            table._take_own(writes.kept)  # noqa: SLF001 - its other half
        writes.kept.clear()
        for binding in self._bindings():
            binding.has_committed(writes)
        for message in self._messages:
            message.committed()  # the commit settled it on the broker, so the worker forgets it
        self._messages.clear()

    async def _write_changes_and_offsets(self, writes: TransactionWrites, deadline: Deadline) -> None:
        """Write the buffered changes and the offsets of bound consumers. The commit raises any refusal."""
        self._draft.enter()
        writes.followed.update(table.topic for table in self._tables())
        try:
            await self._write_changes(deadline)
            if self._has_consumers:
                check_not_stranded(self._transactional, writes)
            for binding in self._bindings() if self._has_consumers else ():
                if binding.is_declared and binding.belongs_to(self._transactional):
                    await self._stage_offsets(binding, deadline)
        except MillpondError as error:
            writes.failed(error)

    def _mark_outcome_unknown(self, writes: TransactionWrites, error: BaseException) -> None:
        if isinstance(error, MillpondError):
            error.outcome = Outcome.UNKNOWN
        for binding in self._bindings():
            binding.is_in_doubt(writes, error if isinstance(error, MillpondError) else _CANCELLED)
        for table in self._tables():
            table._doubts += any(batch.queue.topic == table.topic for batch in writes.kept)  # noqa: SLF001 - its other half

    async def abort(self) -> None:
        """Abort now, discarding everything in the transaction. Does nothing if the transaction has ended."""
        writes = self._require_writes()
        if not self._is_decided or (self._transactional.has_open(writes) and not writes.is_in_doubt):
            await self._abort()

    async def _abort(self) -> None:
        self._is_decided = True
        self._close()
        for message in self._messages:
            message.outcome = None
        self._messages.clear()
        for binding in self._bindings() if self._has_consumers else ():
            binding.has_aborted(self._transactional, self._writes)
        if self._writes is not None:
            await self._transactional.abort(self._writes)
            self._writes.kept.clear()

    def _close(self) -> None:
        super()._close()
        if self._has_consumers:
            forget_stranded(self._transactional)

    def _bindings(self) -> list[Binding]:
        """Return the bindings of all consumers that the transaction may concern."""
        children = self._producer._connection.children.values()  # noqa: SLF001 - its other half
        beside = (child._binding for child in children if isinstance(child, GroupConsumer))  # noqa: SLF001 - as above
        return [*(self._transactional.consumers | dict.fromkeys(beside))]

    def _tables(self) -> list[Table[Any, Any]]:
        """Return the open tables of the producer's client, and those that the transaction has used."""
        children = self._producer._connection.children.values()  # noqa: SLF001 - its other half
        following = (each for each in children if getattr(each, "_is_following", False))
        # Include tables that were closed since: jobs that read from them have to notice the change.
        changed = (draft.table for draft in self._draft.tables.values() if draft.changed)
        used = (each for each in changed if each._values.is_read)  # noqa: SLF001 - as above
        found: dict[int, Any] = {id(each): each for each in (*following, *used)}
        return [*found.values()]

    def _require_writes(self) -> TransactionWrites:
        if self._writes is None:
            raise InvalidRequest(reason="enter the transaction with `async with` first")
        return self._writes

    def _check_open(self) -> TransactionWrites:
        writes = self._require_writes()
        if self._is_decided:
            raise InvalidRequest(reason=f"this transaction of {self._transactional.id!r} has ended")
        return writes
