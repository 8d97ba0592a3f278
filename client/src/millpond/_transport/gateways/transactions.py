"""Transactions of gateways' clients, whose state is in the cluster (rule 26). Any process can continue one.

A client gets an *identity*, which is a producer id and an epoch, and keeps it for all its transactions. Each
transaction also has a *name* of its own, of the same form, under which a gateway writes the client's batches
and offsets.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from millpond._core.cluster_view import TopicView
from millpond._transport.admin.transactions import list_transactions
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry, leader_of
from millpond._transport.gateways.producer import TransactionName
from millpond._transport.producer.end_stream import TRANSACTIONS
from millpond._transport.producer.transactional import ATTEMPT_SECONDS, coordinator_of
from millpond.v1 import transactions_pb2 as pb
from millpond.wire.errors import UnknownPartition
from millpond.wire.records.record import TopicPartition

CALL_SECONDS: Final = 8.0
"""How long a call may take. It is shorter than the time-outs after which gateways' clients ask again."""


class DelegatedTransaction(NamedTuple):
    """The name of an open transaction, and the `first_epoch` with which its batches are written."""

    name: TransactionName
    first_epoch: int


class TransactionStatus(NamedTuple):
    """A transactional id, and its open or latest transaction."""

    transactional_id: str
    identity: TransactionName
    timeout_ms: int
    began_ms: int | None
    """When the open transaction began, in ms since 1970. None if none is open."""
    partitions: tuple[TopicPartition, ...]
    last: str
    """How the transaction before has ended: `committed`, `aborted`, or empty if there was none."""
    used_ms: int
    """When the id was last taken, or a transaction began or ended."""


class ActiveProducer(NamedTuple):
    """A producer's latest batch in a partition, and the first offset of its open transaction."""

    producer_id: int
    epoch: int
    last_sequence: int
    timestamp: int
    transaction_offset: int | None


class DelegatedTransactions:
    """Calls about the transactions of gateways' clients. This object has no state.

    Calls raise ProducerFenced in two cases: the identity is not the latest one of the transactional id, and
    the error's facts then name the latest; or the cluster has aborted the transaction, and the client has not
    yet. They raise TransactionAborted if a `TransactionDelegate` holds the id.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection: Final = connection

    async def take(
        self, transactional_id: str, timeout_ms: int, before: TransactionName | None = None
    ) -> TransactionName:
        """Take a transactional id, abort what is open under it, and return the client's new identity.

        `before` is the identity that the client has had so far. A client that gives one cannot take the id
        back from another producer.
        """
        request = pb.DelegateRequest(
            transactional_id=transactional_id,
            timeout_ms=timeout_ms,
            before=None if before is None else _encode_name(before),
        )
        return _decode_name((await self._call_coordinator("Delegate", request)).identity)

    async def add(
        self,
        transactional_id: str,
        identity: TransactionName,
        partitions: Iterable[tuple[TopicView, int]] = (),
        groups: Iterable[str] = (),
        *,
        is_check: bool = False,
    ) -> DelegatedTransaction:
        """Add partitions and groups to the client's transaction, which begins when the first is added.

        `is_check`: add nothing, and raise InvalidRequest unless the transaction has all of them.
        """
        numbers: dict[bytes, list[int]] = {}
        for topic, number in partitions:
            if number < 0:
                raise UnknownPartition(topic=topic.name, partition=number, partitions=len(topic.partitions))
            numbers.setdefault(topic.topic_id, []).append(number)
        request = pb.AddToTransactionRequest(
            transactional_id=transactional_id,
            identity=_encode_name(identity),
            partitions=[pb.WrittenPartitions(topic_id=each, partitions=of) for each, of in numbers.items()],
            groups=groups,
            is_check=is_check,
            metadata_version=max(0, self._connection.view.version),
        )
        answer = await self._call_coordinator("Add", request)
        return DelegatedTransaction(_decode_name(answer.transaction), answer.first_epoch)

    async def end(self, transactional_id: str, identity: TransactionName, *, commit: bool) -> None:
        """Commit or abort the client's transaction. Raises InvalidRequest if none is open, unless the latest
        one has ended that way.

        This is tried once. By the time of a retry, the client might have ended the transaction elsewhere, and
        begun the next.
        """
        request = pb.FinishTransactionRequest(
            transactional_id=transactional_id, identity=_encode_name(identity), commit=commit
        )
        broker = coordinator_of(self._connection.view, transactional_id)
        await self._retry().call(broker, TRANSACTIONS, "Finish", request)

    async def statuses(self) -> list[TransactionStatus]:
        """Return all transactional ids that the caller may see, including those of the SDK's producers."""
        answers = await list_transactions(self._connection, self._connection.deadline(CALL_SECONDS))
        topics = {topic.topic_id: topic.name for topic in self._connection.view.topics.values()}
        written: dict[TransactionName, list[tuple[bytes, int]]] = {}
        for each in (each for answer in answers for each in answer.open):
            written.setdefault(_decode_name(each.transaction), []).append((each.topic_id, each.partition))
        found = {}
        for held in (each for answer in answers for each in answer.ids):
            identity = _decode_name(held.identity if held.HasField("identity") else held.transaction)
            places = [(topic.topic_id, number) for topic in held.added for number in topic.partitions]
            began_ms = held.began_ms if held.HasField("began_ms") else None
            if began_ms is None and (places := written.get(_decode_name(held.transaction), [])):
                began_ms = held.used_ms  # the SDK's producers do not announce a transaction
            partitions = tuple(TopicPartition(topics[one], number) for one, number in places if one in topics)
            found[held.transactional_id] = TransactionStatus(
                held.transactional_id,
                identity,
                held.timeout_ms,
                began_ms,
                partitions,
                held.last,
                held.used_ms,
            )
        return list(found.values())

    async def producers(self, topic: TopicView, partition: int) -> list[ActiveProducer]:
        """Return the producers that a partition remembers."""
        key = TopicPartition(topic.name, partition)
        request = pb.ListProducersRequest(topic_id=topic.topic_id, partition=partition)
        answer = await self._retry().call_routed(
            lambda view: leader_of(view, key), TRANSACTIONS, "ListProducers", request
        )
        return [
            ActiveProducer(
                each.producer_id,
                each.epoch,
                each.last_sequence,
                each.timestamp,
                each.transaction_offset if each.HasField("transaction_offset") else None,
            )
            for each in answer.producers
        ]

    def _retry(self) -> Retry:
        return Retry(self._connection, self._connection.deadline(CALL_SECONDS), attempt_s=ATTEMPT_SECONDS)

    async def _call_coordinator(self, method: str, request: Any) -> Any:
        return await self._retry().call_routed(
            lambda view: coordinator_of(view, request.transactional_id), TRANSACTIONS, method, request
        )


def _encode_name(name: TransactionName) -> pb.TransactionName:
    return pb.TransactionName(producer_id=name.producer_id, producer_epoch=name.epoch)


def _decode_name(name: pb.TransactionName) -> TransactionName:
    return TransactionName(name.producer_id, name.producer_epoch)
