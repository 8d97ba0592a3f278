"""Transactions: what a program reads and writes is committed together, or not at all.

Made by `producer.transaction()`, for a producer with a `transactional_id`.

`Transaction` is the public face. The steps from its begin to its commit are in `millpond._transactions`.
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
    """A transaction, which commits at the end of its `async with` block.

    It aborts if the block raises an exception. A block that ends without an exception is committed, unless
    the program has called `commit` or `abort` itself.

    The task that enters the block is inside the transaction, and so are the tasks that it starts there. The
    producer refuses sends from other tasks.

    Readers see nothing of the transaction before it is committed, unless they ask for uncommitted records,
    and all of it after that. A transaction that is open for longer than the producer's `transaction_timeout`
    is aborted. So is one whose topic is deleted.

    A transaction needs `acks="all"`, and can span 20,000 partitions and 1,000 groups. A transactional id is
    forgotten after a week of the cluster's uptime without use. If the cluster's internal topics lose records,
    a producer gets TransactionAborted once, or ProducerFenced if it had only just taken its id.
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
        """Add a group consumer's offsets to the transaction, past all records that it has returned.

        A consumer with `producer=` does not need this. Any other should have `commit="manual"`: with "auto",
        a crash before the first call can skip records, and that call logs a warning.

        From then on the consumer commits nothing by itself, and after an abort it returns these records
        again. Raises CommitFenced if the group has given a partition to another member. After any error, or
        if this call is cancelled, the transaction cannot be committed.

        In `on_revoke`, a transaction has to call this if the revoked partitions have uncommitted records.
        """
        self._part.check_open()
        if (part := find_part(consumer, ConsumerPart)) is None:
            raise InvalidConfig(key="group", reason="only a consumer with group= has offsets to commit")
        await self._part.add_offsets(Offsets(part.binding))

    def ack(self, message: Message[Any, Any] | Received) -> None:
        """Acknowledge a message of a worker or of `client.receipts` as part of the transaction.

        If the transaction is aborted, the message is unsettled again: it can fail, or be acknowledged in the
        next transaction. Raises InvalidRequest if it is settled already. A message that failed to deserialize
        is dead-lettered after the commit, unless its `error` was checked first.

        This manages some dozens of messages a second. For more, use `Producer.process`.
        """
        writes = self._part.check_open()
        if isinstance(message, Received):
            writes.messages[Receipt.parse(message.receipt)] = message.topic
            return
        self._part.acks.add(message, writes)

    async def commit(self) -> None:
        """Commit now. When this returns, every reader can see all records of the transaction.

        Raises TransactionAborted if a record was not written or the transaction took too long, ProducerFenced
        if another producer has taken the transactional id, and OperationTimeout if the cluster does not
        answer in time.

        If the transaction may have been committed after all, the error's `outcome` is `unknown`. The
        consumers that are part of the transaction then raise the error too, and have to be opened again. The
        outcome is also unknown if this call is cancelled, for instance by `asyncio.timeout`.
        """
        await self._part.commit()

    async def abort(self) -> None:
        """Abort now, discarding everything in the transaction. Does nothing if the transaction has ended."""
        if self._part.may_abort():
            await self._part.abort()
