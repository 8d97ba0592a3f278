"""The messages of a topic as server-sent events.

The id of an event has the position in every partition. So a browser that connects again, and sends the
last id, continues where it was, also in a copy of the topic (rule M6). If the topic was recreated since, it
gets the new one from its beginning.

`positions` has the format of the ids.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from typing import Final, Literal

import msgspec
from starlette.responses import Response

from millpond import Client, Consumer, TopicPartition
from millpond.errors import MillpondError, UnknownTopic
from millpond.gateways import TopicView, find_topic, seek_with_epoch, topic_mark_of, view_of
from millpond_gateway.http.errors import encode
from millpond_gateway.http.events import (
    KEEP_ALIVE,
    KEEP_ALIVE_SECONDS,
    MEDIA_TYPE,
    EventStream,
    failure_event,
)
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.headers import header_of
from millpond_gateway.http.operations import HttpCall, Operation, Partition
from millpond_gateway.http.positions import (
    EventId,
    Position,
    carrier_into,
    encode_event_id,
    leader_epoch_of,
    parse_event_id,
    poll_with_positions,
    position_of,
)
from millpond_gateway.http.readers import BUFFER_BYTES
from millpond_gateway.http.values import messages_of

POLL_SECONDS: Final = 0.5
"""How often an idle stream checks whether the gateway is stopping."""
KEEP_ALIVE_POLLS: Final = round(KEEP_ALIVE_SECONDS / POLL_SECONDS)
"""An idle stream sends a comment after this many empty polls, so that no proxy closes it."""
PIECE: Final = 500
"""The most records that one poll takes."""


class Stream(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """What to stream. A client that connects again, with Last-Event-ID, continues where it was."""

    start: Literal["beginning", "end"] = "beginning"
    partition: Partition | None = None


async def stream(gateway: Gateway, call: HttpCall) -> Response:
    """Stream the messages of a topic as server-sent events, each with its data as JSON."""
    wanted: Stream = call.query
    if call.request.method == "HEAD":
        return Response(media_type=MEDIA_TYPE)
    before = parse_event_id(header_of(call.request, b"last-event-id") or "")
    client = await gateway.cluster.client()
    async with AsyncExitStack() as stack:
        stack.enter_context(gateway.readers.count_reader())
        topic = await find_topic(client, call.path.topic)
        carrier = carrier_into(topic, before.topic_mark)
        consumer = await stack.enter_async_context(
            client.consumer(
                call.path.topic,
                partitions=None if wanted.partition is None else [wanted.partition],
                start="beginning" if carrier.is_unrelated else wanted.start,
                buffer_bytes=BUFFER_BYTES,
            )
        )
        if before.positions and not carrier.is_unrelated:
            ends = await client.admin.list_offsets(call.path.topic, at="end")
            for key in consumer.assignment:
                position = carrier.carry(key.partition, before.positions.get(key.partition, Position(0)))
                await _resume(consumer, key, position, ends.get(key, 0), leader_epoch_of(client, key))
        positions = {key.partition: position_of(consumer, key) for key in consumer.assignment}
        _check_not_deleted(client, topic)
        events = _generate_events(gateway, client, topic, consumer, positions)
        # From here on, the response owns the consumer and the stream's place among the readers.
        return EventStream(events, stack.pop_all())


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


async def _generate_events(
    gateway: Gateway,
    client: Client,
    topic: TopicView,
    consumer: Consumer[bytes | None, bytes | None],
    positions: dict[int, Position],
) -> AsyncGenerator[bytes]:
    """Yield the stream's events until the gateway stops. An error ends it with an event `failure`."""
    event_id = EventId(topic_mark_of(topic.topic_id), positions)
    # An id before the first message, so that a client that reconnects early still continues from here.
    yield b"retry: 2000\nid: %s\n\n" % encode_event_id(event_id)
    empty_polls = 0
    try:
        while not gateway.cluster.stopping.is_set():
            polled = await poll_with_positions(consumer, PIECE, POLL_SECONDS)
            _check_not_deleted(client, topic)
            records = [each.record for each in polled]
            empty_polls = 0 if records else empty_polls + 1
            if empty_polls >= KEEP_ALIVE_POLLS:
                empty_polls = 0
                yield KEEP_ALIVE
            events = []
            for (record, after), message in zip(polled, await messages_of(gateway, records), strict=True):
                event_id.positions[record.partition] = after
                # A stored JSON value may span several lines, and each line needs its own `data:` field.
                data = b"\ndata: ".join(encode(message).splitlines())
                events.append(b"id: %s\ndata: %s\n\n" % (encode_event_id(event_id), data))
            if events:
                yield b"".join(events)
    except MillpondError as error:
        yield failure_event(error)


OPERATIONS = (
    Operation(
        method="GET", path="/v1/topics/{topic}/stream", run=stream, query=Stream, answer_type=MEDIA_TYPE
    ),
)
