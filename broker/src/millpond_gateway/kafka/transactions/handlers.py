"""InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and EndTxn."""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from kio.schema.errors import ErrorCode

import millpond
from millpond import TopicPartition
from millpond.errors import MillpondError, TransactionAborted
from millpond.gateways import TransactionName, transaction_delegate, view_of
from millpond_gateway.kafka.calls import Api, Call, DeferredAnswer
from millpond_gateway.kafka.groups.all_groups import groups_of
from millpond_gateway.kafka.groups.members import Code as GroupCode
from millpond_gateway.kafka.groups.offsets import Codes, Commits, commit_response_topics, commits_of
from millpond_gateway.kafka.groups.served import is_kip848_member_id
from millpond_gateway.kafka.protocol.errors import NONE, code_of
from millpond_gateway.kafka.protocol.messages import NO_TIME
from millpond_gateway.kafka.transactions.producer import (
    BatchIdentity,
    Code,
    Identity,
    Refused,
    TransactionalProducer,
)
from millpond_gateway.kafka.transactions.producers import TransactionalProducers
from millpond_gateway.kafka.transactions.shared import TransactionDirectory
from millpond_gateway.shared.cluster import Cluster

if TYPE_CHECKING:
    from millpond_gateway.kafka.gateway import Gateway

PRODUCER_ID_BITS: Final = 62
"""The size of random producer ids. Larger ids belong to idempotency keys."""
EPOCH_MAX: Final = (1 << 15) - 1
ABORTABLE_SINCE: Final = 11
"""The version of Produce from which on a client can be told to abort."""
_LOST: Final = (Code.UNKNOWN_PRODUCER_ID, Code.INVALID_TXN_STATE)
"""Clients give up for good if offsets are refused with these, and abort if another request is."""
_FENCED_SINCE: Final[Mapping[int, int]] = {22: 4, 24: 2, 25: 2, 26: 2, 28: 99}
"""The first version of a request that can get PRODUCER_FENCED. Earlier ones blame the epoch."""


class _ProducersByCredential:
    """The gateway's `TransactionalProducers`, one for each credential."""

    def __init__(self, _gateway: Gateway) -> None:
        self._by_cluster: WeakKeyDictionary[Cluster, TransactionalProducers] = WeakKeyDictionary()

    def of(self, cluster: Cluster, client: millpond.Client) -> TransactionalProducers:
        producers = self._by_cluster.get(cluster)
        if producers is None:
            producers = self._by_cluster[cluster] = TransactionalProducers(
                partial(transaction_delegate, client)
            )
        return producers


async def _producers_of(call: Call) -> TransactionalProducers:
    client = await call.caller.cluster.client()
    return call.gateway.part(_ProducersByCredential).of(call.caller.cluster, client)


def _is_coordinator(call: Call) -> bool:
    """Whether this gateway coordinates the transactions of a client."""
    peers = call.gateway.peers
    return call.gateway.part(TransactionDirectory).coordinator_of(call.caller.client_id).id == peers.own.id


async def _find_producer(
    call: Call, transactional_id: str, producer_id: int, epoch: int, *, begins: bool = False
) -> TransactionalProducer:
    """Return the producer with this transactional id and identity. `begins`: the request may begin a
    transaction. Raises Refused.
    """
    try:
        producer = (await _producers_of(call)).find(transactional_id, Identity(producer_id, epoch))
    except Refused:
        if not _is_coordinator(call):
            raise Refused(Code.NOT_COORDINATOR) from None
        if call.gateway.part(TransactionDirectory).is_discovering:
            raise Refused(Code.COORDINATOR_LOAD_IN_PROGRESS) from None
        raise
    if (
        begins and not producer.is_open and not _is_coordinator(call)
    ):  # its batches go to another gateway by now
        raise Refused(Code.NOT_COORDINATOR)
    return producer


def stored_batch_identity(
    call: Call, client: millpond.Client, partition: TopicPartition, identity: Identity, sequence: int
) -> BatchIdentity:
    """Return the producer id, epoch and sequence with which a transactional batch is stored. Raises
    Refused.
    """
    producers = call.gateway.part(_ProducersByCredential).of(call.caller.cluster, client)
    try:
        producer = producers.find(call.request.transactional_id or "", identity)
    except Refused as refused:
        shared = call.gateway.part(TransactionDirectory)
        if not _is_coordinator(call) or shared.is_discovering:  # newer metadata tell where to write
            shared.register_client_soon(call.caller.client_id)
            raise Refused(Code.NOT_LEADER_OR_FOLLOWER) from None
        if refused.code is not Code.UNKNOWN_PRODUCER_ID:
            raise
        # Clients would repeat the batch for minutes, because Kafka answers so when it has deleted records.
        is_new = call.version >= ABORTABLE_SINCE
        raise Refused(Code.TRANSACTION_ABORTABLE if is_new else Code.INVALID_TXN_STATE) from None
    return producer.name_of(partition, sequence)


def _code_for_version(call: Call, key: int, refused: Refused) -> ErrorCode:
    """Return the error code of a refusal, in a form that this version of API `key` knows."""
    if refused.code is Code.PRODUCER_FENCED and call.version < _FENCED_SINCE.get(key, 0):
        return ErrorCode.invalid_producer_epoch
    return ErrorCode(refused.code)


async def init_producer_id(call: Call) -> Any:
    """InitProducerId: assign a producer id. With a transactional id, this fences the previous producer."""
    return DeferredAnswer(_handle_init(call))


async def _handle_init(call: Call) -> Any:
    request, types = call.request, call.types
    before = Identity(getattr(request, "producer_id", -1), getattr(request, "producer_epoch", -1))
    code, identity = NONE, Identity(-1, -1)
    try:
        if request.transactional_id is None:
            identity = _plain_producer_identity(before)
        elif not _is_coordinator(call):
            code = ErrorCode.not_coordinator
        else:
            identity = await (await _producers_of(call)).take(
                request.transactional_id,
                round(request.transaction_timeout.total_seconds() * 1000),
                before if before.producer_id >= 0 else None,
            )
    except Refused as refused:
        code = _code_for_version(call, 22, refused)
    return types.InitProducerIdResponse(
        throttle_time=NO_TIME,
        error_code=code,
        producer_id=identity.producer_id,
        producer_epoch=identity.epoch,
    )


def _plain_producer_identity(before: Identity) -> Identity:
    """Return the identity of a producer without transactions: a random id, or its id with the next epoch."""
    if before.producer_id >= 0 and 0 <= before.epoch < EPOCH_MAX:
        return Identity(before.producer_id, before.epoch + 1)
    return Identity(random.getrandbits(PRODUCER_ID_BITS), 0)


async def add_partitions(call: Call) -> Any:
    """AddPartitionsToTxn: register the partitions that the producer is going to write to."""
    request, types = call.request, call.types
    topics = request.v3_and_below_topics
    wanted = [TopicPartition(topic.name, number) for topic in topics for number in topic.partitions]
    code = NONE
    client = await call.caller.cluster.client()
    known = view_of(client).topics
    unknown = {
        key
        for key in wanted
        if key.topic not in known or not 0 <= key.partition < len(known[key.topic].partitions)
    }
    try:
        producer = await _find_producer(
            call,
            request.v3_and_below_transactional_id,
            request.v3_and_below_producer_id,
            request.v3_and_below_producer_epoch,
            begins=True,
        )
        if not unknown:
            await producer.add_partitions(wanted)
    except Refused as refused:
        code = _code_for_version(call, 24, refused)
    if code is NONE and unknown:  # all or none, as Kafka has it
        code = ErrorCode.operation_not_attempted

    def code_for(key: TopicPartition) -> ErrorCode:
        is_missing = code is ErrorCode.operation_not_attempted and key in unknown
        return ErrorCode.unknown_topic_or_partition if is_missing else code

    return types.AddPartitionsToTxnResponse(
        throttle_time=NO_TIME,
        results_by_topic_v3_and_below=tuple(
            types.AddPartitionsToTxnTopicResult(
                name=topic.name,
                results_by_partition=tuple(
                    types.AddPartitionsToTxnPartitionResult(
                        partition_index=number,
                        partition_error_code=code_for(TopicPartition(topic.name, number)),
                    )
                    for number in topic.partitions
                ),
            )
            for topic in topics
        ),
    )


async def add_offsets(call: Call) -> Any:
    """AddOffsetsToTxn: register a group whose offsets the producer is going to commit."""
    request, code = call.request, NONE
    try:
        producer = await _find_producer(
            call, request.transactional_id, request.producer_id, request.producer_epoch, begins=True
        )
        await producer.add_group(request.group_id)
        name = producer.name_for_offsets(request.group_id)
        client = await call.caller.cluster.client()
        full_name = view_of(client).full_name(request.transactional_id)
        await call.gateway.part(TransactionDirectory).publish(full_name, producer.identity, name)
    except Refused as refused:
        code = _code_for_version(call, 25, refused)
    return call.types.AddOffsetsToTxnResponse(throttle_time=NO_TIME, error_code=code)


async def end_transaction(call: Call) -> Any:
    """EndTxn: commit or abort."""
    return DeferredAnswer(_handle_end(call))


async def _handle_end(call: Call) -> Any:
    request, code = call.request, NONE
    try:
        if request.committed:
            producer = await _find_producer(
                call, request.transactional_id, request.producer_id, request.producer_epoch
            )
            await producer.end(commit=True)
        else:
            await _abort(call)
    except Refused as refused:
        code = _code_for_version(call, 26, refused)
    return call.types.EndTxnResponse(throttle_time=NO_TIME, error_code=code)


async def _abort(call: Call) -> None:
    """Abort a transaction, including one that was begun at another gateway and cannot be committed here."""
    request = call.request
    producers = await _producers_of(call)
    identity = Identity(request.producer_id, request.producer_epoch)
    if not _is_coordinator(call):
        producer = await _find_producer(call, request.transactional_id, *identity)
    else:
        producer = await producers.adopt(request.transactional_id, identity)
    if producer.is_open:
        await producer.end(commit=False)


async def commit_offsets(call: Call) -> Any:
    """TxnOffsetCommit: make a group's offsets part of the transaction."""
    return DeferredAnswer(_commit_offsets(call))


async def _commit_offsets(call: Call) -> Any:
    request = call.request
    commits = commits_of(await call.caller.cluster.client(), request.topics)
    try:
        codes = await _commit_in_transaction(call, commits)
    except Refused as refused:
        codes = commits.codes_with(
            ErrorCode.illegal_generation if refused.code in _LOST else _code_for_version(call, 28, refused)
        )
    except MillpondError as error:
        codes = commits.codes_with(code_for_offsets(error))
    topics = commit_response_topics(call.types, "TxnOffsetCommitResponse", request.topics, codes)
    return call.types.TxnOffsetCommitResponse(throttle_time=NO_TIME, topics=topics)


def code_for_offsets(error: MillpondError) -> ErrorCode:
    """Return the code for offsets that were not staged, such that every client retries or aborts."""
    if isinstance(error, TransactionAborted):
        return ErrorCode.illegal_generation
    return ErrorCode.coordinator_not_available if error.retriable else code_of(error)


async def _commit_in_transaction(call: Call, commits: Commits) -> Codes:
    """Commit a request's offsets in its transaction, and return the error code of each partition."""
    request, groups = call.request, groups_of(call)
    if (refusal := groups.check_coordinator(request.group_id)) is not GroupCode.NONE:
        return commits.codes_with(ErrorCode(refusal))
    name = await _find_transaction_name(call)
    member = getattr(request, "member_id", ""), getattr(request, "group_instance_id", None)
    generation = getattr(request, "generation_id", -1)
    group = groups.find(request.group_id)
    fenced: Collection[TopicPartition] = ()
    if (served := groups.served.find(request.group_id, member[0])) is not None:
        code = served.check_commit(generation)
        if code is GroupCode.NONE:
            fenced = await served.commit_in_transaction(commits.offsets, name) if commits.offsets else ()
            return commits.codes | dict.fromkeys(fenced, ErrorCode.illegal_generation)
        return commits.codes_with(ErrorCode.illegal_generation)
    if (
        generation >= 0 and groups.is_taking_over and is_kip848_member_id(member[0])
    ):  # until its next heartbeat
        return commits.codes_with(ErrorCode.coordinator_load_in_progress)
    if not groups.is_non_member(request.group_id, member[0], generation):
        code = GroupCode.UNKNOWN_MEMBER_ID if group is None else group.check_commit(*member, generation)
        fenced = ()
        if group is not None and code is GroupCode.NONE and commits.offsets:
            fenced = await group.commit_in_transaction(commits.offsets, name)
            code = group.check_commit(*member, generation)
        if code is GroupCode.REBALANCE_IN_PROGRESS:  # producers do not know it, and would give up for good
            code = GroupCode.ILLEGAL_GENERATION
        if code is not GroupCode.NONE:
            return commits.codes_with(ErrorCode(code))
        return commits.codes | dict.fromkeys(fenced, ErrorCode.illegal_generation)
    if not commits.offsets:
        return commits.codes
    if group is None:  # older clients do not say who has read, and some read without a group
        await groups.wait_for_leaving_delegates(request.group_id)
        group = groups.get_or_create(request.group_id)
    if group is None:
        return commits.codes_with(ErrorCode.coordinator_not_available)
    fenced = await group.commit_as_guest(commits.offsets, name)
    return commits.codes | dict.fromkeys(fenced, ErrorCode.illegal_generation)


async def _find_transaction_name(call: Call) -> TransactionName:
    """Return the brokers' name for the transaction, which may be open at another gateway. Raises Refused."""
    request = call.request
    identity = Identity(request.producer_id, request.producer_epoch)
    try:
        producer = (await _producers_of(call)).find(request.transactional_id, identity)
    except Refused:
        if _is_coordinator(call):
            raise
        full_name = view_of(await call.caller.cluster.client()).full_name(request.transactional_id)
        return await call.gateway.part(TransactionDirectory).find(full_name, identity)
    return producer.name_for_offsets(request.group_id)


TRANSACTION_APIS: Final[Iterable[Api]] = (
    Api(22, 0, 4, init_producer_id),
    Api(24, 0, 3, add_partitions),
    Api(25, 0, 3, add_offsets),
    Api(26, 0, 3, end_transaction),
    Api(28, 0, 3, commit_offsets),
)
