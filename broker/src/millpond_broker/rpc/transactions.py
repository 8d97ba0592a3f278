"""The gRPC handlers of TransactionService: transactional ids, commits and aborts.

`Take`, `End` and `EndEach` serve the SDK (rule 20). `Delegate`, `Add` and `Finish` serve Kafka clients,
through their gateways (rule 26). `transactions/coordinator.py` decides, and `rpc/server.py` registers the
service.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import grpc

from millpond.v1 import transactions_pb2 as pb
from millpond.wire.errors import BrokerNotReady, Forbidden, InvalidRequest, UnknownTopic
from millpond.wire.partitioner import partition_for
from millpond_broker.access.context import current
from millpond_broker.broker import Broker
from millpond_broker.core.access.principal import ANONYMOUS
from millpond_broker.core.cluster.internal_topics import GROUPS, SCHEDULED, check_not_internal
from millpond_broker.core.transactions import requests as r
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.machine import PARTITION_MAYBE_LOST
from millpond_broker.core.transactions.state import Part
from millpond_broker.rpc.calls import Context, Exchange, bidi, unary
from millpond_broker.rpc.gate import gate, sees_cluster, sees_topic, topics_admitted
from millpond_broker.transactions.coordinator import Transactions
from millpond_broker.transactions.open_transactions import OpenTransaction

INSTANCE_CHARACTERS_MAX = 64


class TransactionService:
    """Serves producers with a transactional id, and administrators of transactions."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "Take": unary(pb.TakeTransactionalIdRequest, self._take_transactional_id),
            "End": unary(pb.EndTransactionRequest, self._end),
            "EndEach": bidi(self._end_each),
            "List": unary(pb.ListTransactionsRequest, self._list),
            "Abort": unary(pb.AbortTransactionRequest, self._abort),
            "Delegate": unary(pb.DelegateRequest, self._delegate),
            "Add": unary(pb.AddToTransactionRequest, self._add),
            "Finish": unary(pb.FinishTransactionRequest, self._finish),
            "ListProducers": unary(pb.ListProducersRequest, self._list_producers),
        }

    @property
    def _transactions(self) -> Transactions:
        return self._broker.transactions()

    async def _take_transactional_id(
        self, request: pb.TakeTransactionalIdRequest
    ) -> pb.TakeTransactionalIdResponse:
        if not 0 < len(request.instance) <= INSTANCE_CHARACTERS_MAX:
            raise InvalidRequest(
                reason=f"the name of an instance must have 1 to {INSTANCE_CHARACTERS_MAX} characters"
            )
        transactions = self._transactions
        name = request.transactional_id
        taken = await transactions.of(name).take(
            r.Take(
                name,
                request.instance,
                request.timeout_ms,
                transactions.new_producer_id(name),
                request.is_again,
                _new_owner(name),
                current().client_id,
                current().address,
            )
        )
        return pb.TakeTransactionalIdResponse(next=_transaction_name(taken))

    async def _end_each(self, context: Context) -> None:
        async with self._broker.stream(Exchange) as stream:
            await stream.run(context, pb.EndTransactionRequest, self._end)

    async def _end(self, request: pb.EndTransactionRequest) -> pb.EndTransactionResponse:
        """Commit or abort a transaction, and return the name of the producer's next one."""
        admit = topics_admitted()
        for topic in request.written:
            if topic.topic_id == SCHEDULED.topic_id:  # the rights were checked for each message
                continue
            check_not_internal(topic.topic_id)
            if admit is not None:
                with suppress(UnknownTopic):  # the topic was deleted meanwhile, with its records
                    admit(topic.topic_id)
        if request.metadata_version > self._broker.metadata().version:
            # This broker would mistake a new topic for a deleted one, and never write its markers.
            raise BrokerNotReady(reason="this broker does not know the latest topics yet")
        transactions = self._transactions
        name = request.transactional_id
        transaction = _transaction_of(request.transaction)
        coordinator = transactions.of(name)
        # A producer may ask before its last batches are acknowledged, if this broker leads them (rule 20).
        for topic in request.written:
            for partition, records in zip(topic.partitions, topic.records, strict=False):
                if records:
                    await transactions.acknowledged(topic.topic_id, partition, transaction, records)
        parts = [Part(topic.topic_id.hex(), tuple(topic.partitions)) for topic in request.written]
        parts += [
            Part(queue.topic_id.hex(), tuple(queue.partitions), queue.group) for queue in request.acknowledged
        ]
        following = await coordinator.end(
            r.End(
                name,
                request.instance,
                transaction,
                request.commit,
                transactions.new_producer_id(name),
                tuple(parts),
                tuple(request.groups),
                request.metadata_version,
                refusal=self._why_not_committable(request),
            )
        )
        if following is None:
            return pb.EndTransactionResponse()
        return pb.EndTransactionResponse(next=_transaction_name(following))

    def _why_not_committable(self, request: pb.EndTransactionRequest) -> str:
        """Return why a part of the transaction may be gone (rule 20); empty if nothing suggests that."""
        topic_ids = [topic.topic_id for topic in request.written]
        topic_ids += [queue.topic_id for queue in request.acknowledged]
        if not self._transactions.has_topics(topic_ids):
            return "one of its topics was deleted meanwhile"
        for topic in request.written:
            for number, leader_epoch in zip(topic.partitions, topic.leader_epochs, strict=False):
                is_known = leader_epoch >= 0
                if is_known and self._transactions.may_have_lost(topic.topic_id, number, leader_epoch):
                    return PARTITION_MAYBE_LOST
        for group, leader_epoch in zip(request.groups, request.group_epochs, strict=False):
            number = partition_for(group.encode(), GROUPS.partitions)
            if self._transactions.may_have_lost(GROUPS.topic_id, number, leader_epoch):
                return f"the coordinator of group {group!r} may have lost its offsets meanwhile"
        return ""

    async def _delegate(self, request: pb.DelegateRequest) -> pb.DelegateResponse:
        transactions = self._transactions
        name = request.transactional_id
        identity = await transactions.of(name).delegate(
            r.Delegate(
                name,
                request.timeout_ms,
                transactions.new_producer_id(name),
                _transaction_of(request.before) if request.HasField("before") else None,
                _new_owner(name),
                current().client_id,
                current().address,
            )
        )
        return pb.DelegateResponse(identity=_transaction_name(identity))

    async def _add(self, request: pb.AddToTransactionRequest) -> pb.AddToTransactionResponse:
        admit = topics_admitted()
        name = request.transactional_id
        if not request.is_check:  # a check adds nothing
            if request.metadata_version > self._broker.metadata().version:
                raise BrokerNotReady(reason="this broker does not know the latest topics yet")
            for topic in request.partitions:
                check_not_internal(topic.topic_id)
                if admit is not None:
                    admit(topic.topic_id)
        added = await self._transactions.of(name).add(
            r.Add(
                name,
                _transaction_of(request.identity),
                _owner_name(),
                tuple(Part(topic.topic_id.hex(), tuple(topic.partitions)) for topic in request.partitions),
                tuple(request.groups),
                request.metadata_version,
                request.is_check,
                self._transactions.new_producer_id(name),
            )
        )
        return pb.AddToTransactionResponse(
            transaction=_transaction_name(added.transaction), first_epoch=added.first_epoch
        )

    async def _finish(self, request: pb.FinishTransactionRequest) -> pb.FinishTransactionResponse:
        transactions = self._transactions
        name = request.transactional_id
        identity = _transaction_of(request.identity)
        await transactions.of(name).finish(
            r.Finish(name, identity, _owner_name(), request.commit, transactions.new_producer_id(name))
        )
        return pb.FinishTransactionResponse()

    async def _list_producers(self, request: pb.ListProducersRequest) -> pb.ListProducersResponse:
        producers = self._transactions.producers(request.topic_id, request.partition)
        return pb.ListProducersResponse(
            producers=[pb.ActiveProducer(**producer._asdict()) for producer in producers]
        )

    async def _list(self, request: pb.ListTransactionsRequest) -> pb.ListTransactionsResponse:
        ids = await self._transactions.list(request.partitions)
        sees_all = sees_cluster()
        own = _owner_name()
        return pb.ListTransactionsResponse(
            ids=[_transactional_id_message(listed) for listed in ids if sees_all or listed.principal == own],
            open=[
                _open_transaction_message(transaction)
                for transaction in self._transactions.open.find_all()
                if sees_topic(transaction.partition.name.topic)
            ],
        )

    async def _abort(self, request: pb.AbortTransactionRequest) -> pb.AbortTransactionResponse:
        transactions = self._transactions
        name = request.transactional_id
        transaction = None
        if request.HasField("transaction"):
            transaction = _transaction_of(request.transaction)
        await transactions.of(name).abort(r.Abort(name, transactions.new_producer_id(name), transaction))
        return pb.AbortTransactionResponse()


def _owner_name() -> str:
    """Return the principal that owns the caller's transactional ids; empty without security."""
    principal = current().principal
    return "" if principal is ANONYMOUS else principal.name


def _new_owner(transactional_id: str) -> str:
    """Return the owner of a transactional id that the caller takes.

    Raises Forbidden if the caller has no right that a transaction could use. Its taking the id would only
    keep it from the program that it is meant for.
    """
    call_gate = gate()
    if call_gate is not None and not call_gate.caller.changes_something():
        resource = f"transactional id {transactional_id[:200]!r}"
        raise Forbidden(principal=_owner_name(), operation="use", resource=resource)
    return _owner_name()


def _transaction_of(name: pb.TransactionName) -> Transaction:
    return Transaction(name.producer_id, name.producer_epoch)


def _transaction_name(transaction: Transaction) -> pb.TransactionName:
    return pb.TransactionName(producer_id=transaction.producer_id, producer_epoch=transaction.epoch)


def _transactional_id_message(listed: r.Listed) -> pb.TransactionalId:
    return pb.TransactionalId(
        transactional_id=listed.name,
        transaction=_transaction_name(listed.transaction),
        timeout_ms=listed.timeout_ms,
        principal=listed.principal,
        client_id=listed.client_id,
        address=listed.address,
        used_ms=listed.at_ms,
        last=listed.last,
        reason=listed.reason,
        untold=listed.untold,
        identity=None if listed.identity is None else _transaction_name(listed.identity),
        added=[
            pb.WrittenPartitions(topic_id=bytes.fromhex(part.topic_id), partitions=part.partitions)
            for part in listed.contents.parts
        ],
        began_ms=listed.contents.began_ms if listed.contents.is_open else None,
    )


def _open_transaction_message(found: OpenTransaction) -> pb.OpenTransaction:
    return pb.OpenTransaction(
        transaction=_transaction_name(found.transaction),
        topic_id=found.partition.topic_id,
        partition=found.partition.name.partition,
        offset=found.start,
        open_ms=found.open_ms,
    )
