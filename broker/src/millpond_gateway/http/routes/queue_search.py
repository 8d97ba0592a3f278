"""Routes that search the messages of a queue, group their failures, and retry or purge what they find."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import compress
from typing import Annotated, Literal

import msgspec

from millpond.admin.queue_contents import QueueMessage
from millpond.admin.scans import has_field, has_text, kind_of_reason
from millpond.errors import InvalidRequest
from millpond_gateway.http.failures import AffectedFailures, FailureGroups, FailureId, Tally
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, Time, milliseconds_of
from millpond_gateway.http.pages import After, Next, Rows, encode_opaque
from millpond_gateway.http.routes.queues import OfKey, QueuedMessage, State, resolve_queue
from millpond_gateway.http.steps import (
    Counted,
    JsonField,
    Most,
    Needle,
    Reach,
    Scanned,
    Walk,
    verdicts,
)
from millpond_gateway.http.values import message_of


class MessageFilter(OfKey, kw_only=True, forbid_unknown_fields=True):
    """Which messages of a queue. Without a `state`: the dead letters, or with an `id` all states."""

    state: State | None = None
    failure: FailureId = None
    text: Annotated[Needle, msgspec.Meta(description="In id, key, value or reason, in any case.")] = ""
    id: Annotated[str | None, msgspec.Meta(description="The `id` of a message, or its `ref`.")] = None
    field: JsonField = ""
    since: Time | None = None
    after: After = None


class MessageSearch(MessageFilter, kw_only=True, forbid_unknown_fields=True):
    """Which messages, and how many at most."""

    limit: Rows = 50


class MessageBulk(MessageFilter, kw_only=True, forbid_unknown_fields=True):
    """Which messages, and what to do with them. With `dry_run` they are only counted."""

    action: Literal["retry", "purge"] | None = None
    limit: Most = None
    counted: Counted = None
    dry_run: bool = False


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


def _matches(wanted: MessageFilter, message: QueueMessage, decoded: bytes | None) -> bool:
    if wanted.id is not None and wanted.id not in (message.id, _ref_of(message)):
        return False
    if wanted.keys is not None and message.record.key not in wanted.keys:
        return False
    if wanted.failure is not None and wanted.failure != _failure_of(message):
        return False
    return has_field(wanted.field, decoded or message.record.value) and has_text(
        wanted.text, message.id, message.reason, message.record.key, decoded or message.record.value
    )


async def _matching(
    gateway: Gateway, wanted: MessageFilter, messages: list[QueueMessage]
) -> list[QueueMessage]:
    values = [message.record.value if wanted.text or wanted.field else None for message in messages]
    pairs = zip(messages, await (await gateway.converter()).to_json(values), strict=True)
    return list(compress(messages, await verdicts(pairs, lambda pair: _matches(wanted, *pair))))


async def _walk(
    gateway: Gateway, call: HttpCall, default: State | None, *, oldest_first: bool = False
) -> tuple[Walk[QueueMessage], str]:
    """Return the scan that a request asks for, and the queue's group. `default` is the state to scan if the
    request names none; None stands for all states.
    """
    admin, topic, group = await resolve_queue(gateway, call)
    wanted: MessageFilter = call.query
    state = wanted.state or default
    since = milliseconds_of(wanted.since, "since")
    walk = Walk(
        lambda cursor, each: admin.scan_queue(
            topic,
            group,
            state=state,
            since=since,
            id=wanted.id,
            oldest_first=oldest_first,
            after=cursor,
            each=each,
        ),
        wanted.after,
    )
    return walk, group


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
            worker=message.worker,
            message=message_of(message.record, decoded),
            ref=_ref_of(message),
            failure=_failure_of(message),
        )

    async def rows_of(messages: list[QueueMessage]) -> Iterator[FoundMessage | None]:
        pairs = zip(messages, await converter.to_json([it.record.value for it in messages]), strict=True)
        return (row_of(*pair) if _matches(wanted, *pair) else None for pair in pairs)

    with gateway.readers.count_reader():
        walk, _ = await _walk(gateway, call, "dead" if wanted.id is None else None)
        messages = await walk.page(wanted.limit if wanted.id is None else 1, rows_of)
    is_found = wanted.id is not None and messages
    return FoundMessages(messages=messages, scanned=walk.scanned, next=None if is_found else walk.next)


def _add_failure(tally: Tally, message: QueueMessage) -> None:
    if _failure_of(message) is not None:
        tally.add(*kind_of_reason(message.reason), message.record.timestamp, _ref_of(message))


async def queue_failures(gateway: Gateway, call: HttpCall) -> FailureGroups:
    """Group the failures of a queue's messages by exception and place, in steps of about a second."""
    tally = Tally()
    with gateway.readers.count_reader():
        walk, _ = await _walk(gateway, call, "dead")
        async for messages in walk.all():
            for each in await _matching(gateway, call.query, messages):
                _add_failure(tally, each)
    return FailureGroups(failures=tally.groups(), scanned=walk.scanned, next=walk.next)


async def _count_all(gateway: Gateway, topic: str, group: str, state: State) -> AffectedFailures:
    """Count all messages in a state from the queue's counts, without reading them.

    The `Reach` of the count comes from the first cursor of a scan, which has the end of each partition.
    """
    admin = await gateway.admin()
    reach = Reach()
    cursor = (await admin.scan_queue(topic, group, state=state, each=1)).rest(0)
    for name, spans in ((cursor and cursor.spans) or {}).items():
        for partition, (_, end) in spans.items():
            reach.extend(name, partition, end)
    count = getattr(await admin.describe_queue(topic, group), state)
    return AffectedFailures(count=count, scanned=0, counted=encode_opaque(reach))


def _is_for_all(wanted: MessageBulk) -> bool:
    """Whether a request is for all messages in a state. Every parameter that is not named here narrows it."""
    for_all = MessageBulk(
        group=wanted.group,
        state=wanted.state,
        action=wanted.action,
        counted=wanted.counted,
        dry_run=wanted.dry_run,
    )
    return wanted == for_all


async def change_queue(gateway: Gateway, call: HttpCall) -> AffectedFailures:
    """Retry or purge the messages that match, or count them, in steps of about a second."""
    wanted: MessageBulk = call.query
    if wanted.action is None:
        raise InvalidRequest(reason="parameter 'action' is missing")
    if wanted.action == "retry" and wanted.state not in (None, "dead"):
        raise InvalidRequest(reason="only dead letters are retried")
    admin = await gateway.admin()
    count = 0
    tally = Tally()
    reach = Reach.of(wanted.counted)
    with gateway.readers.count_reader():
        is_in_any_state = wanted.id is not None and wanted.action == "purge"
        # Workers start on each page as soon as it is redriven, so the order of the pages is that of the runs.
        oldest_first = wanted.action == "retry" and wanted.id is None
        walk, group = await _walk(
            gateway, call, None if is_in_any_state else "dead", oldest_first=oldest_first
        )
        if wanted.dry_run and _is_for_all(wanted):
            return await _count_all(gateway, call.path.topic, group, wanted.state or "dead")
        async for messages in walk.all():
            matching = await _matching(gateway, wanted, messages)
            records = [each.record for each in matching]
            if wanted.counted is not None and not wanted.dry_run:
                records = list(filter(reach.has, records))
            if wanted.limit is not None:
                del records[wanted.limit - count :]
            if wanted.dry_run:
                count += len(records)
                for each in matching[: len(records)]:
                    reach.add(each.record)
                    if wanted.failure is not None:
                        _add_failure(tally, each)
            else:
                are_dead = all(each.state == "dead" for each in matching)
                count += await admin.change_messages(
                    group,
                    records,
                    "purge" if wanted.action == "purge" else "redrive",
                    spare_redriven=are_dead,
                )
            if count == wanted.limit or (records and wanted.id is not None):
                walk.cursor = None
                break
    counted = encode_opaque(reach) if wanted.dry_run else None
    return AffectedFailures(
        count=count, scanned=walk.scanned, counted=counted, failures=tally.groups(), next=walk.next
    )


_QUEUE = "/v1/queues/{topic}"
OPERATIONS = (
    Operation(
        method="GET", path=f"{_QUEUE}/search", run=search_queue, query=MessageSearch, answer=FoundMessages
    ),
    Operation(
        method="GET", path=f"{_QUEUE}/failures", run=queue_failures, query=MessageFilter, answer=FailureGroups
    ),
    Operation(
        method="POST", path=f"{_QUEUE}/bulk", run=change_queue, query=MessageBulk, answer=AffectedFailures
    ),
)
