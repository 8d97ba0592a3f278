"""Reads what a backup has beside records."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from google.protobuf.json_format import MessageToDict

from millpond._core.backup.snapshot import GroupPosition, QueueProgress
from millpond._core.cluster_view import TopicView
from millpond._core.retry import Deadline
from millpond._transport.admin.groups import ask_coordinator, group_request, list_groups
from millpond._transport.admin.offsets import Attempts, pause_or_raise
from millpond._transport.connection import Connection
from millpond.v1 import backup_pb2 as pb
from millpond.wire.errors import MillpondError, NotLeader, UnknownGroup, UnknownTopic, UnsupportedFormat
from millpond.wire.record import TopicPartition
from millpond.wire.schedules import SCHEDULED_TOPIC

BACKUP: Final = pb.DESCRIPTOR.services_by_name["BackupService"]


def topic_of(connection: Connection, name: str) -> TopicView:
    """What is known of a topic. Raises UnknownTopic if it was deleted."""
    topic = connection.view.topics.get(name)
    if topic is None:
        raise UnknownTopic(topic=name)
    return topic


async def ask_leader(
    connection: Connection, key: TopicPartition, method: str, request: Any, *, seconds: float | None = None
) -> Any:
    """The answer of a partition's leader, which has `seconds` for it, or by default more after each time-out.
    Fail-overs are waited for, as long as the client's time-out. Raises UnknownTopic.
    """
    deadline, failures = connection.deadline(None), 0
    topic, attempts = topic_of(connection, key.topic), Attempts(connection, deadline)
    while True:
        error: MillpondError = NotLeader(topic=key.topic, partition=key.partition)
        leader = connection.view.leader(*key)
        if leader is not None:
            try:
                wait_s = attempts.seconds if seconds is None else seconds
                return await connection.link(leader.id).call(BACKUP, method, request, wait_s)
            except MillpondError as failed:
                error = failed
        failures += 1
        attempts.failed(error)
        await pause_or_raise(connection, error, failures, deadline, [topic])


class StoredTopic(NamedTuple):
    """A topic, and the request that would make it again."""

    id: bytes
    request: Mapping[str, Any]


class Stored(NamedTuple):
    """The metadata of one instant. `requests` are those that would make everything but the topics again."""

    cluster: bytes
    topics: Mapping[str, StoredTopic]
    requests: Mapping[str, Any]


async def read_metadata(connection: Connection, deadline: Deadline) -> Stored:
    """Read topics, queues and rights. Raises UnsupportedFormat if brokers are of an earlier version."""
    try:
        found: pb.StoredMetadata = await connection.call_any(
            BACKUP,
            "ReadMetadata",
            pb.ReadMetadataRequest(),
            deadline,
            accept=lambda answer: answer.version >= connection.view.version,
        )
    except UnsupportedFormat:
        raise UnsupportedFormat(what="these brokers are too old for backups; upgrade them first") from None
    await connection.newer_than(found.version - 1, deadline)
    topics = {
        each.request.name: StoredTopic(
            each.topic_id, MessageToDict(each.request, preserving_proto_field_name=True)
        )
        for each in found.topics
    }
    whole = MessageToDict(found, preserving_proto_field_name=True)
    requests = {name: its for name, its in whole.items() if name not in ("cluster_id", "version", "topics")}
    return Stored(found.cluster_id, topics, requests)


async def read_grown(connection: Connection, topics: Mapping[str, StoredTopic]) -> dict[str, StoredTopic]:
    """Return those of the topics that have more partitions by now, as they are now."""
    now = (await read_metadata(connection, connection.deadline(None))).topics
    return {
        name: now[name]
        for name, old in topics.items()
        if name in now
        and now[name].id == old.id
        and now[name].request["partitions"] > old.request["partitions"]
    }


async def read_positions(connection: Connection, deadline: Deadline) -> dict[str, tuple[GroupPosition, ...]]:
    """The committed offsets of all consumer groups, in topics that there are."""
    found = {}
    for listing in await list_groups(connection, deadline, whole=True):
        if listing.kind != "consumers":
            continue
        try:
            group = await ask_coordinator(
                connection, "DescribeGroup", listing.group, group_request("Describe", listing.group), deadline
            )
        except UnknownGroup:  # deleted meanwhile
            continue
        names = {topic.topic_id: topic.name for topic in connection.view.topics.values()}
        found[listing.group] = tuple(
            GroupPosition(names[each.topic_id], each.partition, each.next_offset, each.note)
            for each in sorted(group.offsets, key=lambda each: (each.topic_id, each.partition))
            if each.topic_id in names
        )
    return found


async def read_progress(connection: Connection, key: TopicPartition, group: str) -> tuple[QueueProgress, int]:
    """How far a queue group is in a partition, and from which offset on nobody has taken anything. Raises
    UnknownTopic.
    """
    topic_id = topic_of(connection, key.topic).topic_id
    request = pb.ReadProgressRequest(group=group, topic_id=topic_id, partition=key.partition)
    found: pb.StoredProgress = await ask_leader(connection, key, "ReadProgress", request)
    progress = base64.b64encode(found.progress).decode()
    return QueueProgress(key.topic, key.partition, group, progress), found.end


async def read_scheduled(
    connection: Connection, partition: int, offset: int | None
) -> tuple[bytes, int, int | None]:
    """Some of the messages that wait in a partition of `__scheduled`, their number, and where to go on."""
    request = pb.ReadScheduledRequest(partition=partition, offset=offset)
    key = TopicPartition(SCHEDULED_TOPIC, partition)
    found: pb.StoredScheduled = await ask_leader(connection, key, "ReadScheduled", request)
    next_offset = found.next_offset if found.HasField("next_offset") else None
    found.ClearField("next_offset")
    return found.SerializeToString(), len(found.messages), next_offset
