"""Routes that list and cancel scheduled messages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from millpond.admin.scans import has_text
from millpond.schedules import ScheduledMessage
from millpond.tasks import app_of_queue
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import Count, HttpCall, Operation, TopicName, to_milliseconds
from millpond_gateway.http.pages import After, Listing, Next, decode_cursor, encode_opaque
from millpond_gateway.http.steps import Walk
from millpond_gateway.http.values import Text, json_of

LIST_MAX: Final = 10_000
"""The most scheduled messages that brokers list."""


class List(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which part of the list: of the first 10,000 messages that are due."""

    limit: Count = 100
    after: After = None


class _Cursor(NamedTuple):
    """A page cursor: the due time and id of the page's last message, and how many were listed up to there."""

    at: int
    id: str
    seen: Annotated[int, msgspec.Meta(ge=0)]


class Waiting(msgspec.Struct, kw_only=True):
    """A message that waits until `at`, in milliseconds since 1970, or longer if there is a `reason`."""

    id: str
    at: int
    key: Text
    size_bytes: int
    priority: str
    cron: str
    timezone: str
    reason: str
    version: str


class Cancellation(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """With `if_version`, a message that has replaced the one with this `version` stays."""

    if_version: Annotated[str, msgspec.Meta(min_length=1)] | None = None


class Scheduled(msgspec.Struct, kw_only=True):
    """Messages that wait, those that are due first."""

    scheduled: list[Waiting]
    next: Next = None


class UpcomingListing(Listing, kw_only=True, forbid_unknown_fields=True):
    """Which scheduled messages. The search looks at topic, id and key. `repeating` ones have a `cron`."""

    topic: TopicName | None = None
    repeating: bool | None = None


class Upcoming(Waiting, kw_only=True):
    """A scheduled message of any topic. `app` is set if it is a job, or the schedule of a task."""

    topic: str
    app: str | None


class UpcomingContent(Upcoming, kw_only=True):
    """A scheduled message with its value and headers."""

    value: Any
    headers: dict[str, Any]


class UpcomingMessages(msgspec.Struct, kw_only=True):
    """Scheduled messages by their next time. `total` is null with `search` or `repeating`."""

    scheduled: list[Upcoming]
    total: int | None
    next: Next = None


async def list_scheduled(gateway: Gateway, call: HttpCall) -> Scheduled:
    """List the messages that wait for a topic."""
    admin = (await gateway.cluster.client()).admin
    wanted: List = call.query
    last = _Cursor(0, "", 0) if wanted.after is None else decode_cursor(wanted.after, _Cursor)
    # This call has no cursor. So each page lists from the beginning, and drops what earlier pages had.
    limit = min(last.seen + wanted.limit, LIST_MAX)
    found = [
        (to_milliseconds(each.at), each) for each in await admin.list_scheduled(call.path.topic, limit=limit)
    ]
    page = [(at, each) for at, each in found if (at, each.id) > last[:2]][: wanted.limit]
    after = None
    if len(found) == limit < LIST_MAX:
        at, name = (page[-1][0], page[-1][1].id) if page else last[:2]
        after = encode_opaque(_Cursor(at, name, limit))
    return Scheduled(
        scheduled=[
            Waiting(
                id=each.id,
                at=at,
                key=json_of(each.key),
                size_bytes=each.size_bytes,
                priority=each.priority,
                cron=each.cron,
                timezone=each.timezone,
                reason=each.reason,
                version=each.version,
            )
            for at, each in page
        ],
        next=after,
    )


def _fields_of(message: ScheduledMessage) -> dict[str, Any]:
    return message.as_dict() | {
        "at": to_milliseconds(message.at),
        "key": json_of(message.key),
        "app": app_of_queue(message.topic),
    }


async def search_scheduled(gateway: Gateway, call: HttpCall) -> UpcomingMessages:
    """List the scheduled messages and crons of all topics by their next time, in steps of about a second."""
    admin = await gateway.admin()
    wanted: UpcomingListing = call.query

    async def rows_of(messages: list[ScheduledMessage]) -> Iterator[Upcoming | None]:
        return (
            Upcoming(**_fields_of(it))
            if wanted.repeating in (None, bool(it.cron)) and has_text(wanted.search, it.topic, it.id, it.key)
            else None
            for it in messages
        )

    with gateway.readers.count_reader():
        walk = Walk(
            lambda cursor, each: admin.scan_scheduled(wanted.topic, after=cursor, each=each), wanted.after
        )
        rows = await walk.page(wanted.limit, rows_of)
    total = None
    if not wanted.search and wanted.repeating is None:
        figures = await admin.measure(queues=False, groups=False)
        total = sum(each.scheduled for each in figures.topics if wanted.topic in (None, each.name))
    return UpcomingMessages(scheduled=rows, total=total, next=walk.next)


async def show_scheduled(gateway: Gateway, call: HttpCall) -> UpcomingContent:
    """Show a message that waits, with its value and headers."""
    if (found := await (await gateway.admin()).find_scheduled(call.path.topic, call.path.id)) is None:
        what = f"no message with the id {call.path.id!r} is waiting; it may have been sent already"
        raise Refusal(404, "UNKNOWN_MESSAGE", what)
    (decoded,) = await (await gateway.converter()).to_json([found.value])
    return UpcomingContent(
        **_fields_of(found),
        value=json_of(found.value) if decoded is None else msgspec.Raw(decoded),
        headers={name: json_of(value) for name, value in found.headers.items()},
    )


async def cancel(gateway: Gateway, call: HttpCall) -> None:
    """Take back a message that waits."""
    producer = await gateway.cluster.producer()
    if not await producer.cancel(call.path.topic, call.path.id, if_version=call.query.if_version):
        what = f"nothing was cancelled; the message {call.path.id!r} was sent, cancelled or replaced"
        raise Refusal(404, "UNKNOWN_MESSAGE", what)


_SCHEDULED = "/v1/topics/{topic}/scheduled"
OPERATIONS = (
    Operation(
        method="GET",
        path="/v1/scheduled",
        run=search_scheduled,
        query=UpcomingListing,
        answer=UpcomingMessages,
    ),
    Operation(method="GET", path=f"{_SCHEDULED}/{{id}}", run=show_scheduled, answer=UpcomingContent),
    Operation(method="GET", path=_SCHEDULED, run=list_scheduled, query=List, answer=Scheduled),
    Operation(method="DELETE", path=f"{_SCHEDULED}/{{id}}", run=cancel, query=Cancellation, status=204),
)
