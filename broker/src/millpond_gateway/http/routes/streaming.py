"""The messages of a topic as server-sent events.

The id of an event has the position in every partition. So a browser that connects again, and sends the
last id, continues where it was, also in a copy of the topic (rule M6). If the topic was recreated since, it
gets the new one from its beginning.

`positions` has the format of the ids.
"""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Annotated, Final, Literal

import msgspec
from starlette.responses import Response

from millpond import Client, Consumer, TopicPartition
from millpond.errors import UnknownTopic
from millpond.gateways import TopicView, find_topic, seek_with_epoch, topic_mark_of, view_of
from millpond_gateway.http.errors import encode
from millpond_gateway.http.events import MEDIA_TYPE, PIECE_BYTES, EventStream, event, first_turn, retry_line
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.headers import header_of
from millpond_gateway.http.operations import HttpCall, Operation, Partition
from millpond_gateway.http.positions import (
    EventId,
    EventIdWriter,
    PolledRecord,
    Position,
    carrier_into,
    leader_epoch_of,
    parse_event_id,
    poll_with_positions,
    position_of,
    stream_number,
)
from millpond_gateway.http.readers import BUFFER_BYTES
from millpond_gateway.http.values import messages_of

POLL_SECONDS: Final = 0.5
"""How often an idle stream checks whether its topic was deleted."""
RECORDS_MAX: Final = 500
"""The most records that one poll takes."""
RETRY_MS: Final = 2000


class Stream(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """What to stream. A client that connects again, with Last-Event-ID, continues where it was."""

    start: Literal["beginning", "end"] = "beginning"
    partition: Partition | None = None
    on_gap: Annotated[
        Literal["warn", "raise"] | None,
        msgspec.Meta(description="Whether to continue or to fail if unread messages were deleted."),
    ] = None


class _TopicSource:
    """Turns a topic's records into events. After `drop`, it resumes as a client does that connects again."""

    def __init__(self, gateway: Gateway, client: Client, topic: TopicView, wanted: Stream) -> None:
        self._gateway = gateway
        self._client = client
        self._topic = topic
        self._partitions = None if wanted.partition is None else [wanted.partition]
        self._on_gap = wanted.on_gap
        self._consumer: Consumer[bytes | None, bytes | None] | None = None
        self._ends: dict[TopicPartition, int] = {}
        """The ends of the partitions when the consumer was opened, until it has reached them."""
        self._poll_size = 1
        """How many records make a piece, judging by the last ones."""
        self.event_id = EventIdWriter(topic_mark_of(topic.topic_id))
        self.is_behind = True
        self.has_ended = False

    async def open(
        self, start: Literal["beginning", "end"], before: EventId
    ) -> Consumer[bytes | None, bytes | None]:
        """Open the consumer at the positions of an earlier id if it has any, and otherwise at `start`."""
        client = self._client
        consumer = self._consumer = await client.consumer(
            self._topic.name,
            partitions=self._partitions,
            start=start,
            on_gap=self._on_gap,
            buffer_bytes=BUFFER_BYTES,
        )
        self._ends = await client.admin.list_offsets(self._topic.name, at="end", partitions=self._partitions)
        for key in consumer.assignment:
            if before.positions:
                position = await self._position_in(before, key)
                await _resume(consumer, key, position, self._ends.get(key, 0), leader_epoch_of(client, key))
            self._move(key, position_of(consumer, key))
        _check_not_deleted(self._client, self._topic)
        self._forget_reached_ends(consumer)
        self.is_behind = bool(self._ends)
        return consumer

    async def _position_in(self, before: EventId, key: TopicPartition) -> Position:
        """Return where an earlier id stands in a partition as it is now."""
        number = stream_number(self._topic.name, key)
        mark = before.priority_marks.get(number - key.partition, before.topic_mark)
        carrier = carrier_into(await find_topic(self._client, key.topic), mark)
        return carrier.carry(key.partition, before.positions.get(number, Position(0)))

    def _move(self, key: TopicPartition, position: Position) -> None:
        number = stream_number(self._topic.name, key)
        self.event_id.move(number, position)
        first = number - key.partition
        if first and (topic := view_of(self._client).topics.get(key.topic)) is not None:
            self.event_id.mark_priority(first, topic_mark_of(topic.topic_id))

    def _forget_reached_ends(self, consumer: Consumer[bytes | None, bytes | None]) -> None:
        self._ends = {
            key: self._ends[key]
            for key in (consumer.assignment if self._ends else ())
            if consumer.position(*key) < self._ends.get(key, 0)
        }

    async def read(self) -> bytes:
        """Return the next piece of events, which may be empty. Raises MillpondError."""
        consumer = self._consumer
        if consumer is None:
            _check_not_deleted(self._client, self._topic)
            consumer = await self.open("beginning", self.event_id.snapshot())
            if not self.is_behind:
                return b""
        # A stream must not spend its turn waiting for records that may not exist.
        wait_s = 0.0 if self.is_behind and not self._ends else POLL_SECONDS
        skipped_before = consumer.records_skipped
        polled = await poll_with_positions(consumer, self._poll_size, wait_s)
        _check_not_deleted(self._client, self._topic)
        skipped = consumer.records_skipped - skipped_before
        gap = self._gap_event(consumer, skipped, polled) if skipped else b""
        if not polled:
            self._ends = {}  # the rest cannot be read now, as behind an open transaction
            self.is_behind = False
            return gap
        self._forget_reached_ends(consumer)
        self.is_behind = bool(self._ends) or len(polled) == self._poll_size
        messages = await messages_of(self._gateway, [each.record for each in polled])
        events = []
        for each, message in zip(polled, messages, strict=True):
            self._move(each.key, each.after)
            events.append(event(encode(message), event_id=self.event_id.encode()))
        piece = b"".join(events)
        self._poll_size = min(PIECE_BYTES * len(events) // len(piece), RECORDS_MAX) or 1
        return gap + piece

    def _gap_event(
        self, consumer: Consumer[bytes | None, bytes | None], skipped: int, polled: list[PolledRecord]
    ) -> bytes:
        """Return the event for deleted records. It precedes `polled`, so its id must not pass those."""
        for key in set(consumer.assignment) - {each.key for each in polled}:
            self._move(key, position_of(consumer, key))
        return event(encode({"skipped": skipped}), name=b"gap", event_id=self.event_id.encode())

    async def drop(self) -> None:
        """Close the consumer."""
        consumer = self._consumer
        self._consumer = None
        self.is_behind = True
        if consumer is not None:
            await consumer.close()


async def stream(gateway: Gateway, call: HttpCall) -> Response:
    """Stream the messages of a topic as server-sent events, each with its data as JSON.

    A message is an event without a name. The event `start` comes first, and has the id to resume from.

    If unread messages were trimmed or lost, the event `gap` has their number in `skipped`. If retention has
    deleted them, the stream ends with the event `failure` and OFFSET_OUT_OF_RANGE. With `on_gap=warn` both
    are a `gap`, and with `on_gap=raise` both are a `failure`.

    If the topic is deleted, the stream ends with the event `failure`. If it is created again, a client that
    resumes reads it from its beginning, even with `start=end`. If a partition loses its last records, the
    stream goes back to the new records that get their offsets.

    With `Accept: text/event-stream`, an error that may pass comes as status 200 with one event `failure`, so
    that a browser tries again. A gateway that is short of memory ends the stream of its slowest client, which
    then has to resume.
    """
    wanted: Stream = call.query
    if call.request.method == "HEAD":
        return Response(media_type=MEDIA_TYPE)
    before = parse_event_id(header_of(call.request, b"last-event-id") or "")
    client = await gateway.cluster.client()
    async with AsyncExitStack() as stack:
        stack.enter_context(gateway.readers.count_reader())
        topic = await find_topic(client, call.path.topic)
        is_unrelated = carrier_into(topic, before.topic_mark).is_unrelated
        turn = await first_turn(call.request.app.state.budget, stack)
        source = _TopicSource(gateway, client, topic, wanted)
        stack.push_async_callback(source.drop)
        if is_unrelated:
            await source.open("beginning", EventId(None, {}))
        else:
            await source.open(wanted.start, before)
        # An id before the first message, so that a client that reconnects early still continues from here.
        start = event(b"{}", name=b"start", event_id=source.event_id.encode())
        # From here on, the response owns the consumer, the turn and the stream's place among the readers.
        return EventStream(
            retry_line(RETRY_MS) + start, source, turn, gateway.cluster.stopping, stack.pop_all()
        )


async def _resume(
    consumer: Consumer[bytes | None, bytes | None],
    key: TopicPartition,
    position: Position,
    end: int,
    leader_epoch: int,
) -> None:
    """Seek to the position at which an earlier stream stopped.

    If the log has lost records before that position, the consumer goes back to where the loss begins
    (rule 3).
    """
    offset, epoch = position
    if epoch is not None and epoch < leader_epoch:
        await seek_with_epoch(consumer, key, offset, epoch)
    elif offset <= end:  # use the known epoch: a leader refuses one that it has not reached
        await seek_with_epoch(consumer, key, offset, None if epoch is None else leader_epoch)
    else:  # past the end: the topic was probably recreated, and the id has no mark to show that
        await consumer.seek(*key, to="beginning")


def _check_not_deleted(client: Client, topic: TopicView) -> None:
    """Raise UnknownTopic if the topic was deleted, even if one with its name exists again. The consumer would
    go on in the new topic, and the ids of events would mix positions in both.
    """
    current = view_of(client).topics.get(topic.name)
    if current is None or current.topic_id != topic.topic_id:
        raise UnknownTopic(topic=topic.name)


OPERATIONS = (
    Operation(
        method="GET", path="/v1/topics/{topic}/stream", run=stream, query=Stream, answer_type=MEDIA_TYPE
    ),
)
