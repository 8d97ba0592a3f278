"""Broker calls that restore the contents of a backup."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from google.protobuf.json_format import ParseDict
from google.protobuf.message import Message

from millpond._core.backup.snapshot import GroupPosition, QueueProgress
from millpond._transport.admin.access import ACCESS
from millpond._transport.admin.groups import ask_coordinator
from millpond._transport.admin.metadata import wait_for_all_leaders
from millpond._transport.admin.queues import REQUEST_KEYS_MAX, change_paused_keys
from millpond._transport.admin.rights import RIGHTS
from millpond._transport.admin.topics import ADMIN
from millpond._transport.backup.calls import ask_leader, topic_of
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.retry import Retry
from millpond._transport.producer.scheduling import BYTES_MAX, MESSAGES_MAX, SCHEDULES, coordinator_of
from millpond.v1 import access_pb2, admin_pb2, groups_pb2, rights_pb2, schedules_pb2
from millpond.v1 import backup_pb2 as pb
from millpond.wire.companions import LAST_RUN
from millpond.wire.errors import BrokerNotReady, InvalidRequest, OutOfOrderSequence, UnknownTopic
from millpond.wire.records.record import TopicPartition
from millpond.wire.schedules import MadeId, partition_of

M = TypeVar("M", bound=Message)

PART_LINES: Final = 32
"""How many lines of a queue's state go into one request."""
BEGINNINGS_MAX: Final = 10
"""The most attempts to restore a queue's state. After a fail-over, it is sent again from its first part."""
APPEND_SECONDS: Final = 30.0
"""How long all replicas may take to store some megabytes."""
POSITIONS_MAX: Final = 10_000
POSITIONS_BYTES_MAX: Final = 1 << 20
"""How many of a group's positions go into one request, and their size. Brokers refuse larger requests."""
KNOWN_AT_ONCE: Final = 200
"""How many topics or patterns of a group's beginnings go into one request."""


class Bounds(NamedTuple):
    """Where a log begins and ends."""

    log_start: int
    log_end: int
    leader_epoch: int | None = None
    """The leader epoch to store with a group's position in this log. None if it is unknown."""


# --- records -------------------------------------------------------------------------------------------


async def append(connection: Connection, key: TopicPartition, log_end: int, batches: bytes) -> Bounds:
    """Append batches to a log and return its new bounds. If it does not end at `log_end`, nothing changes."""
    return await restore_records(connection, key, log_end=log_end, batches=batches)


async def begin(connection: Connection, key: TopicPartition, offset: int) -> Bounds:
    """Set the start offset of an empty log."""
    return await restore_records(connection, key, begin_at=offset)


async def restore_records(connection: Connection, key: TopicPartition, **fields: Any) -> Bounds:
    """Send a `RestoreRecordsRequest` with these fields to a partition's leader."""
    topic_id = topic_of(connection, key.topic).topic_id
    request = pb.RestoreRecordsRequest(topic_id=topic_id, partition=key.partition, **fields)
    found: pb.RestoreRecordsResponse = await ask_leader(
        connection, key, "RestoreRecords", request, seconds=APPEND_SECONDS
    )
    return Bounds(
        found.log_start, found.log_end, found.leader_epoch if found.HasField("leader_epoch") else None
    )


# --- groups and queues ---------------------------------------------------------------------------------


async def set_positions(
    connection: Connection,
    group: str,
    positions: Iterable[GroupPosition],
    epochs: Mapping[TopicPartition, int | None],
) -> None:
    """Create a consumer group with these committed offsets and leader epochs. Raises GroupNotEmpty."""
    known = connection.view.topics
    offsets = [
        groups_pb2.GroupOffset(
            topic_id=known[each.topic].topic_id,
            partition=each.partition,
            next_offset=each.next_offset,
            leader_epoch=epochs.get(TopicPartition(each.topic, each.partition)),
            note=each.note,
        )
        for each in positions
    ]
    for some in _split_into_requests(offsets, POSITIONS_MAX, POSITIONS_BYTES_MAX):
        request = groups_pb2.ResetOffsetsRequest(group=group, offsets=some, may_create=True)
        await ask_coordinator(connection, "ResetOffsets", group, request, connection.deadline(None))


async def add_beginnings(
    connection: Connection, group: str, partitions: Mapping[str, int], patterns: Sequence[str]
) -> None:
    """Create a consumer group that has seen so many partitions of these topics, and has read with these
    patterns (rule G10). Raises GroupNotEmpty and InvalidRequest.
    """
    topics = [
        groups_pb2.KnownTopic(
            name=name, topic_id=topic_of(connection, name).topic_id if count else b"", partitions=count
        )
        for name, count in partitions.items()
    ]
    # The patterns come last, since they make each topic new that the group does not know.
    parts = [
        groups_pb2.GroupBeginnings(topics=topics[at : at + KNOWN_AT_ONCE])
        for at in range(0, len(topics), KNOWN_AT_ONCE)
    ]
    parts += [
        groups_pb2.GroupBeginnings(patterns=patterns[at : at + KNOWN_AT_ONCE])
        for at in range(0, len(patterns), KNOWN_AT_ONCE)
    ]
    for part in parts:
        request = groups_pb2.ResetOffsetsRequest(group=group, may_create=True, beginnings=part)
        await ask_coordinator(connection, "ResetOffsets", group, request, connection.deadline(None))


async def set_progress(connection: Connection, stored: QueueProgress) -> None:
    """Restore a queue group's progress in one partition."""
    key = TopicPartition(stored.topic, stored.partition)
    lines = base64.b64decode(stored.progress).split(b"\n")
    for _ in range(BEGINNINGS_MAX):
        for part, at in enumerate(range(0, len(lines), PART_LINES)):
            has_more = at + PART_LINES < len(lines)
            request = pb.RestoreProgressRequest(
                group=stored.group,
                topic_id=topic_of(connection, stored.topic).topic_id,
                partition=stored.partition,
                progress=b"\n".join(lines[at : at + PART_LINES]),
                part=part,
                has_more=has_more,
                dead_offsets=() if has_more else stored.dead_offsets,
            )
            answer = await ask_leader(connection, key, "RestoreProgress", request, seconds=APPEND_SECONDS)
            if not answer.HasField("next_part"):
                return
            if answer.next_part != part + 1:
                break
    raise BrokerNotReady(reason=f"restoring queue {stored.group!r} was interrupted {BEGINNINGS_MAX} times")


# --- scheduled messages --------------------------------------------------------------------------------


def waiting(
    pages: Iterable[tuple[int, bytes]],
    topic_ids: Mapping[bytes, bytes],
    names: Mapping[bytes, str],
    *,
    keeps_missed_runs: bool = False,
) -> dict[int, list[schedules_pb2.MessageToSchedule]]:
    """Parse backed-up pages of scheduled messages, each with its partition of `__scheduled`, and group the
    messages by target partition. `topic_ids` and `names` map old topic ids to the new ids and names; messages
    of other topics are left out. Without `keeps_missed_runs`, cron schedules begin anew.
    """
    found: dict[tuple[int, int], schedules_pb2.MessageToSchedule] = {}
    for partition, data in pages:
        for each in pb.StoredScheduled.FromString(data).messages:
            found[partition, each.number] = each.message
    _keep_generated_ids(found)
    by_partition: dict[int, list[schedules_pb2.MessageToSchedule]] = {}
    for (partition, _), message in sorted(found.items()):
        if message.topic_id not in topic_ids:
            continue
        if message.id:
            partition = partition_of(names[message.topic_id], message.id)  # noqa: PLW2901 - the name may be another
        message.topic_id = topic_ids[message.topic_id]
        # An older backup has no owners. Without this, the principal that restores would become the owner.
        if not message.HasField("owner"):
            message.owner = ""
        is_cron = message.WhichOneof("when") in ("cron", "expiring_cron")
        if is_cron and not keeps_missed_runs:
            message.delayed_at_ms = 0
        if not keeps_missed_runs:
            headers = [header for header in message.headers if header.name != LAST_RUN]
            del message.headers[:]
            message.headers.extend(headers)
        by_partition.setdefault(partition, []).append(message)
    return by_partition


def _keep_generated_ids(messages: Mapping[tuple[int, int], schedules_pb2.MessageToSchedule]) -> None:
    """Name the id of each message that has it only by its partition and number (rule S2).

    A message that was on its way has dropped its id. It must not replace the one whose id its number spells.
    """
    taken = {(each.topic_id, each.generated_id) for each in messages.values() if each.generated_id}
    for (partition, number), message in messages.items():
        if message.id or message.generated_id:
            continue
        generated_id = str(MadeId(partition, number, message.at_ms))
        if (message.topic_id, generated_id) not in taken:
            message.generated_id = generated_id


async def schedule(
    connection: Connection, partition: int, messages: Sequence[schedules_pb2.MessageToSchedule], name: bytes
) -> list[str]:
    """Schedule messages, each once, however often this is called with the same ones and the same `name`.
    Return a reason for each one that was refused.
    """
    refusals = list[str]()
    for number, some in enumerate(_split_into_requests(messages, MESSAGES_MAX, BYTES_MAX)):
        # Each request has a producer id of its own, so that the coordinator recognises its repetition,
        # whatever became of the other requests.
        key = partition.to_bytes(4) + number.to_bytes(4)
        producer_id = int.from_bytes(hashlib.blake2b(name, digest_size=8, salt=key).digest()) >> 2
        while some:
            request = schedules_pb2.ScheduleRequest(
                partition=partition, producer_id=producer_id, messages=some
            )
            try:
                answer = await _send_schedule_request(connection, partition, request)
            except OutOfOrderSequence as error:
                # An earlier run has sent this request, and has stored only `error.expected` of its messages.
                refusals += ["an earlier run could not restore it"] * max(0, len(some) - error.expected)
                break
            if not answer.HasField("refused"):
                break
            refusals.append(str(error_of(answer.error)))
            del some[answer.refused]
    return refusals


def _split_into_requests(messages: Sequence[M], count_max: int, bytes_max: int) -> Iterator[list[M]]:
    some: list[M] = []
    size = 0
    for message in messages:
        if some and (len(some) == count_max or size + message.ByteSize() > bytes_max):
            yield some
            some = []
            size = 0
        some.append(message)
        size += message.ByteSize()
    if some:
        yield some


async def _send_schedule_request(
    connection: Connection, partition: int, request: schedules_pb2.ScheduleRequest
) -> Any:
    retry = Retry(connection, connection.deadline(None), timeout_of="scheduling")
    while True:
        answer = await retry.call_routed(
            lambda _: coordinator_of(connection, partition), SCHEDULES, "Schedule", request
        )
        if not _is_coordinator_behind(connection, request, answer):
            return answer
        await retry.pause(BrokerNotReady(reason="the coordinator has not heard of a restored topic yet"))


def _is_coordinator_behind(
    connection: Connection, request: schedules_pb2.ScheduleRequest, answer: Any
) -> bool:
    """Whether a request was refused for a topic that the coordinator does not know, but this client does."""
    if not answer.HasField("refused") or not isinstance(error_of(answer.error), UnknownTopic):
        return False
    topic_id = request.messages[answer.refused].topic_id
    return any(topic.topic_id == topic_id for topic in connection.view.topics.values())


# --- everything else -----------------------------------------------------------------------------------

_KINDS: Final[Mapping[str, tuple[Any, str, type[Message], str]]] = {
    "queue_defaults": (ADMIN, "SetQueueDefaults", admin_pb2.SetQueueDefaultsRequest, "defaults"),
    "queues": (ADMIN, "AlterQueue", admin_pb2.AlterQueueRequest, ""),
    "members": (RIGHTS, "ChangeMembers", rights_pb2.ChangeMembersRequest, ""),
    "rules": (RIGHTS, "ChangeRules", rights_pb2.ChangeRulesRequest, "added"),
    "quotas": (RIGHTS, "ChangeQuota", rights_pb2.ChangeQuotaRequest, ""),
    "users": (ACCESS, "SetUser", access_pb2.SetUserRequest, ""),
    "tokens": (ACCESS, "CreateToken", access_pb2.CreateTokenRequest, ""),
    "issuers": (ACCESS, "SetIssuer", access_pb2.SetIssuerRequest, "settings"),
}
"""For each kind of request in a backup: service, method, request class, and the request's field that holds
the stored value ("" if that is the whole request).
"""


async def repeat(
    connection: Connection, kind: str, stored: Mapping[str, Any], now_ms: int, **fields: Any
) -> str:
    """Replay a request from a backup, with further `fields`. Returns "", or why it was refused, as for a
    conflict in the cluster.
    """
    service, method, message, field = _KINDS[kind]
    if kind == "tokens":
        expires_ms = stored.get("expires_ms")
        stored = dict(stored["request"])
        if expires_ms is not None:
            if int(expires_ms) <= now_ms:
                return ""
            stored["lifetime_ms"] = int(expires_ms) - now_ms
    if kind == "members":  # a tenant's topics are restored first
        fields["adopt"] = True
    pages = stored.get("paused_keys", ())  # of a queue
    stored = {key: value for key, value in stored.items() if key != "paused_keys"}
    body = {field: [stored] if field == "added" else stored} if field else stored
    request = ParseDict({**body, **fields}, message())
    try:
        response = await connection.call_any(service, method, request, connection.deadline(None))
    except InvalidRequest as error:
        return str(error)
    await connection.newer_than(response.version - 1, connection.deadline(None))
    if pages:
        await _pause_keys(connection, stored["topic"], stored["group"], pages, response.version)
    return ""


async def _pause_keys(
    connection: Connection, topic: str, group: str, pages: Sequence[str], version: int
) -> None:
    """Pause a restored queue's keys. An error ends the restore or the promotion before the queue delivers
    anything (rule Q25). `version` is that of the metadata with the queue.
    """
    await wait_for_all_leaders(connection, version, connection.deadline(None))  # any broker may get the keys
    keys = [base64.b64decode(text) for page in pages for text in page.split(",")]
    for start in range(0, len(keys), REQUEST_KEYS_MAX):  # each part has its own timeout
        some = keys[start : start + REQUEST_KEYS_MAX]
        await change_paused_keys(connection, topic, group, some, connection.deadline(None), pause=True)
