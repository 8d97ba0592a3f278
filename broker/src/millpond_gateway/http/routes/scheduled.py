"""Routes that list and cancel scheduled messages."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Final, NamedTuple

import msgspec

from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import Call, Count, Operation
from millpond_gateway.http.pages import After, Next, decode_cursor, encode_opaque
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


class Scheduled(msgspec.Struct, kw_only=True):
    """Messages that wait, those that are due first."""

    scheduled: list[Waiting]
    next: Next = None


async def list_scheduled(gateway: Gateway, call: Call) -> Scheduled:
    """List the messages that wait for a topic."""
    admin = (await gateway.cluster.client()).admin
    wanted: List = call.query
    last = _Cursor(0, "", 0) if wanted.after is None else decode_cursor(wanted.after, _Cursor)
    limit = min(last.seen + wanted.limit, LIST_MAX)
    found = [
        (_to_milliseconds(each.at), each) for each in await admin.list_scheduled(call.path.topic, limit=limit)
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
            )
            for at, each in page
        ],
        next=after,
    )


def _to_milliseconds(at: datetime) -> int:
    return round(1000 * at.timestamp())


async def cancel(gateway: Gateway, call: Call) -> None:
    """Take back a message that waits."""
    producer = await gateway.cluster.producer()
    if not await producer.cancel(call.path.topic, call.path.id):
        raise Refusal(
            404,
            "UNKNOWN_MESSAGE",
            f"no message with the id {call.path.id!r} is waiting; it may have been sent already",
        )


_SCHEDULED = "/v1/topics/{topic}/scheduled"
OPERATIONS = (
    Operation(method="GET", path=_SCHEDULED, run=list_scheduled, query=List, answer=Scheduled),
    Operation(method="DELETE", path=f"{_SCHEDULED}/{{id}}", run=cancel, status=204),
)
