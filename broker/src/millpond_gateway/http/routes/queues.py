"""Routes that administer work queues. Those that receive and settle messages are in `work`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, get_args, get_type_hints

import msgspec

from millpond.admin import Admin, queue_contents
from millpond.admin.queue_contents import QueueMessage, QueueWorker
from millpond.admin.queues import QueueListing, QueueSettings
from millpond.errors import InvalidRequest, UnknownGroup
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import (
    Count,
    GroupName,
    HttpCall,
    Operation,
    Priority,
    Time,
    TopicName,
    milliseconds_of,
)
from millpond_gateway.http.pages import (
    After,
    Next,
    Offsets,
    Page,
    decode_cursor,
    encode_opaque,
    flatten_offsets,
    page_of,
)
from millpond_gateway.http.readers import count_fitting
from millpond_gateway.http.values import Message, Text, bytes_of, json_of, messages_of
from millpond_gateway.shared.queue_settings import JSON_TYPES

PEEK_STEP: Final = 100
"""How many messages `peek` reads at a time. Their sizes are not known beforehand, and an answer's size is
limited.
"""


class BlockedKey(msgspec.Struct, kw_only=True):
    """A key whose first message, written at `timestamp`, waits. `due` is the time of its next attempt."""

    key: Text
    waits_for: Literal["retry", "delay", "limit", "operator", "resume"]
    id: str
    timestamp: int
    attempts: int
    reason: str
    due: int | None


if TYPE_CHECKING:  # at run time, these get their fields from the SDK
    _Description = msgspec.Struct
    _Changes = msgspec.Struct
    _Values = msgspec.Struct
else:
    _Changes = msgspec.defstruct(
        "Changes",
        [(name, kind | msgspec.UnsetType | None, msgspec.UNSET) for name, kind in JSON_TYPES.items()],
        kw_only=True,
    )
    _Values = msgspec.defstruct("Values", [*get_type_hints(QueueSettings).items()], kw_only=True)
    _Description = msgspec.defstruct(
        "Description", [*get_type_hints(queue_contents.QueueDescription).items()], kw_only=True
    )


class QueueDescription(_Description, kw_only=True):
    """A work queue's message counts and workers, and the keys that are blocked longest."""

    blocked: list[BlockedKey]


class Settings(_Changes, kw_only=True, forbid_unknown_fields=True):
    """Settings to change. What is left out stays, and null brings back the default. Times are in seconds."""


class NewQueue(Settings, kw_only=True, forbid_unknown_fields=True):
    """A queue, which is a group of workers on a topic, and its settings."""

    topic: TopicName
    group: GroupName


class Queue(_Values):
    """A queue and its settings."""

    topic: str
    group: str


class Queues(msgspec.Struct, kw_only=True):
    """Queues by topic and group."""

    queues: list[Queue]
    next: Next = None


class OfGroup(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which of the queues on a topic."""

    group: Annotated[GroupName | None, msgspec.Meta(description="Optional if the topic has one queue.")] = (
        None
    )


class PageOfGroup(Page, kw_only=True, forbid_unknown_fields=True):
    """Which of the queues on a topic, and which part of the list."""

    group: Annotated[GroupName | None, msgspec.Meta(description="Optional if the topic has one queue.")] = (
        None
    )


class PageOfQueues(Page, kw_only=True, forbid_unknown_fields=True):
    """Which part of the list: of all queues, or of those on one topic."""

    topic: TopicName | None = None


State = Literal["ready", "leased", "waiting", "dead"]


class OfKey(OfGroup, kw_only=True, forbid_unknown_fields=True):
    """Which of the queues on a topic, and which of its keys."""

    key: Annotated[str | None, msgspec.Meta(description="Only messages with exactly this key.")] = None
    key_base64: Annotated[
        str | None, msgspec.Meta(description="In place of `key`, for one that is not text.")
    ] = None

    @property
    def keys(self) -> list[bytes] | None:
        """The selection as the SDK takes it. Raises InvalidRequest."""
        if self.key_base64 is None:
            return None if self.key is None else [self.key.encode()]
        if self.key is not None:
            raise InvalidRequest(reason="give either 'key' or 'key_base64'")
        return [bytes_of({"base64": self.key_base64}, "key_base64") or b""]


class Chosen(OfKey, kw_only=True, forbid_unknown_fields=True):
    """Which messages of a queue: written or dead `since` a time, with this text in their `reason`."""

    state: State | None = None
    since: Time | None = None
    reason: str | None = None
    limit: Count | None = None


class PageOfChosen(Chosen, kw_only=True, forbid_unknown_fields=True):
    """As above, and which part of the list."""

    after: After = None


class ChosenById(Chosen, kw_only=True, forbid_unknown_fields=True):
    """As for looking at messages, or one by its id. With `dry_run` they are only counted."""

    id: str | None = None
    dry_run: bool = False


ReorderKeys = Annotated[
    bool,
    msgspec.Meta(
        description="In an ordered queue, do not wait for the key of a message whose original was deleted,"
        " or whose key has moved to an added partition."
    ),
]


class Redriven(ChosenById, kw_only=True, forbid_unknown_fields=True):
    """Which dead letters. With `dry_run` they are only counted."""

    reorder_keys: ReorderKeys = False


class Retried(OfKey, kw_only=True, forbid_unknown_fields=True):
    """Which waiting messages: all, those with this `key` or this text in their `reason`, or one by its id."""

    reason: str | None = None
    id: str | None = None
    dry_run: bool = False


class Skipped(OfGroup, kw_only=True, forbid_unknown_fields=True):
    """The message that waits for an operator."""

    id: str


class Replayed(OfKey, kw_only=True, forbid_unknown_fields=True):
    """The finished messages sent `since` a time, and before `until`. With `dry_run` they are only counted."""

    since: Time
    until: Time | None = None
    reorder_keys: ReorderKeys = False
    dry_run: bool = False


class QueuedMessage(msgspec.Struct, kw_only=True):
    """A message in a queue. `due` is the time of its next attempt."""

    id: str
    state: str
    attempts: int
    reason: str
    due: int | None
    waits_for: Literal["retry", "delay", "limit", "operator", "resume", "key"] | None
    worker: str
    message: Message


class QueuedMessages(msgspec.Struct, kw_only=True):
    """Messages in a queue. Those of a page are sorted by time."""

    messages: list[QueuedMessage]
    next: Next = None


class Workers(msgspec.Struct, kw_only=True):
    """The workers that are connected, by id."""

    workers: list[QueueWorker]
    next: Next = None


class PriorityCounts(msgspec.Struct, kw_only=True):
    """The messages of one priority, counted as for the whole queue."""

    priority: Priority
    ready: int
    leased: int
    waiting: int
    dead: int
    expired: int
    oldest_seconds: float
    unjudged: int


class Priorities(msgspec.Struct, kw_only=True):
    """All five priorities, the most urgent first."""

    priorities: list[PriorityCounts]


class Changed(msgspec.Struct, kw_only=True):
    """How many messages."""

    count: int


async def resolve_queue(gateway: Gateway, call: HttpCall) -> tuple[Admin, str, str]:
    """Return the admin client, and the topic and group that the request refers to."""
    admin = await gateway.admin()
    topic = call.path.topic
    group = call.query.group
    if group is None:
        groups = [each.group for each in await admin.list_queues(topic)]
        if len(groups) != 1:
            raise InvalidRequest(
                reason=f"parameter 'group' is missing, and {topic!r} has {len(groups)} queues"
            )
        (group,) = groups
    return admin, topic, group


def _queue_response(listing: QueueListing) -> Queue:
    """Convert a queue listing to its response. Settings that this gateway does not know are left out."""
    return msgspec.convert(listing.as_dict(), Queue)


def blocked_key_of(blocked: queue_contents.BlockedKey) -> BlockedKey:
    """Convert a blocked key to its response."""
    return msgspec.convert(vars(blocked) | {"key": json_of(blocked.key)}, BlockedKey)


def _given_settings(settings: Settings) -> dict[str, Any]:
    found = {name: getattr(settings, name) for name in Settings.__struct_fields__}
    return {name: value for name, value in found.items() if value is not msgspec.UNSET}


async def list_queues(gateway: Gateway, call: HttpCall) -> Queues:
    """List queues. A queue is there from when its first worker has come, or it was created."""
    found = await (await gateway.admin()).list_queues(call.query.topic)
    queues, after = page_of(found, call.query, lambda each: (each.topic, each.group), tuple[str, str])
    return Queues(queues=[_queue_response(each) for each in queues], next=after)


async def create_queue(gateway: Gateway, call: HttpCall) -> Queue:
    """Create a queue before its first worker comes, or change its settings."""
    wanted: NewQueue = call.body
    made = await (await gateway.admin()).alter_queue(wanted.topic, wanted.group, **_given_settings(wanted))
    return _queue_response(made)


async def alter_queue(gateway: Gateway, call: HttpCall) -> Queue:
    """Change settings of a queue. Workers that run follow within a moment."""
    admin, topic, group = await resolve_queue(gateway, call)
    if group not in [each.group for each in await admin.list_queues(topic)]:
        raise UnknownGroup(group=group)
    return _queue_response(await admin.alter_queue(topic, group, **_given_settings(call.body)))


async def pause_queue(gateway: Gateway, call: HttpCall) -> None:
    """Hand out no more messages, or with a key none of that key. Workers finish what they have."""
    admin, topic, group = await resolve_queue(gateway, call)
    await admin.pause_queue(topic, group, keys=call.query.keys)


async def resume_queue(gateway: Gateway, call: HttpCall) -> None:
    """Hand out messages again. With a key, lift its pause. A failed message that holds it stays."""
    admin, topic, group = await resolve_queue(gateway, call)
    await admin.resume_queue(topic, group, keys=call.query.keys)


async def describe_queue(gateway: Gateway, call: HttpCall) -> QueueDescription:
    """Count the messages of a queue, and describe its workers."""
    admin, topic, group = await resolve_queue(gateway, call)
    found = await admin.describe_queue(topic, group, keys=call.query.keys)
    blocked = msgspec.to_builtins(list(map(blocked_key_of, found.blocked)))
    return msgspec.convert(found.as_dict() | {"blocked": blocked}, QueueDescription)


async def count_by_priority(gateway: Gateway, call: HttpCall) -> Priorities:
    """Count the messages of a queue for each priority."""
    admin, topic, group = await resolve_queue(gateway, call)
    counts = []
    for priority in get_args(Priority):
        found = await admin.describe_queue(topic, group, priority=priority)
        counts.append(msgspec.convert(found.as_dict() | {"priority": priority}, PriorityCounts))
    return Priorities(priorities=counts)


async def delete_queue(gateway: Gateway, call: HttpCall) -> None:
    """Forget a queue without workers. Its messages stay in the topic."""
    admin, topic, group = await resolve_queue(gateway, call)
    await admin.delete_queue(topic, group)


async def peek(gateway: Gateway, call: HttpCall) -> QueuedMessages:
    """Look at messages of a queue without taking them."""
    admin, topic, group = await resolve_queue(gateway, call)
    wanted: PageOfChosen = call.query
    before = {} if wanted.after is None else decode_cursor(wanted.after, Offsets)
    limit = wanted.limit or 100
    found: list[QueueMessage] = []
    while len(found) < limit:
        asked = min(limit - len(found), PEEK_STEP)
        step = await admin.peek(
            topic,
            group,
            state=wanted.state or "ready",
            since=milliseconds_of(wanted.since, "since"),
            reason=wanted.reason,
            keys=wanted.keys,
            limit=asked,
            after=flatten_offsets(before),
        )
        # By offset, so that the cursor does not move past a message that no longer fits into the answer.
        step.sort(key=lambda each: each.record.offset)
        fitting = count_fitting([each.record for each in (*found, *step)]) - len(found)
        for each in step[:fitting]:
            found.append(each)
            before.setdefault(each.record.topic, {})[each.record.partition] = each.record.offset + 1
        if fitting < asked:
            break
    found.sort(key=lambda each: each.record.timestamp)
    messages = await messages_of(gateway, [each.record for each in found])
    return QueuedMessages(
        messages=[
            QueuedMessage(
                id=each.id,
                state=each.state,
                attempts=each.attempts,
                reason=each.reason,
                due=each.due,
                waits_for=each.waits_for,
                worker=each.worker,
                message=message,
            )
            for each, message in zip(found, messages, strict=True)
        ],
        next=encode_opaque(before) if found else None,
    )


async def workers(gateway: Gateway, call: HttpCall) -> Workers:
    """List the workers of a queue."""
    admin, topic, group = await resolve_queue(gateway, call)
    found = (await admin.describe_queue(topic, group)).members
    members, after = page_of(found, call.query, lambda each: each.id, str)
    return Workers(workers=members, next=after)


async def redrive(gateway: Gateway, call: HttpCall) -> Changed:
    """Hand dead letters to the workers again: all, or those that are chosen."""
    admin, topic, group = await resolve_queue(gateway, call)
    wanted: Redriven = call.query
    if wanted.state not in (None, "dead"):
        raise InvalidRequest(reason="only dead letters are handed out again")
    count = await admin.redrive(
        topic,
        group,
        since=milliseconds_of(wanted.since, "since"),
        reason=wanted.reason,
        keys=wanted.keys,
        limit=wanted.limit,
        id=wanted.id,
        reorder_keys=wanted.reorder_keys,
        dry_run=wanted.dry_run,
    )
    return Changed(count=count)


async def retry_now(gateway: Gateway, call: HttpCall) -> Changed:
    """End the wait of messages: for a retry, a delay, a token or an operator."""
    admin, topic, group = await resolve_queue(gateway, call)
    wanted: Retried = call.query
    count = await admin.retry_now(
        topic, group, reason=wanted.reason, keys=wanted.keys, id=wanted.id, dry_run=wanted.dry_run
    )
    return Changed(count=count)


async def skip(gateway: Gateway, call: HttpCall) -> Changed:
    """Turn a failed message that holds its key into a dead letter. The count is 0 if it no longer does."""
    admin, topic, group = await resolve_queue(gateway, call)
    return Changed(count=int(await admin.skip_message(topic, group, id=call.query.id)))


async def replay(gateway: Gateway, call: HttpCall) -> Changed:
    """Deliver finished messages again, except cancelled ones. Queues of tasks are rejected."""
    admin, topic, group = await resolve_queue(gateway, call)
    wanted: Replayed = call.query
    since = milliseconds_of(wanted.since, "since")
    assert since is not None, "the parameter is required"
    until = milliseconds_of(wanted.until, "until")
    count = await admin.replay(
        topic,
        group,
        since=since,
        until=until,
        keys=wanted.keys,
        reorder_keys=wanted.reorder_keys,
        dry_run=wanted.dry_run,
    )
    return Changed(count=count)


async def purge(gateway: Gateway, call: HttpCall) -> Changed:
    """Discard messages of a queue: all but the dead letters, or those that are chosen."""
    admin, topic, group = await resolve_queue(gateway, call)
    wanted: ChosenById = call.query
    count = await admin.purge(
        topic,
        group,
        state=wanted.state,
        since=milliseconds_of(wanted.since, "since"),
        reason=wanted.reason,
        keys=wanted.keys,
        limit=wanted.limit,
        id=wanted.id,
        dry_run=wanted.dry_run,
    )
    return Changed(count=count)


_QUEUE = "/v1/queues/{topic}"
OPERATIONS = (
    Operation(method="GET", path="/v1/queues", run=list_queues, query=PageOfQueues, answer=Queues),
    Operation(method="POST", path="/v1/queues", run=create_queue, body=NewQueue, answer=Queue, status=201),
    Operation(method="GET", path=_QUEUE, run=describe_queue, query=OfKey, answer=QueueDescription),
    Operation(method="DELETE", path=_QUEUE, run=delete_queue, query=OfGroup, status=204),
    Operation(method="GET", path=f"{_QUEUE}/messages", run=peek, query=PageOfChosen, answer=QueuedMessages),
    Operation(method="GET", path=f"{_QUEUE}/workers", run=workers, query=PageOfGroup, answer=Workers),
    Operation(
        method="GET", path=f"{_QUEUE}/priority/stats", run=count_by_priority, query=OfGroup, answer=Priorities
    ),
    Operation(method="POST", path=f"{_QUEUE}/redrive", run=redrive, query=Redriven, answer=Changed),
    Operation(method="POST", path=f"{_QUEUE}/retry-now", run=retry_now, query=Retried, answer=Changed),
    Operation(method="POST", path=f"{_QUEUE}/skip", run=skip, query=Skipped, answer=Changed),
    Operation(method="POST", path=f"{_QUEUE}/replay", run=replay, query=Replayed, answer=Changed),
    Operation(method="POST", path=f"{_QUEUE}/purge", run=purge, query=ChosenById, answer=Changed),
    Operation(method="PATCH", path=_QUEUE, run=alter_queue, query=OfGroup, body=Settings, answer=Queue),
    Operation(method="POST", path=f"{_QUEUE}/pause", run=pause_queue, query=OfKey, status=204),
    Operation(method="POST", path=f"{_QUEUE}/resume", run=resume_queue, query=OfKey, status=204),
)
