"""Transactions: what a program reads and writes counts together, or not at all.

Made by `producer.transaction()`, for a producer with a `transactional_id`.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any, Final, Self

from millpond._core.consumer.share import Staged
from millpond._core.producer.transaction import TransactionWrites
from millpond._core.receipts import Receipt
from millpond._core.worker.messages import Message, Verdict
from millpond._transport.producer.transactional import Transactional
from millpond.consumer import Consumer
from millpond.group_consumer import GroupConsumer
from millpond.receipts import Received
from millpond.wire.errors import InvalidConfig, InvalidRequest, MillpondError, OperationTimeout, Outcome

_CANCELLED: Final = OperationTimeout(what="a commit that was cancelled", timeout=0.0)


class Transaction:
    """Commits at the end of its `async with` block, and aborts if the block raises an exception.

    Readers see nothing of it before it is committed, unless they ask for uncommitted records, and all of it
    after that. A transaction that is open for longer than the producer's `transaction_timeout` is aborted.
    """

    def __init__(self, transactional: Transactional | None, timeout: float | None) -> None:
        if transactional is None:
            raise InvalidConfig(
                key="transactional_id", reason="a producer needs one for transactions: client.producer(…)"
            )
        self._transactional = transactional
        self._timeout = timeout
        self._writes: TransactionWrites | None = None
        self._staged: list[tuple[GroupConsumer[Any, Any], Staged]] = []
        self._messages: list[Message[Any, Any]] = []

    async def __aenter__(self) -> Self:
        if self._writes is not None:
            raise InvalidRequest(
                reason="a transaction can be used only once; ask the producer for another one"
            )
        self._writes = await self._transactional.begin(self._transactional.deadline(self._timeout))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None:
            await self.abort()
        elif self._writes is not None and self._transactional.has_open(self._writes):
            await self.commit()

    async def commit_offsets(self, consumer: Consumer[Any, Any]) -> None:
        """Make it part of the transaction how far a consumer of a group has got: behind everything that it
        has handed out.

        From then on the consumer commits nothing by itself. If the transaction is aborted, it hands out these
        records again. Raises CommitFenced if the group has given a partition to another member. After
        any error, or if this call is cancelled, the transaction cannot be committed.
        """
        writes = self._begun()
        if not isinstance(consumer, GroupConsumer):
            raise InvalidConfig(key="group", reason="only a consumer with group= has offsets to commit")
        deadline = self._transactional.deadline(self._timeout)
        try:
            staged = await consumer._stage(deadline)  # noqa: SLF001 - its other half
            self._staged.append((consumer, staged))
            if staged.offsets:
                member, group = consumer._member, consumer._group  # noqa: SLF001 - as above
                await self._transactional.commit_offsets(writes, group, member, staged.offsets, deadline)
        except BaseException as error:  # also if it is cancelled: records must not count without offsets
            if not writes.is_ending:
                cancelled = InvalidRequest(reason="commit_offsets was cancelled")
                writes.failed(error if isinstance(error, MillpondError) else cancelled)
            raise

    def ack(self, message: Message[Any, Any] | Received) -> None:
        """Make it part of the transaction that a message of a work queue is done: one of a worker, or of
        `client.receipts`.

        If the transaction is aborted, the message is as unsettled as before: it can fail, or be acknowledged
        in the next one. Raises InvalidRequest if it is settled already.
        """
        writes = self._begun()
        if not self._transactional.has_open(writes) or writes.is_ending:
            raise InvalidRequest(reason="this transaction has ended")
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
        answer in time. Its `outcome` is then `unknown` if the transaction may have been committed after all;
        consumers that are part of it raise the error, too, and have to be opened again. The same is true if
        this call is cancelled, for instance by `asyncio.timeout`: the transaction may have been committed.
        """
        writes = self._begun()
        try:
            await self._transactional.commit(writes, self._transactional.deadline(self._timeout))
        except BaseException as error:  # also if this call is cancelled
            if writes.is_in_doubt:
                if isinstance(error, MillpondError):
                    error.outcome = Outcome.UNKNOWN
                cause = error if isinstance(error, MillpondError) else _CANCELLED
                for consumer, _ in self._staged:
                    consumer._is_lost_with(cause)  # noqa: SLF001 - as above
                self._staged.clear()
            self._go_back()
            raise
        self._staged.clear()
        for message in self._messages:
            message.committed()  # brokers know: the worker has it no more
        self._messages.clear()

    async def abort(self) -> None:
        """Abort now: nothing of the transaction will ever count."""
        writes = self._begun()
        if self._transactional.has_open(writes):
            self._go_back()
        await self._transactional.abort(writes)

    def _go_back(self) -> None:
        for message in self._messages:
            message.outcome = None
        self._messages.clear()
        staged, self._staged = self._staged, []
        for consumer, before in reversed(staged):
            consumer._go_back(before)  # noqa: SLF001 - as above

    def _begun(self) -> TransactionWrites:
        if self._writes is None:
            raise InvalidRequest(reason="enter the transaction with `async with` first")
        return self._writes
