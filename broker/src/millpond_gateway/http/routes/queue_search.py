"""Routes that search a queue's messages and group their failures. `queue_bulk` changes what they find."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import compress
from typing import Annotated

import msgspec

from millpond.admin import Admin
from millpond.admin.queue_contents import QueueMessage
from millpond.admin.scans import has_field, has_text, kind_of_reason
from millpond_gateway.http.failures import FailureGroups, FailureId, Tally
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, Time, milliseconds_of
from millpond_gateway.http.pages import After, Next, Rows
from millpond_gateway.http.routes.queues import OfKey, QueuedMessage, State, resolve_queue
from millpond_gateway.http.steps import (
    JsonField,
    Needle,
    Scanned,
    Walk,
    verdicts,
)
from millpond_gateway.http.values import message_of


class MessageChoice(OfKey, kw_only=True, forbid_unknown_fields=True):
    """Which messages of a queue, apart from their state."""

    failure: FailureId = None
    text: Annotated[Needle, msgspec.Meta(description="In id, key, value or reason, in any case.")] = ""
    id: Annotated[str | None, msgspec.Meta(description="The `id` of a message, or its `ref`.")] = None
    field: JsonField = ""
    since: Time | None = None
    after: After = None


class MessageFilter(MessageChoice, kw_only=True, forbid_unknown_fields=True):
    """Which messages of a queue. Without a `state`: the dead letters, or with an `id` all states."""

    state: State | None = None


class MessageSearch(MessageFilter, kw_only=True, forbid_unknown_fields=True):
    """Which messages, and how many at most."""

    limit: Rows = 50


class FoundMessage(QueuedMessage, kw_only=True):
    """A message in a queue. `ref` names its record, and finds a dead letter quicker than its `id` does."""

    ref: str
    failure: Annotated[str | None, msgspec.Meta(description="The group of its latest failure.")]


class FoundMessages(msgspec.Struct, kw_only=True):
    """Messages that match: dead letters newest first, others oldest first. A step may find none."""

    messages: list[FoundMessage]
    scanned: Scanned
    next: Next = None


def _ref_of(message: QueueMessage) -> str:
    """Return the name of a message's own record. For a dead letter it differs from the message's `id`."""
    return f"{message.record.topic}-{message.record.partition}-{message.record.offset}"


def _failure_of(message: QueueMessage) -> str | None:
    """Return the id of the kind of a message's latest failure, or None if it has not failed."""
    has_failed = message.attempts or message.reason or message.state == "dead"
    return kind_of_reason(message.reason)[0].id if has_failed else None


def _matches(wanted: MessageChoice, message: QueueMessage, decoded: bytes | None) -> bool:
    if wanted.id is not None and wanted.id not in (message.id, _ref_of(message)):
        return False
    if wanted.failure is not None and wanted.failure != _failure_of(message):
        return False
    return has_field(wanted.field, decoded or message.record.value) and has_text(
        wanted.text, message.id, message.reason, message.record.key, decoded or message.record.value
    )


async def matching(
    gateway: Gateway, wanted: MessageChoice, messages: list[QueueMessage]
) -> list[QueueMessage]:
    """Return the messages that match the filters which only the gateway can judge."""
    values = [message.record.value if wanted.text or wanted.field else None for message in messages]
    pairs = zip(messages, await (await gateway.converter()).to_json(values), strict=True)
    return list(compress(messages, await verdicts(pairs, lambda pair: _matches(wanted, *pair))))


def walk_of(
    admin: Admin,
    topic: str,
    group: str,
    wanted: MessageChoice,
    state: State | None,
    *,
    oldest_first: bool = False,
    in_order: bool = False,
) -> Walk[QueueMessage]:
    """Return the scan that a request asks for. None as the `state` stands for all states."""
    since = milliseconds_of(wanted.since, "since")
    keys = wanted.keys
    return Walk(
        lambda cursor, each: admin.scan_queue(
            topic,
            group,
            state=state,
            since=since,
            keys=keys,
            id=wanted.id,
            oldest_first=oldest_first,
            in_order=in_order,
            after=cursor,
            each=each,
        ),
        wanted.after,
    )


async def search_queue(gateway: Gateway, call: HttpCall) -> FoundMessages:
    """Search the messages of a queue without taking them, in steps of about a second."""
    wanted: MessageSearch = call.query
    converter = await gateway.converter()

    def row_of(message: QueueMessage, decoded: bytes | None) -> FoundMessage:
        return FoundMessage(
            id=message.id,
            state=message.state,
            attempts=message.attempts,
            reason=message.reason,
            due=message.due,
            waits_for=message.waits_for,
            worker=message.worker,
            message=message_of(message.record, decoded),
            ref=_ref_of(message),
            failure=_failure_of(message),
        )

    async def rows_of(messages: list[QueueMessage]) -> Iterator[FoundMessage | None]:
        pairs = zip(messages, await converter.to_json([it.record.value for it in messages]), strict=True)
        return (row_of(*pair) if _matches(wanted, *pair) else None for pair in pairs)

    with gateway.readers.count_reader():
        state = wanted.state or ("dead" if wanted.id is None else None)
        walk = walk_of(*await resolve_queue(gateway, call), wanted, state, in_order=True)
        messages = await walk.page(wanted.limit if wanted.id is None else 1, rows_of)
    is_found = wanted.id is not None and messages
    return FoundMessages(messages=messages, scanned=walk.scanned, next=None if is_found else walk.next)


def add_failure(tally: Tally, message: QueueMessage) -> None:
    """Count a message's latest failure, if it has one."""
    if _failure_of(message) is not None:
        tally.add(*kind_of_reason(message.reason), message.record.timestamp, _ref_of(message))


async def queue_failures(gateway: Gateway, call: HttpCall) -> FailureGroups:
    """Group the failures of a queue's messages by exception and place, in steps of about a second."""
    tally = Tally()
    with gateway.readers.count_reader():
        walk = walk_of(*await resolve_queue(gateway, call), call.query, call.query.state or "dead")
        async for messages in walk.all():
            for each in await matching(gateway, call.query, messages):
                add_failure(tally, each)
    return FailureGroups(failures=tally.groups(), scanned=walk.scanned, next=walk.next)


_QUEUE = "/v1/queues/{topic}"
OPERATIONS = (
    Operation(
        method="GET", path=f"{_QUEUE}/search", run=search_queue, query=MessageSearch, answer=FoundMessages
    ),
    Operation(
        method="GET", path=f"{_QUEUE}/failures", run=queue_failures, query=MessageFilter, answer=FailureGroups
    ),
)
