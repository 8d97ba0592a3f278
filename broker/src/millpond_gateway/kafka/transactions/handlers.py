"""InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and EndTxn.

The gateway keeps nothing about a transaction. Each request goes to the brokers' coordinator (rule 26).
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable
from typing import Any, Final

from kio.schema.errors import ErrorCode

from millpond import TopicPartition
from millpond.errors import InvalidRequest, MillpondError, ProducerFenced, TransactionAborted
from millpond.gateways import TransactionName, delegated_transactions, view_of
from millpond_gateway.kafka.calls import Api, DeferredAnswer, KafkaCall
from millpond_gateway.kafka.groups.all_groups import groups_of
from millpond_gateway.kafka.groups.members import Code as GroupCode
from millpond_gateway.kafka.groups.offsets import Codes, Commits, commit_response_topics, commits_of
from millpond_gateway.kafka.groups.served import is_kip848_member_id
from millpond_gateway.kafka.protocol.errors import NONE, code_of
from millpond_gateway.kafka.protocol.messages import NO_TIME
from millpond_gateway.kafka.transactions.errors import coordinator_code
from millpond_gateway.kafka.transactions.listing import (
    describe_producers,
    describe_transactions,
    list_transactions,
)

PRODUCER_ID_BITS: Final = 62
"""The size of random producer ids. Larger ids belong to idempotency keys."""
EPOCH_MAX: Final = (1 << 15) - 1
TIMEOUT_MS_MIN: Final = 1000
"""The shortest transaction timeout that brokers accept. Shorter ones are raised to it."""
TIMEOUT_MS_MAX: Final = 15 * 60_000
"""The longest transaction timeout, as on a Kafka broker."""
FENCED_VERSION: Final = 2
"""The first version of AddPartitionsToTxn, AddOffsetsToTxn and EndTxn that can get PRODUCER_FENCED."""
INIT_FENCED_VERSION: Final = 4
"""The first version of InitProducerId that can get PRODUCER_FENCED."""
NO_IDENTITY: Final = TransactionName(-1, -1)


def _identity_of(request: Any) -> TransactionName:
    return TransactionName(getattr(request, "producer_id", -1), getattr(request, "producer_epoch", -1))


async def init_producer_id(call: KafkaCall) -> Any:
    """InitProducerId: assign a producer id. With a transactional id, this fences the previous producer."""
    return DeferredAnswer(_handle_init(call))


async def _handle_init(call: KafkaCall) -> Any:
    before = _identity_of(call.request)
    if call.request.transactional_id is None:
        code = NONE
        identity = _plain_producer_identity(before)
    else:
        code, identity = await _take_transactional_id(call, before)
    return call.types.InitProducerIdResponse(
        throttle_time=NO_TIME,
        error_code=code,
        producer_id=identity.producer_id,
        producer_epoch=identity.epoch,
    )


async def _take_transactional_id(
    call: KafkaCall, before: TransactionName
) -> tuple[ErrorCode, TransactionName]:
    request = call.request
    timeout_ms = round(request.transaction_timeout.total_seconds() * 1000)
    if not request.transactional_id or (before.producer_id < 0) != (before.epoch < 0):
        return ErrorCode.invalid_request, NO_IDENTITY
    if not 0 < timeout_ms <= TIMEOUT_MS_MAX:
        return ErrorCode.invalid_transaction_timeout, NO_IDENTITY
    try:
        return NONE, await delegated_transactions(await call.caller.cluster.client()).take(
            request.transactional_id, max(timeout_ms, TIMEOUT_MS_MIN), None if before.epoch < 0 else before
        )
    except InvalidRequest:
        # The id is too long. After any other code, clients would ask again and again.
        return ErrorCode.transactional_id_authorization_failed, NO_IDENTITY
    except ProducerFenced:
        is_known = call.version >= INIT_FENCED_VERSION
        return ErrorCode.producer_fenced if is_known else ErrorCode.invalid_producer_epoch, NO_IDENTITY
    except MillpondError as error:
        return coordinator_code(error, before, knows_fenced=True), NO_IDENTITY


def _plain_producer_identity(before: TransactionName) -> TransactionName:
    """Return the identity of a producer without transactions: a random id, or its id with the next epoch."""
    if before.producer_id >= 0 and 0 <= before.epoch < EPOCH_MAX:
        return TransactionName(before.producer_id, before.epoch + 1)
    return TransactionName(random.getrandbits(PRODUCER_ID_BITS), 0)


async def add_partitions(call: KafkaCall) -> Any:
    """AddPartitionsToTxn: register the partitions that the producer is going to write to."""
    request = call.request
    types = call.types
    topics = request.v3_and_below_topics
    identity = TransactionName(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch)
    wanted = [TopicPartition(topic.name, number) for topic in topics for number in topic.partitions]
    code = NONE
    client = await call.caller.cluster.client()
    known = view_of(client).topics
    unknown = {
        key
        for key in wanted
        if key.topic not in known or not 0 <= key.partition < len(known[key.topic].partitions)
    }
    if unknown:  # all partitions are added or none, as in Kafka
        code = ErrorCode.operation_not_attempted
    else:
        partitions = [(known[key.topic], key.partition) for key in wanted]
        try:
            await delegated_transactions(client).add(
                request.v3_and_below_transactional_id, identity, partitions
            )
        except MillpondError as error:
            code = coordinator_code(error, identity, knows_fenced=call.version >= FENCED_VERSION)

    def code_for(key: TopicPartition) -> ErrorCode:
        return ErrorCode.unknown_topic_or_partition if key in unknown else code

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


async def add_offsets(call: KafkaCall) -> Any:
    """AddOffsetsToTxn: register a group whose offsets the producer is going to commit."""
    request = call.request
    code = NONE
    identity = _identity_of(call.request)
    try:
        transactions = delegated_transactions(await call.caller.cluster.client())
        await transactions.add(request.transactional_id, identity, groups=[request.group_id])
    except MillpondError as error:
        code = coordinator_code(error, identity, knows_fenced=call.version >= FENCED_VERSION)
    return call.types.AddOffsetsToTxnResponse(throttle_time=NO_TIME, error_code=code)


async def end_transaction(call: KafkaCall) -> Any:
    """EndTxn: commit or abort."""
    return DeferredAnswer(_handle_end(call))


async def _handle_end(call: KafkaCall) -> Any:
    request = call.request
    code = NONE
    identity = _identity_of(call.request)
    try:
        transactions = delegated_transactions(await call.caller.cluster.client())
        await transactions.end(request.transactional_id, identity, commit=request.committed)
    except MillpondError as error:
        code = coordinator_code(error, identity, knows_fenced=call.version >= FENCED_VERSION)
    return call.types.EndTxnResponse(throttle_time=NO_TIME, error_code=code)


async def commit_offsets(call: KafkaCall) -> Any:
    """TxnOffsetCommit: make a group's offsets part of the transaction."""
    return DeferredAnswer(_commit_offsets(call))


async def _commit_offsets(call: KafkaCall) -> Any:
    request = call.request
    commits = commits_of(await call.caller.cluster.client(), request.topics)
    try:
        codes = await _commit_in_transaction(call, commits)
    except MillpondError as error:
        codes = commits.codes_with(code_for_offsets(error))
    topics = commit_response_topics(call.types, "TxnOffsetCommitResponse", request.topics, codes)
    return call.types.TxnOffsetCommitResponse(throttle_time=NO_TIME, topics=topics)


def code_for_offsets(error: MillpondError) -> ErrorCode:
    """Return the code for offsets that could not be added to their transaction. It is chosen so that every
    client either retries or aborts.
    """
    if isinstance(error, TransactionAborted):
        return ErrorCode.illegal_generation
    return ErrorCode.coordinator_not_available if error.retriable else code_of(error)


async def _commit_in_transaction(call: KafkaCall, commits: Commits) -> Codes:
    """Commit a request's offsets in its transaction, and return the error code of each partition."""
    request = call.request
    groups = groups_of(call)
    if (refusal := groups.check_coordinator(request.group_id)) is not GroupCode.NONE:
        return commits.codes_with(ErrorCode(refusal))
    transactions = delegated_transactions(await call.caller.cluster.client())
    identity = _identity_of(request)
    try:
        name, _ = await transactions.add(
            request.transactional_id, identity, (), [request.group_id], is_check=True
        )
    except TransactionAborted:
        raise
    except MillpondError as error:
        return commits.codes_with(coordinator_code(error, identity, knows_fenced=False))
    member = getattr(request, "member_id", ""), getattr(request, "group_instance_id", None)
    generation = getattr(request, "generation_id", -1)
    group = groups.find(request.group_id)
    fenced: Collection[TopicPartition] = ()
    if (served := groups.served.find(request.group_id, member[0])) is not None:
        code = served.check_commit(generation)
        if code is GroupCode.NONE:
            fenced = (
                await served.commit_in_transaction(commits.offsets, generation, name)
                if commits.offsets
                else ()
            )
            return commits.codes | dict.fromkeys(fenced, ErrorCode.illegal_generation)
        return commits.codes_with(ErrorCode.illegal_generation)
    # A member that comes from another gateway can commit after its next heartbeat.
    if generation >= 0 and groups.is_taking_over and is_kip848_member_id(member[0]):
        return commits.codes_with(ErrorCode.coordinator_load_in_progress)
    if not groups.is_non_member(request.group_id, member[0], generation):
        who = member[0], generation
        if await groups.is_in_stored_generation(request.group_id, *who):
            group = groups.expect_returning_member(request.group_id, *who) or groups.find(request.group_id)
            if group is not None and group.machine.is_returning(*who):
                fenced = await group.commit_returning_in_transaction(*who, commits.offsets, name)
                return commits.codes | dict.fromkeys(fenced, ErrorCode.illegal_generation)
        code = GroupCode.UNKNOWN_MEMBER_ID if group is None else group.check_commit(*member, generation)
        fenced = ()
        if group is not None and code is GroupCode.NONE and commits.offsets:
            fenced = await group.commit_in_transaction(commits.offsets, name)
            # The member may have been removed during the commit. Then the transaction must not commit.
            code = group.check_commit(*member, generation)
        # Producers do not know REBALANCE_IN_PROGRESS, and would give up for good.
        if code is GroupCode.REBALANCE_IN_PROGRESS:
            code = GroupCode.ILLEGAL_GENERATION
        if code is not GroupCode.NONE:
            return commits.codes_with(ErrorCode(code))
        return commits.codes | dict.fromkeys(fenced, ErrorCode.illegal_generation)
    if not commits.offsets:
        return commits.codes
    # Older clients do not say which member has read, and some clients read without joining the group.
    if group is None:
        await groups.wait_for_leaving_delegates(request.group_id)
        group = groups.get_or_create(request.group_id)
    if group is None:
        return commits.codes_with(ErrorCode.coordinator_not_available)
    fenced = await group.commit_as_guest(commits.offsets, name)
    return commits.codes | dict.fromkeys(fenced, ErrorCode.illegal_generation)


TRANSACTION_APIS: Final[Iterable[Api]] = (
    Api(22, 0, 4, init_producer_id),
    Api(24, 0, 3, add_partitions),
    Api(25, 0, 3, add_offsets),
    Api(26, 0, 3, end_transaction),
    Api(28, 0, 3, commit_offsets),
    Api(61, 0, 0, describe_producers),
    Api(65, 0, 0, describe_transactions),
    Api(66, 0, 1, list_transactions),
)
