"""The synchronous transaction, which runs the calls of the asyncio transaction in the event loop's thread.

`make docs` copies the docstrings of the methods here from the asyncio classes. Edit those.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any, Self

from millpond import transaction as asyncio_transaction
from millpond._core.worker.messages import Message
from millpond._runtime.loop_thread import LoopThread
from millpond._transactions.steps import steps_of
from millpond.receipts import Received
from millpond.sync.consumer import Consumer


class Transaction:
    """An atomic set of writes, created by `Producer.transaction`.

    Use it in a `with` block. It commits when the block exits, unless you have already called `commit` or
    `abort`, and aborts if the block raises an exception.

    The thread that enters the block is inside the transaction. The producer rejects sends from outside it.
    The transaction also has the methods of `Changes`: `send`, `schedule`, `cancel`, `set` and `delete`.

    Readers see none of the transaction's records before the commit, unless they use
    `isolation="uncommitted"`, and all of them afterward. A transaction is aborted if it stays open for longer
    than the producer's `transaction_timeout`, or if one of its topics is deleted.

    A transaction requires `acks="all"`, and can span 20,000 partitions and 1,000 groups. An unused
    transactional ID expires after a week of cluster uptime. If the cluster's internal topics lose records, a
    producer gets `TransactionAborted` once, or `ProducerFenced` if it had only just acquired its ID.
    """

    def __init__(self, inner: asyncio_transaction.Transaction, thread: LoopThread) -> None:
        self._inner = inner
        self._thread = thread
        self.send = inner.send
        """Stage a record to be sent when the transaction commits.

        Args:
            topic: The name of an existing topic.
            value: The record's value: bytes, or an object for the producer's `value_serializer`. `None` sends
                a tombstone.
            key: The record's key: bytes, or an object for the producer's `key_serializer`. By default,
                records with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs. Headers passed on
                from a received record or message lose its expiry and reply address; pass
                `dict(record.headers)` to keep those.
            partition: A partition number, or a function `(key, value, partitions)` that returns one. By
                default, the producer's `partitioner` or else the key decides, and a record without a key can
                go to any partition.
            timestamp: Milliseconds since the Unix epoch, or a timezone-aware `datetime`. Defaults to the time
                of the commit.
            priority: The work queue priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`.
                `None` means normal. Workers prefer urgent messages, but never starve a priority. Each
                priority except normal has its own topic, such as `emails.low`, which is created by its first
                message and deleted with the main topic.
            ttl: Seconds from this call until the message expires. Workers skip expired messages, but
                consumers still receive them.

        Raises:
            InvalidRequest: The transaction is not open, or already has 1,000,000 changes.
        """
        self.schedule = inner.schedule
        """Stage a message to be scheduled when the transaction commits.

        Pass exactly one of `delay`, `at`, `cron` and `every`.

        Args:
            topic: The name of an existing topic.
            value: The message's value: bytes, or an object for the producer's `value_serializer`.
            **options: Any of the following keyword arguments.
            delay: Seconds until the message is due, counted from when the commit writes it.
            at: When the message is due, as a timezone-aware `datetime` or in milliseconds since the Unix
                epoch. A time in the past means now.
            cron: A five-field cron expression, or a name such as `"@daily"`. The message repeats until it is
                cancelled, and missed runs are coalesced into one. Requires `id`.
            every: An interval in seconds, at least 1. Works like `cron`, with a run at each multiple of the
                interval since the Unix epoch. Requires `id`.
            timezone: The time zone for `cron`, as a name such as `"Europe/Paris"` or a `ZoneInfo`.
            ttl: Seconds from when the message, or each run, is due until it expires and workers skip it.
            id: The ID used to replace or cancel the message. Scheduling the same ID again replaces the
                pending message. By default, the broker generates one. A message with an `id` can overtake
                others that are due at about the same time.
            key: The message's key. Messages with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs.
            priority: The work queue priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`.
                `None` means normal.
            timeout: Seconds that the commit may wait for this write. Defaults to the client's timeout.

        Raises:
            InvalidRequest: The transaction is not open, or already has 1,000,000 changes.
        """
        self.cancel = inner.cancel
        """Stage the cancellation of a scheduled message, even one that this transaction scheduled.

        Args:
            topic: The topic that the message was scheduled for.
            id: The ID of the scheduled message.

        Raises:
            InvalidRequest: The transaction is not open, or already has 1,000,000 changes.
        """
        self.set = inner.set
        """Store a value in a table as part of the transaction.

        Reads inside the transaction see the new value immediately.

        Args:
            table: A `Table` from `Client.table`; not a lazy one.
            key: The key to set.
            value: The new value. To remove a key, use `delete`.

        Raises:
            TypeError: The key or the value is `None`.
            InvalidRequest: The caller is not inside the open transaction, or it already has 1,000,000
                changes.
        """
        self.delete = inner.delete
        """Remove a key from a table as part of the transaction.

        Args:
            table: A `Table` from `Client.table`; not a lazy one.
            key: The key to remove. It does not have to exist.

        Raises:
            TypeError: The key is `None`.
            InvalidRequest: The caller is not inside the open transaction, or it already has 1,000,000
                changes.
        """

    def __enter__(self) -> Self:
        steps = steps_of(self._inner)
        steps.enter()  # in the caller's thread, which is the one inside the transaction
        try:
            self._thread.run(steps.begin)
        except BaseException:  # also after an interrupt, the next transaction must get its turn
            self._thread.finish(steps.abort)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._thread.run(lambda: self._inner.__aexit__(kind, error, trace))

    def commit_offsets(self, consumer: Consumer[Any, Any]) -> None:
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
            If this call is interrupted, for example by Ctrl-C, abort the transaction.
        """
        consumer._check()  # noqa: SLF001 - a part of the same client
        self._thread.run(lambda: self._inner.commit_offsets(consumer._inner))  # noqa: SLF001 - as above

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
        self._thread.call(lambda: self._inner.ack(message))

    def commit(self) -> None:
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
            The outcome is also unknown if this call is interrupted, for example by Ctrl-C.
        """
        self._thread.run(self._inner.commit)

    def abort(self) -> None:
        """Abort the transaction now, discarding all its changes.

        This does nothing if the transaction has already ended.
        """
        self._thread.run(self._inner.abort)
