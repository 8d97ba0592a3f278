"""ListTransactions, DescribeTransactions and DescribeProducers, which consoles and Kafka's tools ask for."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from kio.schema.errors import ErrorCode

import millpond
from millpond.errors import MillpondError
from millpond.gateways import ActiveProducer, TransactionStatus, delegated_transactions, view_of
from millpond_gateway.kafka.calls import KafkaCall
from millpond_gateway.kafka.protocol.errors import NONE, code_of
from millpond_gateway.kafka.protocol.messages import NO_TIME

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_ENDED: Final = {"": "Empty", "committed": "CompleteCommit", "aborted": "CompleteAbort"}
STATES: Final = frozenset(
    {*_ENDED.values(), "Ongoing", "PrepareCommit", "PrepareAbort", "PrepareEpochFence", "Dead"}
)
"""All states that Kafka has. The last four never occur here, since the coordinator ends a transaction in a
single step.
"""


def _state_of(status: TransactionStatus) -> str:
    return _ENDED[status.last] if status.began_ms is None else "Ongoing"


def _failure_code(error: MillpondError) -> ErrorCode:
    return ErrorCode.coordinator_not_available if error.retriable else code_of(error)


async def list_transactions(call: KafkaCall) -> Any:
    """ListTransactions: clients ask every gateway, so each lists the ids that it is the coordinator of."""
    request = call.request
    types = call.types
    try:
        statuses = await delegated_transactions(await call.caller.cluster.client()).statuses()
    except MillpondError as error:
        return types.error_response(_failure_code(error))
    states = set(request.state_filters)
    producer_ids = set(request.producer_id_filters)
    duration_ms = getattr(request, "duration_filter", -1)
    now_ms = 1000 * time.time()
    return types.ListTransactionsResponse(
        throttle_time=NO_TIME,
        error_code=NONE,
        unknown_state_filters=tuple(sorted(states - STATES)),
        transaction_states=tuple(
            types.TransactionState(
                transactional_id=each.transactional_id,
                producer_id=each.identity.producer_id,
                transaction_state=_state_of(each),
            )
            for each in statuses
            if call.gateway.peers.owns("transaction", each.transactional_id)
            and (not states or _state_of(each) in states)
            and (not producer_ids or each.identity.producer_id in producer_ids)
            and (duration_ms < 0 or (each.began_ms is not None and now_ms - each.began_ms > duration_ms))
        ),
    )


async def describe_transactions(call: KafkaCall) -> Any:
    """DescribeTransactions: the producer and the open transaction of each transactional id."""
    code = ErrorCode.transactional_id_not_found
    known = {}
    try:
        statuses = await delegated_transactions(await call.caller.cluster.client()).statuses()
        known = {each.transactional_id: each for each in statuses}
    except MillpondError as error:
        code = _failure_code(error)
    return call.types.DescribeTransactionsResponse(
        throttle_time=NO_TIME,
        transaction_states=tuple(
            _describe_transaction(call, known[name])
            if name in known
            else _missing_transaction(call, name, code)
            for name in call.request.transactional_ids
        ),
    )


def _describe_transaction(call: KafkaCall, status: TransactionStatus) -> Any:
    topics: dict[str, list[int]] = {}
    for key in status.partitions:
        topics.setdefault(key.topic, []).append(key.partition)
    return call.types.TransactionState(
        error_code=NONE,
        transactional_id=status.transactional_id,
        transaction_state=_state_of(status),
        transaction_timeout=timedelta(milliseconds=status.timeout_ms),
        transaction_start_time=_EPOCH
        + timedelta(milliseconds=status.began_ms or (status.used_ms if status.last else -1)),
        producer_id=status.identity.producer_id,
        producer_epoch=status.identity.epoch,
        topics=tuple(call.types.TopicData(topic=name, partitions=tuple(of)) for name, of in topics.items()),
    )


def _missing_transaction(call: KafkaCall, name: str, code: ErrorCode) -> Any:
    return call.types.TransactionState(
        error_code=code,
        transactional_id=name,
        transaction_state="",
        transaction_timeout=NO_TIME,
        transaction_start_time=_EPOCH,
        producer_id=0,
        producer_epoch=0,
        topics=(),
    )


async def describe_producers(call: KafkaCall) -> Any:
    """DescribeProducers: the producers that each partition remembers, and their open transactions."""
    types = call.types
    client = await call.caller.cluster.client()
    topics = []
    for topic in call.request.topics:
        partitions = []
        for number in dict.fromkeys(topic.partition_indexes):
            code, producers = await _producers_of(client, topic.name, number)
            partitions.append(
                types.PartitionResponse(
                    partition_index=number,
                    error_code=code,
                    error_message=None,
                    active_producers=tuple(_describe_producer(call, each) for each in producers),
                )
            )
        topics.append(types.TopicResponse(name=topic.name, partitions=tuple(partitions)))
    return types.DescribeProducersResponse(throttle_time=NO_TIME, topics=tuple(topics))


async def _producers_of(
    client: millpond.Client, name: str, number: int
) -> tuple[ErrorCode, list[ActiveProducer]]:
    topic = view_of(client).topics.get(name)
    if topic is None or not 0 <= number < len(topic.partitions):
        return ErrorCode.unknown_topic_or_partition, []
    try:
        return NONE, await delegated_transactions(client).producers(topic, number)
    except MillpondError as error:
        return code_of(error), []


def _describe_producer(call: KafkaCall, producer: ActiveProducer) -> Any:
    offset = producer.transaction_offset
    return call.types.ProducerState(
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        last_sequence=producer.last_sequence,
        last_timestamp=producer.timestamp,
        coordinator_epoch=-1,
        current_txn_start_offset=-1 if offset is None else offset,
    )
