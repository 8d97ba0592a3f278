"""Produce: passes batches to the leaders of their partitions, with their producers' ids and sequences.

The handler starts all writes of a request before it returns, and defers only the answer. So a client's
batches are written in the order in which they came, while several of its requests are in flight.

A batch for a leader that is cut off gets no answer until a second after the leader is replaced, and then
fails. Answers go in order, so the client's later answers wait too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain
from types import MappingProxyType
from typing import Any, Final, NamedTuple
from uuid import UUID
from weakref import WeakKeyDictionary

from kio.schema.errors import ErrorCode

import millpond
from millpond.errors import InvalidRecord, MillpondError
from millpond.gateways import (
    Acks,
    BatchProducer,
    BatchWriter,
    TopicView,
    TransactionName,
    Written,
    batch_writer,
    find_topic,
    view_of,
)
from millpond_gateway.kafka.calls import DeferredAnswer, KafkaCall
from millpond_gateway.kafka.gateway import Gateway
from millpond_gateway.kafka.handlers.metadata import TopicIds
from millpond_gateway.kafka.large import TimeSlice
from millpond_gateway.kafka.protocol.batch_limits import LARGEST, SMALL, BatchTooLarge
from millpond_gateway.kafka.protocol.errors import NONE, code_of
from millpond_gateway.kafka.protocol.messages import NO_TIME
from millpond_gateway.kafka.protocol.oversized import was_cut
from millpond_gateway.kafka.protocol.reading import Malformed
from millpond_gateway.kafka.protocol.records import from_kafka, header_of, refused_records
from millpond_gateway.kafka.sequences import UnwrittenBatches
from millpond_gateway.kafka.transactions.batches import Refusal, RequestTransactions

ACKS: Final[Mapping[int, Acks]] = MappingProxyType({0: "none", 1: "leader", -1: "all"})
ANSWER_SECONDS_MAX: Final = 60.0
"""The longest time that a client can ask to wait for."""
NO_PRODUCER: Final = BatchProducer(-1, -1, -1)
"""The producer id, epoch and sequence of a batch that is not idempotent."""
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
FIND_SECONDS: Final = 2.0
"""How long to ask for a topic that is not known yet."""
RECORD_ERRORS_VERSION: Final = 8
"""The first version of Produce whose answer can name single invalid records."""
NAMED_RECORDS_MAX: Final = 16_384
"""How many invalid records one answer names. Further invalid batches are refused without naming records."""
REASON_CHARACTERS_MAX: Final = 400
"""How much of the reason is repeated for each invalid record."""
NAME_CHARACTERS_MAX: Final = 250
"""Topic names are cut to this length before they are remembered. No valid name is this long."""


class Writers:
    """The batch writers of the gateway, one for each connection to the cluster."""

    def __init__(self, _gateway: Gateway) -> None:
        self._writers: WeakKeyDictionary[millpond.Client, BatchWriter] = WeakKeyDictionary()

    def of(self, client: millpond.Client) -> BatchWriter:
        """Return the writer that all Kafka clients with this connection's credential share."""
        writer = self._writers.get(client)
        if writer is None:
            writer = self._writers[client] = batch_writer(client)
        return writer


class _Outcome(NamedTuple):
    """The result of one partition's batch."""

    code: ErrorCode
    base_offset: int = -1
    text: str | None = None
    append_time: int | None = None
    """The log append time in ms, if the topic replaces the records' own timestamps."""
    log_start: int = -1
    error: MillpondError | None = None
    invalid: Sequence[int] = ()
    """The indexes of the records that the error is about, if it is not about the whole batch."""


async def produce(call: KafkaCall) -> Any:
    """Produce: start writing the batches in order, and answer when they are written."""
    request = call.request
    acks = ACKS.get(request.acks)
    if acks is None:
        refused = _Outcome(ErrorCode.invalid_required_acks)
        return _produce_response(
            call, [[refused] * len(topic.partition_data) for topic in request.topic_data]
        )
    call.caller.wants_answers = acks != "none"
    client = await call.caller.cluster.client()
    names = call.gateway.part(TopicIds).of(client) if call.version >= 13 else {}
    views = [await _resolve_topic(client, wanted, names) for wanted in request.topic_data]
    transactions = RequestTransactions(
        call, client, [each if isinstance(each, TopicView) else None for each in views]
    )
    topics: list[list[Awaitable[Written] | _Outcome]] = []
    time_slice = TimeSlice()
    unwritten = call.caller.part(UnwrittenBatches)
    for wanted, found in zip(request.topic_data, views, strict=True):
        topics.append([])
        for partition in wanted.partition_data:
            follows = unwritten.arrived(_partition_key(wanted, partition), partition.records)
            topics[-1].append(
                found
                if isinstance(found, _Outcome)
                else await _start_write(call, client, found, partition, transactions, follows=follows)
            )
            await time_slice.give_way()
    if acks == "none":
        # With acks=0 no answer can report the error, so the connection is closed, as in Kafka.
        for outcome in chain.from_iterable(topics):
            if isinstance(outcome, _Outcome):
                raise Malformed(f"records that it sent with acks=0 were refused: {outcome.text}")
        return DeferredAnswer(_wait_until_sent(chain.from_iterable(topics)))
    timeout_s = min(max(request.timeout.total_seconds(), 0.1), ANSWER_SECONDS_MAX)
    return DeferredAnswer(_wait_for_batches(call, topics, timeout_s))


def _partition_key(topic: Any, partition: Any) -> tuple[UUID | str, int]:
    return topic.topic_id if hasattr(topic, "topic_id") else topic.name[:NAME_CHARACTERS_MAX], partition.index


async def _wait_until_sent(batches: Iterable[Awaitable[Written] | _Outcome]) -> None:
    """Wait until the batches are sent, so that a client cannot send faster than the cluster accepts."""
    for batch in batches:
        if isinstance(batch, asyncio.Future):
            await asyncio.wait((batch,))


async def _resolve_topic(
    client: millpond.Client, wanted: Any, names: Mapping[UUID, str]
) -> TopicView | _Outcome:
    name = names.get(wanted.topic_id) if hasattr(wanted, "topic_id") else wanted.name
    if name is None:
        return _Outcome(ErrorCode.unknown_topic_id)
    known = view_of(client).topics.get(name)
    if known is not None:
        return known
    try:
        return await find_topic(client, name, FIND_SECONDS)
    except MillpondError as error:
        return _error_outcome(error)


async def _start_write(
    call: KafkaCall,
    client: millpond.Client,
    topic: TopicView,
    partition: Any,
    transactions: RequestTransactions,
    *,
    follows: int | None,
) -> Awaitable[Written] | _Outcome:
    """Convert one partition's batch and start writing it. Returns the pending write, or the error outcome."""
    try:
        data = partition.records or b""
        if was_cut(data):
            return _Outcome(ErrorCode.message_too_large, text="the batch does not fit into a request")
        header = header_of(data)
        name = BatchProducer(header.producer_id, header.producer_epoch, header.base_sequence)
        if header.producer_id < 0:
            name = NO_PRODUCER  # aiokafka sets sequence numbers even without a producer id
        first_epoch = None
        if header.is_transactional:
            found = await transactions.of(TransactionName(name.producer_id, name.epoch))
            if isinstance(found, Refusal):
                return _Outcome(found.code, text=found.text)
            name, first_epoch = BatchProducer(*found.name, name.base_sequence), found.first_epoch
        convert = partial(from_kafka, data, header, name, view_of(client).batch_bytes_max)
        # A small batch is converted at once. Any other is converted in the thread for large work.
        try:
            batch = convert(SMALL)
        except BatchTooLarge:
            batch = None
        batch = batch or await call.gateway.large.run(partial(convert, LARGEST))
        writer = call.gateway.part(Writers).of(client)
        answer = writer.write(
            topic,
            partition.index,
            batch.data,
            ACKS[call.request.acks],
            first_epoch,
            follows=follows,
            keys=batch.keys,
        )
    except BatchTooLarge as error:
        return _Outcome(ErrorCode.message_too_large, text=str(error))
    except MillpondError as error:
        return _error_outcome(error)
    answer.add_done_callback(_retrieve_exception)  # retrieves the error, in case nobody awaits it
    return answer


def _retrieve_exception(answer: asyncio.Future[Written]) -> None:
    if not answer.cancelled():
        answer.exception()


def _error_outcome(error: MillpondError) -> _Outcome:
    code = code_of(error)
    if isinstance(error, InvalidRecord) and error.facts().get("timestamp_max") is not None:
        code = ErrorCode.invalid_timestamp
    return _Outcome(code, text=str(error), error=error)


async def _wait_for_batches(
    call: KafkaCall, topics: list[list[Awaitable[Written] | _Outcome]], timeout_s: float
) -> Any:
    """Wait until the batches are written or the request's timeout has passed, and build the response."""
    waiting = [each for topic in topics for each in topic if isinstance(each, asyncio.Future)]
    if waiting:
        await asyncio.wait(waiting, timeout=timeout_s)
    outcomes = [[_outcome_of_write(each) for each in topic] for topic in topics]
    unwritten = call.caller.part(UnwrittenBatches)
    room = NAMED_RECORDS_MAX
    for topic, its in zip(call.request.topic_data, outcomes, strict=True):
        for at, (partition, outcome) in enumerate(zip(topic.partition_data, its, strict=True)):
            code = unwritten.answered(_partition_key(topic, partition), partition.records, outcome.code)
            if code is not outcome.code:
                its[at] = outcome._replace(code=code)
            if isinstance(outcome.error, InvalidRecord) and call.version >= RECORD_ERRORS_VERSION:
                invalid = await call.gateway.large.run(
                    partial(refused_records, partition.records, outcome.error)
                )
                if len(invalid) <= room:
                    its[at], room = outcome._replace(invalid=invalid), room - len(invalid)
    return _produce_response(call, outcomes)


def _outcome_of_write(answer: Awaitable[Written] | _Outcome) -> _Outcome:
    if isinstance(answer, _Outcome):
        return answer
    assert isinstance(answer, asyncio.Future), "writers return futures"
    if not answer.done():
        return _Outcome(ErrorCode.request_timed_out, text="the cluster has not answered in time")
    error = answer.exception()
    if error is None:
        offset, append_time, log_start = answer.result()
        return _Outcome(NONE, offset, append_time=append_time, log_start=log_start)
    if not isinstance(error, MillpondError):
        raise error
    return _error_outcome(error)


def _datetime_of(milliseconds: int | None) -> datetime | None:
    return None if milliseconds is None else EPOCH + timedelta(milliseconds=milliseconds)


def _produce_response(call: KafkaCall, topics: list[list[_Outcome]]) -> Any:
    types = call.types
    return types.ProduceResponse(
        responses=tuple(
            types.TopicProduceResponse(
                name=getattr(topic, "name", None),
                topic_id=getattr(topic, "topic_id", None),
                partition_responses=tuple(
                    types.PartitionProduceResponse(
                        index=partition.index,
                        error_code=outcome.code,
                        base_offset=outcome.base_offset,
                        log_append_time=_datetime_of(outcome.append_time),
                        log_start_offset=outcome.log_start,
                        record_errors=tuple(
                            types.BatchIndexAndErrorMessage(
                                batch_index=index,
                                batch_index_error_message=str(outcome.text)[:REASON_CHARACTERS_MAX],
                            )
                            for index in outcome.invalid
                        ),
                        error_message=outcome.text,
                    )
                    for partition, outcome in zip(topic.partition_data, outcomes, strict=False)
                ),
            )
            for topic, outcomes in zip(call.request.topic_data, topics, strict=True)
        ),
        throttle_time=NO_TIME,
    )
