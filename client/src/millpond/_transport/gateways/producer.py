"""`TransactionDelegate`: holds a transactional id for a gateway's client, and ends that client's
transactions.

A gateway that writes batches as its clients have encoded them cannot use `producer.transaction()`. From the
delegate it gets the *name* under which to write the batches of the next transaction: a producer id and an
epoch, in which sequence numbers begin with 0 in each partition. At the end, the gateway says which partitions
and groups were part of the transaction.

It is public in `millpond.gateways`. The Kafka gateway uses `transactions` instead, which keeps this state in
the cluster. Programs use `client.producer(transactional_id=…)`.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry
from millpond._transport.producer.end_stream import TRANSACTIONS
from millpond._transport.producer.transactional import ATTEMPT_SECONDS, coordinator_of
from millpond.v1 import transactions_pb2 as pb
from millpond.wire.errors import (
    ProducerFenced,
    TransactionAborted,
)
from millpond.wire.records.record import TopicPartition


class TransactionName(NamedTuple):
    """The producer id and epoch in the batch headers of one transaction."""

    producer_id: int
    epoch: int


class TransactionDelegate:
    """Holds a transactional id for a gateway's client, and ends that client's transactions."""

    def __init__(
        self, connection: Connection, transactional_id: str, timeout_ms: int, before: TransactionName | None
    ) -> None:
        self.id: Final = transactional_id
        self.name: TransactionName | None = None
        """The name of the open or next transaction. None until `take` is called, and when it has to be called
        again.
        """
        self._connection: Final = connection
        self._timeout_ms = timeout_ms
        self._instance = uuid.uuid4().hex if before is None else _instance_of(before)
        """The text by which the coordinator tells this holder of the id from others."""
        self._has_taken = before is not None
        """Whether this instance has held the id. It may then not take the id back from another producer."""
        self._topic_ids: dict[str, bytes] = {}
        """The ids of the open transaction's topics, as they were when the topics were added."""

    def add_topics(self, topics: Iterable[str]) -> None:
        """Register topics that the transaction will write to. Deleting one before its end aborts it."""
        known = self._connection.view.topics
        for name in known.keys() & topics:
            self._topic_ids.setdefault(name, known[name].topic_id)

    async def take(self, *, timeout: float | None = None) -> TransactionName:
        """Take the id from the producer that had it, and abort what is open under it. Return the next name.

        The first name that a delegate gets identifies the producer: given that name as `before`, another
        delegate continues in its place, in any process. Raises ProducerFenced if another producer has taken
        the id since.
        """
        if self._has_taken:
            return await self._take_once(timeout)
        name = await self._take_once(timeout)
        while True:
            # Take the id once more, with an instance that is derived from the name that this will return. A
            # later delegate can then derive the same instance from `before`. The name is the next epoch,
            # unless the epochs start over; in that case, try again.
            expected = TransactionName(name.producer_id, name.epoch + 1)
            self._instance = _instance_of(expected)
            self._has_taken = False
            name = await self._take_once(timeout)
            if name == expected:
                return name

    async def _take_once(self, timeout: float | None) -> TransactionName:
        self.name = None
        self._topic_ids = {}
        request = pb.TakeTransactionalIdRequest(
            transactional_id=self.id,
            instance=self._instance,
            timeout_ms=self._timeout_ms,
            is_again=self._has_taken,
        )
        answer = await self._call_coordinator("Take", request, timeout)
        self._has_taken = True
        self.name = TransactionName(answer.next.producer_id, answer.next.producer_epoch)
        return self.name

    async def end(
        self,
        partitions: Collection[TopicPartition],
        groups: Iterable[str] = (),
        *,
        commit: bool,
        timeout: float | None = None,
    ) -> None:
        """End the transaction. `partitions` are all that a batch of it was sent to, acknowledged or not.

        May be called again if the outcome is unknown. Raises TransactionAborted if the transaction took too
        long, and ProducerFenced if another producer has taken the id. If `name` is None after a successful
        call, the transaction has ended, but another producer has taken the id since.
        """
        name = self.name
        view = self._connection.view
        assert name is not None, "it was taken"
        numbers: dict[bytes, list[int]] = {}
        self.add_topics(key.topic for key in partitions)
        for key in sorted(partitions):
            if key.topic in self._topic_ids:
                numbers.setdefault(self._topic_ids[key.topic], []).append(key.partition)
        request = pb.EndTransactionRequest(
            transactional_id=self.id,
            instance=self._instance,
            transaction=pb.TransactionName(producer_id=name.producer_id, producer_epoch=name.epoch),
            commit=commit,
            written=[pb.WrittenPartitions(topic_id=each, partitions=of) for each, of in numbers.items()],
            metadata_version=max(0, view.version),
            groups=groups,
        )
        try:
            answer = await self._call_coordinator("End", request, timeout)
        except (TransactionAborted, ProducerFenced):
            self.name = None
            raise
        following = answer.next
        self._topic_ids = {}
        self.name = (
            TransactionName(following.producer_id, following.producer_epoch)
            if answer.HasField("next")
            else None
        )

    async def _call_coordinator(self, method: str, request: Any, timeout: float | None) -> Any:
        """Return the coordinator's answer, waiting for its failover."""
        deadline = self._connection.deadline(timeout)
        what = "the coordinator of a transaction"
        retry = Retry(self._connection, deadline, attempt_s=ATTEMPT_SECONDS, timeout_of=what)
        return await retry.call_routed(
            lambda view: coordinator_of(view, self.id), TRANSACTIONS, method, request
        )


def _instance_of(first: TransactionName) -> str:
    """Derive the instance id that a producer sends to brokers from its first name."""
    return f"{first.producer_id}.{first.epoch}"
