"""Reads what a backup has besides records: metadata, offsets, queue progress and scheduled messages."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from google.protobuf.json_format import MessageToDict

from millpond._core.backoff import Deadline
from millpond._core.backup.snapshot import GroupPosition, GroupSkip, LogStamp
from millpond._core.cluster_view import TopicView
from millpond._transport.admin.ends import written_ends
from millpond._transport.admin.groups import ask_coordinator, list_groups
from millpond._transport.admin.offsets import OffsetQuestion, leadership_of
from millpond._transport.admin.schemas import ask as ask_registry
from millpond._transport.backup.outage import Outage
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry, leader_of
from millpond._transport.consumer.membership import GROUPS_TOPIC
from millpond.v1 import backup_pb2 as pb
from millpond.v1 import groups_pb2
from millpond.wire.errors import Forbidden, UnknownGroup, UnknownTopic
from millpond.wire.origins import EARLIER_NOTE
from millpond.wire.records.record import TopicPartition
from millpond.wire.schedules import SCHEDULED_TOPIC

BACKUP: Final = pb.DESCRIPTOR.services_by_name["BackupService"]
GROUPS_AT_ONCE: Final = 64


def topic_of(connection: Connection, name: str) -> TopicView:
    """Return a topic from the client's view. Raises UnknownTopic if it was deleted."""
    topic = connection.view.topics.get(name)
    if topic is None:
        raise UnknownTopic(topic=name)
    return topic


async def ask_leader(
    connection: Connection,
    key: TopicPartition,
    method: str,
    request: Any,
    *,
    seconds: float | None = None,
    deadline: Deadline | None = None,
) -> Any:
    """Return the answer of a partition's leader, waiting for failovers until the deadline, which defaults to
    the client's timeout. `seconds` is a fixed time limit for each attempt. Raises UnknownTopic.
    """
    deadline = deadline or connection.deadline(None)
    topics = [topic_of(connection, key.topic)]
    if seconds is None:
        retry = Retry(connection, deadline, topics=topics)
    else:
        retry = Retry(connection, deadline, attempt_s=0.0, extra_s=seconds, topics=topics)
    return await retry.call_routed(lambda view: leader_of(view, key), BACKUP, method, request)


class StoredTopic(NamedTuple):
    """A topic's id, and the request that recreates the topic."""

    id: bytes
    request: Mapping[str, Any]


class Stored(NamedTuple):
    """The cluster's metadata at one instant. `requests` recreate everything except the topics."""

    cluster: bytes
    topics: Mapping[str, StoredTopic]
    requests: Mapping[str, Any]
    has_withdrawals: bool = False
    """Whether a token, user, rule or member was ever removed, as far as the brokers remember."""


async def read_metadata(
    connection: Connection, deadline: Deadline, *, with_paused_keys: bool = False
) -> Stored:
    """Read topics, queues and rights. `with_paused_keys` adds the pages of a queue's paused keys to its
    request.
    """
    found: pb.StoredMetadata = await connection.call_any(
        BACKUP,
        "ReadMetadata",
        pb.ReadMetadataRequest(with_paused_keys=with_paused_keys),
        deadline,
        accept=lambda answer: answer.version >= connection.view.version,
    )
    await connection.newer_than(found.version - 1, deadline)
    for each in found.topics:
        if each.earlier_settings:
            each.request.config[EARLIER_NOTE] = each.earlier_settings
    topics = {
        each.request.name: StoredTopic(
            each.topic_id, MessageToDict(each.request, preserving_proto_field_name=True)
        )
        for each in found.topics
    }
    whole = MessageToDict(found, preserving_proto_field_name=True)
    paused_keys = {(each["topic"], each["group"]): each["pages"] for each in whole.pop("paused_keys", ())}
    for queue in whole.get("queues", ()):
        if pages := paused_keys.get((queue["topic"], queue["group"])):
            queue["paused_keys"] = pages
    others = ("cluster_id", "version", "topics", "has_withdrawals")
    requests = {name: its for name, its in whole.items() if name not in others}
    return Stored(found.cluster_id, topics, requests, found.has_withdrawals)


async def read_grown(connection: Connection, topics: Mapping[str, StoredTopic]) -> dict[str, StoredTopic]:
    """Return the current state of the topics that have gained partitions."""
    now = (await read_metadata(connection, connection.deadline(None))).topics
    return {
        name: now[name]
        for name, old in topics.items()
        if name in now
        and now[name].id == old.id
        and now[name].request["partitions"] > old.request["partitions"]
    }


class Mark(NamedTuple):
    """An offset of a log, with the leader epoch by which a later loss of records before it is found."""

    key: TopicPartition
    offset: int
    leader_epoch: int


class Committed(NamedTuple):
    """A group's position, and its mark if the group has stored an epoch."""

    position: GroupPosition
    mark: Mark | None


class StoredGroup(NamedTuple):
    """A consumer group's positions, beginnings (rule G10), skips and pause."""

    committed: tuple[Committed, ...]
    beginnings: groups_pb2.GroupBeginnings
    skips: tuple[GroupSkip, ...]
    is_paused: bool


async def read_positions(connection: Connection, outage: Outage) -> dict[str, StoredGroup]:
    """The committed offsets of the consumer groups whose coordinator is not down, in existing topics."""
    listings = None
    if not outage.affects(GROUPS_TOPIC):
        with outage.tolerated(GROUPS_TOPIC):
            listings = await list_groups(connection, connection.deadline(None), whole=True)
    if listings is None:
        listings = await list_groups(connection, connection.deadline(None))
    names = [listing.group for listing in listings if listing.kind == "consumers"]
    found = {}
    for at in range(0, len(names), GROUPS_AT_ONCE):
        some = names[at : at + GROUPS_AT_ONCE]
        reads = (_read_group(connection, outage, name) for name in some)
        for name, answer in zip(some, await asyncio.gather(*reads, return_exceptions=True), strict=True):
            if isinstance(answer, BaseException):
                raise answer
            if answer is not None:
                found[name] = answer
    return found


async def _read_group(connection: Connection, outage: Outage, name: str) -> StoredGroup | None:
    """Return a group's offsets, or None if it was deleted meanwhile, or its coordinator is down."""
    with suppress(UnknownGroup), outage.tolerated(GROUPS_TOPIC):
        request = groups_pb2.DescribeGroupRequest(group=name, with_beginnings=True)
        deadline = outage.deadline(GROUPS_TOPIC)
        group = await ask_coordinator(connection, "DescribeGroup", name, request, deadline)
        names = {topic.topic_id: topic.name for topic in connection.view.topics.values()}
        committed = tuple(
            _committed(TopicPartition(names[each.topic_id], each.partition), each)
            for each in sorted(group.offsets, key=lambda each: (each.topic_id, each.partition))
            if each.topic_id in names
        )
        skips = tuple(
            GroupSkip(name, names[each.topic_id], each.partition, each.offset, each.timestamp)
            for each in group.skips
            if each.topic_id in names
        )
        return StoredGroup(committed, group.beginnings, skips, group.group.state == "paused")
    return None


def _committed(key: TopicPartition, offset: groups_pb2.GroupOffset) -> Committed:
    mark = Mark(key, offset.next_offset, offset.leader_epoch) if offset.HasField("leader_epoch") else None
    return Committed(GroupPosition(*key, offset.next_offset, offset.note), mark)


async def read_progress(
    connection: Connection,
    key: TopicPartition,
    group: str,
    deadline: Deadline | None,
    *,
    rest: bytes = b"",
    known_lines: bytes = b"",
) -> pb.StoredProgress:
    """Return the first part of a queue group's progress in a partition, or the one that `rest` names. Raises
    UnknownTopic, and InvalidRequest if the rest is lost.
    """
    topic_id = topic_of(connection, key.topic).topic_id
    request = pb.ReadProgressRequest(
        group=group,
        topic_id=topic_id,
        partition=key.partition,
        in_parts=True,
        rest=rest,
        known_lines=known_lines,
    )
    found: pb.StoredProgress = await ask_leader(connection, key, "ReadProgress", request, deadline=deadline)
    return found


async def has_arrived(
    connection: Connection, key: TopicPartition, producer_id: int, sequence: int, deadline: Deadline | None
) -> bool:
    """Whether a partition has committed a batch that a broker was producing to it. Raises UnknownTopic."""
    topic_id = topic_of(connection, key.topic).topic_id
    request = pb.SentBatch(
        topic_id=topic_id, partition=key.partition, producer_id=producer_id, sequence=sequence
    )
    found: pb.FindBatchResponse = await ask_leader(connection, key, "FindBatch", request, deadline=deadline)
    return found.is_committed


async def read_scheduled(
    connection: Connection, partition: int, offset: int | None, changed_since: int
) -> pb.StoredScheduled:
    """Read the next page of a partition of `__scheduled` that may have changed."""
    request = pb.ReadScheduledRequest(partition=partition, offset=offset, changed_since=changed_since)
    key = TopicPartition(SCHEDULED_TOPIC, partition)
    found: pb.StoredScheduled = await ask_leader(connection, key, "ReadScheduled", request)
    return found


def page_of(messages: Iterable[pb.WaitingMessage]) -> bytes:
    """Serialize scheduled messages as a snapshot stores them."""
    return pb.StoredScheduled(messages=messages).SerializeToString()


async def read_stamps(connection: Connection, outage: Outage, name: str) -> dict[int, LogStamp]:
    """Return the stamps of an internal topic's logs by partition, as far as they can be had."""
    topic = topic_of(connection, name)
    numbers = range(len(topic.partitions))
    questions = [OffsetQuestion(topic, each) for each in numbers if (name, each) not in outage.down]
    stamps = {}
    with suppress(Forbidden), outage.tolerated(name):
        for key, log in (await written_ends(connection, questions, connection.deadline(None))).items():
            if (leadership := leadership_of(log)) is not None:
                stamps[key.partition] = LogStamp(log.high_watermark, leadership)
    return stamps


async def subjects_with_settings(connection: Connection) -> list[str]:
    """The subjects that have settings of their own."""
    found = await ask_registry(
        connection, "DescribeSettings", {"with_subjects": True}, connection.deadline(None)
    )
    return [*found.subjects]
