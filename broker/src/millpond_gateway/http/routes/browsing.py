"""The route that reads and searches all partitions of a topic, back in time, forward, or live."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Iterator
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from millpond import TopicPartition
from millpond.admin.scans import Cursor, Scan, cursor_of, record_matches
from millpond.client import Client
from millpond.errors import InvalidRequest
from millpond.gateways import TopicView, find_topic, topic_mark_of, view_of, with_priorities
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import (
    HttpCall,
    Offset,
    Operation,
    Partition,
    Time,
    Wait,
    milliseconds_of,
)
from millpond_gateway.http.pages import Next, Rows, decode_cursor, encode_opaque
from millpond_gateway.http.positions import PRIORITY_STEP, Position, carrier_into, stream_number
from millpond_gateway.http.readers import AnyRecord
from millpond_gateway.http.steps import JsonField, Needle, Walk, verdicts
from millpond_gateway.http.values import Message, message_of

POLL_SECONDS: Final = 0.25
"""How often a request that waits asks for the ends of the logs."""
_MARKED: Final = re.compile(rb'\[\{("\d+"):(\d+),\1:')
"""The beginning of a cursor that has its topic's mark."""


class Browse(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Where to begin, and what to look for. `newest`, the default, goes back in time; all else forward."""

    start: Literal["newest", "oldest", "end"] | None = None
    timestamp: Time | None = None
    offset: Offset | None = None
    partition: Partition | None = None
    key: Annotated[str | None, msgspec.Meta(description="The whole key.")] = None
    header: Annotated[str | None, msgspec.Meta(description="NAME, NAME=VALUE or NAME: VALUE.")] = None
    text: Annotated[Needle, msgspec.Meta(description="In key, headers or value, in any case.")] = ""
    field: JsonField = ""
    limit: Rows = 50
    after: Annotated[str | None, msgspec.Meta(description="The `next` or `tail` of an answer.")] = None
    wait: Wait = 0
    partial: Annotated[bool, msgspec.Meta(description="Skip partitions without a leader.")] = False


class Browsed(msgspec.Struct, kw_only=True):
    """Messages that match. Since its first request, the search has passed `scanned` of `total` offsets."""

    messages: list[Message]
    scanned: int
    total: int
    tail: Annotated[str, msgspec.Meta(description="As `after`, this asks for what is written later.")]
    next: Next = None
    complete: Annotated[bool, msgspec.Meta(description="False if `partial` has skipped a partition.")] = True


class _Place(NamedTuple):
    """Where a search is. It is the content of the cursors `next` and `tail`. Partitions are named by their
    `stream_number`.
    """

    ends: dict[Partition, Offset]
    """The end offsets of the partitions when the search began."""
    left: dict[Partition, tuple[Offset, Offset]] | None = None
    """The spans of offsets that are still to be read. None: go on with what was written after `ends`."""
    is_backward: bool = False
    total: int = 0
    """The number of offsets that the whole search covers."""
    skipped_ms: int = 0
    """When the search first skipped an offline partition, or 0."""


def _encode_place(place: _Place, topic: TopicView) -> str:
    """Encode a cursor. Its `ends` name their first partition twice, first with the topic's mark."""
    data = msgspec.json.encode(place)
    if place.ends:
        mark = b'[{"%d":%d,' % (next(iter(place.ends)), topic_mark_of(topic.topic_id))
        data = mark + data.removeprefix(b"[{")
    return encode_opaque(msgspec.Raw(data))


def _decode_place(text: str, topic: TopicView) -> _Place:
    """Decode a cursor, and carry it over if it is from another topic (rule M6). Raises InvalidRequest and
    Refusal.
    """
    place = decode_cursor(text, _Place)
    marked = _MARKED.match(bytes(decode_cursor(text, msgspec.Raw)))
    if marked is None:
        return place
    carrier = carrier_into(topic, int(marked[2]))

    def carry(number: int, offset: int) -> int:
        if number < PRIORITY_STEP:
            return carrier.carry(number, Position(offset)).offset
        # A priority has no mark in the cursor, so in another topic it is read again from its start.
        return offset if int(marked[2]) == topic_mark_of(topic.topic_id) else 0

    place = place._replace(ends={number: carry(number, end) for number, end in place.ends.items()})
    if place.left is None:
        return place
    left = {
        number: (carry(number, start), carry(number, end) if number < PRIORITY_STEP else end)
        for number, (start, end) in place.left.items()
    }
    return place._replace(left=left)


def _count(spans: dict[int, tuple[int, int]]) -> int:
    return sum(max(0, end - start) for start, end in spans.values())


def _offline(client: Client, call: HttpCall) -> set[TopicPartition]:
    """Return the partitions that the request skips."""
    topics = view_of(client).topics
    return {
        TopicPartition(name, each.partition)
        for name in with_priorities(call.path.topic, topics)
        if call.query.partial and name in topics
        for each in topics[name].partitions
        if each.leader is None
        if call.query.partition is None or (name, each.partition) == (call.path.topic, call.query.partition)
    }


async def _offsets(client: Client, call: HttpCall, at: int | Literal["beginning", "end"]) -> dict[int, int]:
    asked = {call.path.topic: None if call.query.partition is None else [call.query.partition]}
    if offline := _offline(client, call):
        if call.query.partition is not None:
            return {}
        topics = view_of(client).topics
        asked = {
            name: [it.partition for it in topics[name].partitions if (name, it.partition) not in offline]
            for name in with_priorities(call.path.topic, topics)
        }
    return {
        stream_number(call.path.topic, key): offset
        for name, partitions in asked.items()
        for key, offset in (await client.admin.list_offsets(name, at=at, partitions=partitions)).items()
    }


async def _first_place(client: Client, call: HttpCall) -> _Place:
    """Return the place at which a search without a cursor begins."""
    wanted: Browse = call.query
    given = [name for name in ("start", "timestamp", "offset") if getattr(wanted, name) is not None]
    if len(given) > 1:
        raise InvalidRequest(reason=f"parameters {given[0]!r} and {given[1]!r} exclude each other")
    ends = await _offsets(client, call, "end")
    if wanted.start == "end":
        return _Place(ends)
    since = milliseconds_of(wanted.timestamp, "timestamp")
    starts = await _offsets(client, call, "beginning" if since is None else since)
    spans = {
        number: (max(starts[number], wanted.offset or 0), end)
        for number, end in ends.items()
        if number in starts
        if wanted.offset is None or number < PRIORITY_STEP  # an offset means nothing in another priority
    }
    return _Place(ends, spans, wanted.start == "newest" or not given, _count(spans))


async def _later_place(gateway: Gateway, call: HttpCall, tail: _Place) -> _Place:
    """Return the place that covers what was written after `tail`. If nothing was, wait for up to the
    request's `wait`.
    """
    client = await gateway.cluster.client()
    before = tail.ends
    loop = asyncio.get_running_loop()
    until = loop.time() + call.query.wait
    while (ends := before | await _offsets(client, call, "end")) == before and loop.time() < until:
        if gateway.cluster.stopping.is_set() or await call.request.is_disconnected():
            break
        await asyncio.sleep(POLL_SECONDS)
    if tail.skipped_ms and ends.keys() - before.keys():  # a skipped partition is back, with its old records
        before = await _offsets(client, call, tail.skipped_ms) | before
    # If a partition ends before our offset, its topic was recreated. It is then read from the start.
    spans = {number: (at if (at := before.get(number, 0)) <= end else 0, end) for number, end in ends.items()}
    return _Place(
        ends, spans, total=_count(spans), skipped_ms=tail.skipped_ms if _offline(client, call) else 0
    )


def _is_header(wanted: str, name: str, value: bytes) -> bool:
    """Whether a header is the one that `wanted` names, with or without its value."""
    spellings = (name.encode() + separator + value for separator in (b"=", b":", b": "))
    return wanted == name or (wanted.startswith(name) and wanted.encode() in spellings)


def _matches(wanted: Browse, record: AnyRecord, decoded: bytes | None) -> bool:
    headers = record.headers.multi_items()
    if wanted.header is not None and not any(_is_header(wanted.header, *each) for each in headers):
        return False
    key = None if wanted.key is None else wanted.key.encode()
    return record_matches(record, decoded, key=key, field=wanted.field, text=wanted.text)


async def browse(gateway: Gateway, call: HttpCall) -> Browsed:
    """Read or search the messages of all partitions and priorities, in steps of about a second.

    Repeat the request with `next` as `after` until that is null. An answer may have no messages before that.

    The newest come first, unless you give `start=oldest`, a `timestamp` or an `offset`. To follow the topic,
    pass `tail` as `after`, with `wait`. `text` undoes JSON's escapes, and also looks into Avro and Protobuf
    values. JSON with over 1,000,000 keys and values matches no `field`, but `text` finds it.
    """
    wanted: Browse = call.query
    client = await gateway.cluster.client()
    converter = await gateway.converter()
    topic = call.path.topic

    async def scan(cursor: Cursor | None, each: int) -> Scan[AnyRecord]:
        if cursor is None:
            return Scan([], lambda _: None)
        return await client.admin.scan_records(cursor, backward=place.is_backward, in_order=True, each=each)

    async def rows_of(records: list[AnyRecord]) -> Iterator[Message | None]:
        decoded = await converter.to_json([record.value for record in records])
        pairs = list(zip(records, decoded, strict=True))
        matched = await verdicts(pairs, lambda pair: _matches(wanted, *pair))
        return (
            message_of(*pair) if is_match else None for pair, is_match in zip(pairs, matched, strict=True)
        )

    with gateway.readers.count_reader():
        view = await find_topic(client, topic)
        place = (
            await _first_place(client, call) if wanted.after is None else _decode_place(wanted.after, view)
        )
        if is_live := place.left is None:
            place = await _later_place(gateway, call, place)
        names = with_priorities(topic, view_of(client).topics)
        by_step = {stream_number(topic, TopicPartition(name, 0)) // PRIORITY_STEP: name for name in names}
        spans = {
            TopicPartition(name, number % PRIORITY_STEP): span
            for number, span in (place.left or {}).items()
            if (name := by_step.get(number // PRIORITY_STEP)) is not None
        }
        offline = _offline(client, call)
        if offline and not place.skipped_ms:
            place = place._replace(skipped_ms=round(1000 * time.time()))
        walk = Walk(scan, cursor_of({key: span for key, span in spans.items() if key not in offline}))
        messages = await walk.page(wanted.limit, rows_of)
    unread = walk.cursor.spans if walk.cursor is not None and walk.cursor.spans else {}
    left = {
        stream_number(topic, TopicPartition(name, number)): span
        for name, its in unread.items()
        for number, span in its.items()
    }
    # A live search that stopped early continues its tail at the first offsets that it has not read.
    tail = place.ends | {number: start for number, (start, _) in left.items() if is_live}
    tail |= {stream_number(topic, key): spans[key][0] for key in offline & spans.keys() if is_live}
    return Browsed(
        messages=messages,
        scanned=place.total - _count(left),
        total=place.total,
        tail=_encode_place(_Place(tail, skipped_ms=place.skipped_ms), view),
        next=_encode_place(place._replace(left=left), view) if left else None,
        complete=not place.skipped_ms,
    )


OPERATIONS = (
    Operation(method="GET", path="/v1/topics/{topic}/messages", run=browse, query=Browse, answer=Browsed),
)
