"""OffsetCommit and OffsetFetch. The offsets are the same ones that `millpond group` shows.

A commit takes one of several ways, depending on who sends it: a client that is not a member, a member of a
served group, a member that returns from another gateway, or a member of a classic group. `admin` and
`transactions.handlers` share the helpers here.

A member can also commit offsets of topics to which nobody in the group subscribes. Committing -1, as
KafkaJS's `resetOffsets` does, removes the offset. Deleting only some of a group's offsets hides them from
Kafka's clients, but SDK consumers still continue from them. The retention time in a commit is ignored.

An offset past the end of a log can be committed, except by the first commit after its topic was recreated. An
offset of the old topic that lies within the new log is not recognised as stale.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from kio.schema.errors import ErrorCode

import millpond
from millpond import TopicPartition
from millpond.errors import Forbidden, GroupNotEmpty, MillpondError, OperationTimeout, RecordTooLarge
from millpond.gateways import (
    GroupOffset,
    OffsetAnswer,
    Question,
    ask_offsets,
    committed_offsets,
    group_delegate,
    set_offsets,
    view_of,
)
from millpond_gateway.kafka.calls import DeferredAnswer, KafkaCall
from millpond_gateway.kafka.groups.all_groups import groups_of
from millpond_gateway.kafka.groups.group import COMMIT_SECONDS, Group
from millpond_gateway.kafka.groups.members import Code
from millpond_gateway.kafka.groups.served import is_kip848_member_id
from millpond_gateway.kafka.large import each_of
from millpond_gateway.kafka.protocol.errors import NONE, code_of
from millpond_gateway.kafka.protocol.messages import NO_TIME

NOTE_CHARACTERS_MAX: Final = 4096
"""The limit for the metadata that a client commits with an offset, as in Kafka."""
FETCH_SECONDS: Final = 5.0
STABLE_SECONDS: Final = 2.0
"""How long to wait for a transaction that commits the offsets which are asked for."""
MANY: Final = 8
"""The first version of OffsetFetch that asks for several groups at once."""
BEGINNING: Final = -2
"""A special offset in a commit, which stands for the start of the log. KafkaJS commits it to make a group
read everything again.
"""
NONE_AT_ALL: Final = -1
"""A special offset in a commit, which stands for no offset, so that each client begins where its settings
say. KafkaJS commits it to make a group read only new records.
"""
NO_OFFSET: Final = GroupOffset(NONE_AT_ALL)
"""The answer for partitions in which a group has committed nothing."""
FORGOTTEN: Final = "kafka: no offset"
"""The note that hides an offset from Kafka clients. Brokers cannot delete the offset of a single partition.
The SDK's clients still resume there, so that they skip nothing that they did not ask to skip.
"""

Codes = Mapping[TopicPartition, ErrorCode]


class Commits(NamedTuple):
    """The offsets of a commit request, sorted into valid ones and special ones, with an error code for each
    partition.
    """

    offsets: dict[TopicPartition, GroupOffset]
    """The offsets that are valid."""
    codes: dict[TopicPartition, ErrorCode]
    """The error code of each partition; NONE for the valid ones."""
    from_beginning: list[TopicPartition]
    """The partitions whose offset is `BEGINNING`. A caller that looks up the start of their logs may add them
    to `offsets`.
    """
    forgotten: list[TopicPartition]
    """The partitions whose offset is `NONE_AT_ALL`."""

    def codes_with(self, code: ErrorCode) -> Codes:
        """Return the codes of all partitions, with `code` for the valid ones."""
        return self.codes | dict.fromkeys(self.offsets, code)


def commits_of(client: millpond.Client, topics: Iterable[Any]) -> Commits:
    """Read and validate the offsets of a request."""
    known = view_of(client).topics
    found = Commits({}, {}, [], [])
    for topic in topics:
        count = len(known[topic.name].partitions) if topic.name in known else 0
        for each in topic.partitions:
            key = TopicPartition(topic.name, each.partition_index)
            note = each.committed_metadata or ""
            found.codes[key] = NONE
            if not 0 <= each.partition_index < count:
                found.codes[key] = ErrorCode.unknown_topic_or_partition
            elif len(note) > NOTE_CHARACTERS_MAX:
                found.codes[key] = ErrorCode.offset_metadata_too_large
            elif each.committed_offset < 0:
                found.codes[key] = ErrorCode.invalid_request
                if each.committed_offset == BEGINNING:
                    found.from_beginning.append(key)
                elif each.committed_offset == NONE_AT_ALL:
                    found.forgotten.append(key)
            else:
                epoch = getattr(each, "committed_leader_epoch", -1)
                found.offsets[key] = GroupOffset(each.committed_offset, epoch if epoch >= 0 else None, note)
    return found


def commit_response_topics(types: Any, name: str, topics: Iterable[Any], codes: Codes) -> tuple[Any, ...]:
    """Build the topics of a commit response, in the request's order. `name`: the response's class name."""
    make_topic = getattr(types, f"{name}Topic")
    make_partition = getattr(types, f"{name}Partition")
    return tuple(
        make_topic(
            name=topic.name,
            partitions=tuple(
                make_partition(
                    partition_index=each.partition_index,
                    error_code=codes[TopicPartition(topic.name, each.partition_index)],
                )
                for each in topic.partitions
            ),
        )
        for topic in topics
    )


# --- committing -----------------------------------------------------------------------------------------


async def offset_commit(call: KafkaCall) -> Any:
    """OffsetCommit: commit offsets for a member, or for a client that reads without being one."""
    return DeferredAnswer(_handle_commit(call))


async def _handle_commit(call: KafkaCall) -> Any:
    request = call.request
    client = await call.caller.cluster.client()
    commits = commits_of(client, request.topics)
    if commits.from_beginning:
        await _resolve_log_starts(client, commits)
    if commits.forgotten:
        commits.codes.update(dict.fromkeys(commits.forgotten, NONE))
        commits.offsets.update(await commits_hiding_offsets(client, request.group_id, commits.forgotten))
    codes = await _commit_offsets(call, client, commits)
    topics = commit_response_topics(call.types, "OffsetCommitResponse", request.topics, codes)
    return call.types.OffsetCommitResponse(throttle_time=NO_TIME, topics=topics)


async def _resolve_log_starts(client: millpond.Client, commits: Commits) -> None:
    """Replace `BEGINNING` with the offset at which each log starts."""
    topics = view_of(client).topics
    questions = [
        Question(topics[key.topic], key.partition, None, is_uncommitted=True)
        for key in commits.from_beginning
        if key.topic in topics
    ]
    for key, answer in (await ask_offsets(client, questions, COMMIT_SECONDS)).items():
        if isinstance(answer, OffsetAnswer):
            commits.codes[key] = NONE
            commits.offsets[key] = GroupOffset(answer.log_start)
        else:
            commits.codes[key] = code_of(answer)


async def commits_hiding_offsets(
    client: millpond.Client, name: str, partitions: Iterable[TopicPartition]
) -> dict[TopicPartition, GroupOffset]:
    """Return the commits that make these partitions appear to Kafka clients to have no offset."""
    known = await committed_offsets(client, name, timeout=FETCH_SECONDS) or {}
    return {key: known[key]._replace(note=FORGOTTEN) for key in partitions if key in known}


async def _commit_offsets(call: KafkaCall, client: millpond.Client, commits: Commits) -> Codes:
    request = call.request
    groups = groups_of(call)
    if (refusal := groups.check_coordinator(request.group_id)) is not Code.NONE:
        return commits.codes_with(ErrorCode(refusal))
    group = groups.find(request.group_id)
    generation = request.generation_id_or_member_epoch
    try:
        if groups.is_non_member(request.group_id, request.member_id, generation):
            await groups.wait_for_leaving_delegates(request.group_id)
            return await _commit_as_non_member(call, client, group, commits)
        if (member := groups.served.find(request.group_id, request.member_id)) is not None:
            if (code := member.check_commit(generation)) is not Code.NONE:
                return commits.codes_with(ErrorCode(code))
            fenced = await member.commit(commits.offsets, generation)
            return commits.codes | dict.fromkeys(fenced, ErrorCode.unknown_member_id)
        if generation >= 0 and groups.is_taking_over and is_kip848_member_id(request.member_id):
            # The member comes from another gateway, and can commit after its next heartbeat.
            return commits.codes_with(ErrorCode.coordinator_load_in_progress)
        who = request.group_id, request.member_id, generation
        # Older gateways store no generations. So a member that claims to return is believed, unless the group
        # has served members here, which a false claim could harm.
        may_return = request.group_id not in groups.served.active or await groups.is_in_stored_generation(
            *who
        )
        if may_return and (returning := groups.expect_returning_member(*who)) is not None:
            fenced = await returning.commit_returning(commits.offsets)
            return commits.codes | dict.fromkeys(fenced, ErrorCode.rebalance_in_progress)
        code = Code.UNKNOWN_MEMBER_ID
        if group is not None:
            instance_id = getattr(request, "group_instance_id", None)
            code = group.check_commit(request.member_id, instance_id, generation)
        if group is None or code is not Code.NONE:
            return commits.codes_with(ErrorCode(code))
        fenced = await group.commit(commits.offsets)
    except RecordTooLarge:
        return commits.codes_with(ErrorCode.invalid_commit_offset_size)
    except MillpondError as error:
        return commits.codes_with(code_of(error))
    return commits.codes | dict.fromkeys(fenced, ErrorCode.illegal_generation)


async def _commit_as_non_member(
    call: KafkaCall, client: millpond.Client, group: Group | None, commits: Commits
) -> Codes:
    """Commit for a client that chose its own partitions. A group that has members refuses the commit."""
    name = call.request.group_id
    if group is not None and group.machine.members:
        return commits.codes_with(ErrorCode.unknown_member_id)
    if not commits.offsets:
        return commits.codes
    try:
        await set_offsets(client, name, commits.offsets, timeout=COMMIT_SECONDS)
    except GroupNotEmpty:
        return commits.codes_with(ErrorCode.unknown_member_id)
    except Forbidden:
        # Setting offsets needs the right to administer the group. A client that may only read commits through
        # a delegate instead.
        if (group := groups_of(call).get_or_create(name)) is None:
            raise
        fenced = await group.commit_as_guest(commits.offsets)
        return commits.codes | dict.fromkeys(fenced, ErrorCode.unknown_member_id)
    return commits.codes


# --- asking ---------------------------------------------------------------------------------------------


class _FetchedOffsets(NamedTuple):
    """One group's error code and offsets. An offset is None if an open transaction may still change it."""

    code: ErrorCode
    offsets: Mapping[TopicPartition, GroupOffset | None]


async def offset_fetch(call: KafkaCall) -> Any:
    """OffsetFetch: return the committed offsets of groups."""
    return DeferredAnswer(_handle_fetch(call))


async def _handle_fetch(call: KafkaCall) -> Any:
    request = call.request
    types = call.types
    if call.version < MANY:
        found = await _fetch_group_offsets(call, request.group_id, request.topics)
        return types.OffsetFetchResponse(
            throttle_time=NO_TIME,
            error_code=found.code,
            topics=_fetch_response_topics(types, found, "Topic", "Partition"),
        )
    all_found = await each_of(
        lambda each: _fetch_group_offsets(call, each.group_id, each.topics), request.groups
    )
    return types.OffsetFetchResponse(
        throttle_time=NO_TIME,
        groups=tuple(
            types.OffsetFetchResponseGroup(
                group_id=each.group_id,
                topics=_fetch_response_topics(types, found, "Topics", "Partitions"),
                error_code=found.code,
            )
            for each, found in zip(request.groups, all_found, strict=True)
        ),
    )


def _fetch_response_topics(types: Any, found: _FetchedOffsets, topic: str, partition: str) -> tuple[Any, ...]:
    make_topic = getattr(types, f"OffsetFetchResponse{topic}")
    make_partition = getattr(types, f"OffsetFetchResponse{partition}")
    by_topic: dict[str, list[Any]] = {}
    for key, offset in found.offsets.items():
        at = NO_OFFSET if offset is None or offset.note == FORGOTTEN else offset
        by_topic.setdefault(key.topic, []).append(
            make_partition(
                partition_index=key.partition,
                committed_offset=at.offset,
                committed_leader_epoch=-1 if at.leader_epoch is None else at.leader_epoch,
                metadata=at.note,
                error_code=found.code if offset is not None else ErrorCode.unstable_offset_commit,
            )
        )
    return tuple(make_topic(name=name, partitions=tuple(rows)) for name, rows in by_topic.items())


async def _fetch_group_offsets(call: KafkaCall, name: str, topics: Iterable[Any] | None) -> _FetchedOffsets:
    keys = [TopicPartition(each.name, number) for each in topics or () for number in each.partition_indexes]
    nothing = dict.fromkeys(keys, NO_OFFSET)
    # The cluster has the offsets, so any gateway can answer. After NOT_COORDINATOR, librdkafka would keep its
    # new partitions and never read them.
    refusal = groups_of(call).check_coordinator(name)
    if refusal not in (Code.NONE, Code.NOT_COORDINATOR):
        return _FetchedOffsets(ErrorCode(refusal), nothing)
    is_stable = getattr(call.request, "require_stable", False)
    delegate = groups_of(call).delegate_of(name)
    try:
        if is_stable and keys and delegate is not None:
            found = await delegate.committed(keys, timeout=STABLE_SECONDS)
        else:
            client = await call.caller.cluster.client()
            known = await committed_offsets(client, name, timeout=FETCH_SECONDS)
            if known is None:
                return _FetchedOffsets(NONE, nothing)
            found = known | (
                await _fetch_stable_offsets(client, name, keys or list(known)) if is_stable else {}
            )
    except MillpondError as error:
        if is_stable and keys and isinstance(error, OperationTimeout):
            return _FetchedOffsets(NONE, dict.fromkeys(keys))
        # Clients know only a few codes in this answer, so all retriable errors become one that they retry.
        code = code_of(error)
        return _FetchedOffsets(ErrorCode.coordinator_load_in_progress if error.retriable else code, nothing)
    if topics is None:
        return _FetchedOffsets(
            NONE, {key: offset for key, offset in found.items() if offset.note != FORGOTTEN}
        )
    return _FetchedOffsets(NONE, {key: found.get(key, NO_OFFSET) for key in keys})


async def _fetch_stable_offsets(
    client: millpond.Client, name: str, keys: Iterable[TopicPartition]
) -> dict[TopicPartition, GroupOffset]:
    """Fetch offsets through a temporary delegate, whose answer waits while a transaction is committing them.

    A client that may only view cannot have a delegate, so the result is empty. Such a client commits nothing
    either, so the stored offsets are good enough for it.
    """
    try:
        async with group_delegate(client, name, on_change=lambda: None) as delegate:
            return await delegate.committed(keys, timeout=STABLE_SECONDS)
    except Forbidden:
        return {}
