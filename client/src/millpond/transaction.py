"""Transactions, which commit a program's reads and writes atomically.

Create one with `producer.transaction()`, on a producer with a `transactional_id`.

`Transaction` is the public API. The steps from begin to commit are in `millpond._transactions`.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any, Self

from millpond._core.receipts import Receipt
from millpond._core.worker.messages import Message
from millpond._transactions.offsets import ConsumerPart, Offsets
from millpond._transactions.parts import AnyProducer, find_part, part_of
from millpond._transactions.steps import Steps
from millpond.changes import Changes
from millpond.consumer import Consumer
from millpond.receipts import Received
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import (
    InvalidConfig,
)

__all__ = ["Transaction"]


class Transaction(Changes):
    """An atomic set of writes, created by `Producer.transaction`.

    Use it in an `async with` block. It commits when the block exits, unless you have already called `commit`
    or `abort`, and aborts if the block raises an exception.

    The asyncio task that enters the block is inside the transaction, as are any tasks that it starts there.
    The producer rejects sends from other tasks.

    Readers see none of the transaction's records before the commit, unless they use
    `isolation="uncommitted"`, and all of them afterward. A transaction is aborted if it stays open for longer
    than the producer's `transaction_timeout`, or if one of its topics is deleted.

    A transaction requires `acks="all"`, and can span 20,000 partitions and 1,000 groups. An unused
    transactional ID expires after a week of cluster uptime. If the cluster's internal topics lose records, a
    producer gets `TransactionAborted` once, or `ProducerFenced` if it had only just acquired its ID.
    """

    _part: Steps

    def __init__(self, producer: AnyProducer, timeout: Duration | None) -> None:
        self._part = Steps(part_of(producer), in_seconds(timeout))

    async def __aenter__(self) -> Self:
        self._part.enter()
        await self._part.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._part.is_decided:
            return
        if kind is None:
            await self.commit()
            return
        await self.abort()
        self._part.explain(error)

    async def commit_offsets(self, consumer: Consumer[Any, Any]) -> None:
        """Add a group consumer's offsets to the transaction, covering all records that it has returned.

        From then on, the consumer commits nothing by itself, and after an abort it redelivers these records.
        If this call fails, the transaction cannot be committed.

        A consumer created with `producer=` does not need this call.

        Args:
            consumer: A consumer with a `group`. Unless it has `producer=`, create it with `commit="manual"`.

        Raises:
            CommitFenced: The group has reassigned one of the partitions to another member.
            InvalidConfig: The consumer has no `group`, or commits automatically without `producer=`.

        Note:
            Cancelling this call also prevents the commit. A transaction in `on_revoke` must call this method
            if the revoked partitions have uncommitted records.
        """
        self._part.check_open()
        if (part := find_part(consumer, ConsumerPart)) is None:
            raise InvalidConfig(key="group", reason="only a consumer with group= has offsets to commit")
        await self._part.add_offsets(Offsets(part.binding))

    def ack(self, message: Message[Any, Any] | Received) -> None:
        """Acknowledge a work queue message as part of the transaction.

        If the transaction aborts, the acknowledgement is undone, and you can nack the message or acknowledge
        it in the next transaction. A message that could not be deserialized is dead-lettered after the commit
        instead, so that it is not dropped unnoticed. To acknowledge it anyway, read its `error` first.

        This handles a few dozen messages per second. For higher throughput, use `Producer.process`.

        Args:
            message: A message from a worker or from `Client.receipts`.

        Raises:
            InvalidRequest: The message is already settled, or the transaction is not open.
        """
        writes = self._part.check_open()
        if isinstance(message, Received):
            writes.messages[Receipt.parse(message.receipt)] = message.topic
            return
        self._part.acks.add(message, writes)

    async def commit(self) -> None:
        """Commit the transaction now.

        When this returns, all of its records are visible to every reader.

        If an error's `outcome` is `unknown`, the commit may have succeeded. Consumers that are part of the
        transaction then raise the error too, and must be reopened.

        Raises:
            TransactionAborted: A record was not written, the transaction was open for too long, or another
                producer wrote a key that it read from a table that it changes.
            ProducerFenced: Another producer has taken over the transactional ID.
            OperationTimeout: The cluster did not respond in time.

        Note:
            The outcome is also unknown if this call is cancelled, for example by `asyncio.timeout`.
        """
        await self._part.commit()

    async def abort(self) -> None:
        """Abort the transaction now, discarding all its changes.

        This does nothing if the transaction has already ended.
        """
        if self._part.may_abort():
            await self._part.abort()
