"""A transaction's scheduled messages and cancellations. They take effect at the commit (rule S4).

A `Staging` is created when a transaction first needs one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from millpond._core.backoff import Deadline
from millpond._core.producer.partition_queue import Identity
from millpond._core.producer.transaction import TransactionWrites
from millpond._transport.connection.connection import Connection
from millpond._transport.producer.scheduling import Scheduler
from millpond.v1 import schedules_pb2 as pb
from millpond.wire.errors import MillpondError, OperationTimeout, TransactionAborted
from millpond.wire.schedules import SCHEDULED_TOPIC


class Staging:
    """Sends one transaction's scheduled messages and cancellations, and tracks the calls in flight."""

    def __init__(
        self, connection: Connection, writes: TransactionWrites, identity: Identity, transactional_id: str
    ) -> None:
        self._connection = connection
        self._writes = writes
        self._transactional_id = transactional_id
        self._scheduler = Scheduler(connection, identity)
        # By topic id and message id: whether the message will exist after what this transaction has done so
        # far.
        self._will_exist: dict[tuple[bytes, str], bool] = {}
        self._calls: set[asyncio.Future[None]] = set()
        self._has_ended = False

    @contextmanager
    def call(self) -> Iterator[None]:
        """Mark a `schedule` or `cancel` call as in flight, so that a commit waits for it."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._calls.add(done)
        try:
            yield
        finally:
            self._calls.remove(done)
            done.set_result(None)

    async def settled(self, deadline: Deadline) -> None:
        """Wait for the calls that are under way. Raises OperationTimeout."""
        if self._calls:
            await asyncio.wait(self._calls, timeout=self._connection.left_s(deadline))
        if self._calls:
            raise OperationTimeout(what="scheduling in a transaction", timeout=deadline.timeout)

    def end(self) -> None:
        """Note that the transaction has ended. Calls still in flight fail, since it was aborted."""
        self._has_ended = True

    async def schedule(self, topic: str, message: pb.MessageToSchedule, deadline: Deadline) -> pb.ScheduledId:
        """As `Scheduler.schedule`. After any error the transaction cannot be committed: the message may be
        part of it or not.
        """
        self._check_not_aborted()
        writes = self._writes
        writes.scheduled[message.topic_id] = None
        partition = self._scheduler.partition_for(topic, message)
        try:
            answer = await self._scheduler.schedule_in(partition, topic, message, deadline)
            # The commit names the client's metadata version, which must already include `__scheduled`.
            scheduled_topic = await self._connection.topic(SCHEDULED_TOPIC, deadline)
        except BaseException as error:  # of any kind, also a cancellation; re-raised
            cancelled = self._aborted_error("a call that schedules was cancelled")
            writes.failed(error if isinstance(error, MillpondError) else cancelled)
            raise
        self._check_not_aborted()
        writes.partitions[scheduled_topic.topic_id, partition] = None
        # The answer has no leader epoch, so the one in the metadata stands in for it.
        writes.acknowledged_in(
            scheduled_topic.topic_id, partition, scheduled_topic.partitions[partition].leader_epoch
        )
        # The coordinator's answer knows only committed messages. This transaction's earlier calls override
        # it.
        message_key = message.topic_id, answer.id
        answer.replaced = self._will_exist.get(message_key, answer.replaced)
        self._will_exist[message_key] = not message.cancel
        return answer

    def _check_not_aborted(self) -> None:
        if self._has_ended:
            raise self._aborted_error("the program has aborted it")
        if self._writes.error is not None:
            raise self._aborted_error(f"part of it has failed: {self._writes.error}")

    def _aborted_error(self, reason: str) -> TransactionAborted:
        return TransactionAborted(transactional_id=self._transactional_id, reason=reason)
