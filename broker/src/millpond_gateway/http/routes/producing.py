"""`POST /produce`, and `POST /v1/topics/{topic}/messages` for one or many messages."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, Final

import msgspec
from starlette.responses import Response

from millpond.errors import InvalidRequest
from millpond_gateway.http.errors import RETRY_AFTER_SECONDS, encode, error_object, status_of
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.headers import header_of
from millpond_gateway.http.operations import (
    Call,
    Operation,
    Partition,
    Priority,
    Seconds,
    Timestamp,
    TopicName,
)
from millpond_gateway.http.sending import Columns, RequestSender, Result, SendOptions, send_one
from millpond_gateway.http.values import CONTENT_TYPE, Text, bytes_of, headers_of, utf8_column, value_of

Value = Annotated[
    msgspec.Raw,
    msgspec.Meta(
        description='Text, any other JSON, which is stored as it is, or bytes as {"base64": "…"}.'
        " null is a tombstone.",
        examples=["created"],
    ),
]


TimeToLive = Annotated[
    float, msgspec.Meta(gt=0, le=1e9, description="Seconds after which workers no longer handle it.")
]


class Produce(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A message and its topic."""

    topic: TopicName
    value: Value
    key: Text = None


class Produced(msgspec.Struct, kw_only=True):
    """Where a message is."""

    partition: int
    offset: int


class NewMessage(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A message to produce. Messages with the same key go to the same partition, and stay in order.

    With `delay`, `at`, `cron` or `every` it enters its topic later, and replaces one with the same `id`.
    """

    value: Value
    key: Text = None
    headers: dict[str, Text] | None = None
    partition: Partition | None = None
    timestamp: Timestamp | None = None
    priority: Priority | None = None
    ttl: TimeToLive | None = None
    delay: Seconds | None = None
    at: Timestamp | None = None
    cron: Annotated[str | None, msgspec.Meta(description="Five fields, or @daily etc. It needs an id.")] = (
        None
    )
    every: Annotated[float, msgspec.Meta(ge=1, le=1e9, description="Seconds. It needs an id.")] | None = None
    timezone: str | None = None
    id: str | None = None


class TextMessage(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """What most messages are: a text, perhaps with a key. It is read and checked several times as fast."""

    value: str
    key: str | None = None


class Results(msgspec.Struct, kw_only=True):
    """One result for each message, in their order."""

    results: list[Result]


class OfBytes(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """What goes with a value that is sent as it is."""

    key: str | None = None
    partition: Partition | None = None
    timestamp: Timestamp | None = None


async def produce(gateway: Gateway, call: Call) -> Produced:
    """Write one message. It is on disk when this answers."""
    message: Produce = call.body
    value, is_json = value_of(message.value)
    ack = await send_one(
        gateway,
        message.topic,
        value,
        idempotency_key=call.key,
        key=bytes_of(message.key, "key"),
        headers=headers_of(None, is_json=is_json),
    )
    return Produced(partition=ack.partition, offset=ack.offset)


async def produce_many(gateway: Gateway, call: Call) -> Results | Response:
    """Write one or many messages. All of them are on disk when this answers 200.

    A body of another type than JSON is the value of one message, as it is.

    If some fail, the status is an error, and `results` tells what became of each.
    """
    if isinstance(call.body, bytes):
        return await _produce_bytes(gateway, call)
    messages: list[NewMessage] | list[TextMessage] = call.body if isinstance(call.body, list) else [call.body]
    if isinstance(messages[0], TextMessage):
        sending = RequestSender(gateway, call.path.topic, _text_columns(messages), call.key)
        await sending.send(SendOptions(), range(len(messages)))
    else:
        sending = await _send_messages(gateway, call, messages)
    if not sending.errors:
        return Results(results=sending.results)
    error = next((each for each in sending.errors if not each.retriable), sending.errors[0])
    status = status_of(error)
    body = encode({"error": error_object(error), "results": sending.results})
    headers = {"Retry-After": RETRY_AFTER_SECONDS} if status in (429, 503) else None
    return Response(body, status, headers, "application/json")


def _text_columns(messages: list[Any]) -> Columns:
    keys = [message.key for message in messages]
    return Columns(
        values=utf8_column([message.value for message in messages], "value"),
        keys=utf8_column(keys, "key") if any(keys) else None,
    )


async def _send_messages(gateway: Gateway, call: Call, messages: list[NewMessage]) -> RequestSender:
    """Send or schedule messages of any form, with one SDK call for each set of options."""
    values = [value_of(message.value) for message in messages]
    columns = Columns(
        values=[value for value, _ in values],
        keys=[None if each.key is None else bytes_of(each.key, "key") for each in messages],
        headers=[
            headers_of(message.headers, is_json=is_json)
            for message, (_, is_json) in zip(messages, values, strict=True)
        ],
        timestamps=[message.timestamp for message in messages],
    )
    sending = RequestSender(gateway, call.path.topic, columns, call.key)
    # A call of the SDK has one partition, priority and time to live for all of its messages.
    indexes: dict[SendOptions, list[int]] = {}
    later = []
    for index, message in enumerate(messages):
        if is_scheduled(message):
            later.append(index)
        else:
            way = SendOptions(message.partition, message.priority, message.ttl)
            indexes.setdefault(way, []).append(index)
    if later and call.key is not None:
        what = "an Idempotency-Key is for messages that are sent at once; the others can have an id"
        raise InvalidRequest(reason=what)
    async with asyncio.TaskGroup() as tasks:
        for number, (way, chosen) in enumerate(indexes.items()):
            tasks.create_task(sending.send(way, chosen, number))
        for index in later:
            tasks.create_task(sending.schedule(index, messages[index]))
    return sending


_FOR_LATER: Final = ("delay", "at", "cron", "every")
_NOT_FOR_LATER: Final = ("partition", "timestamp")


def is_scheduled(message: NewMessage) -> bool:
    """Whether a message is scheduled. Raises InvalidRequest if its fields do not go together."""
    if (
        message.delay is None
        and message.at is None
        and message.cron is None
        and message.every is None
        and message.id is None
        and message.timezone is None
    ):
        return False
    times = [name for name in _FOR_LATER if getattr(message, name) is not None]
    if len(times) > 1:
        raise InvalidRequest(reason=f"{times[0]} and {times[1]} exclude each other")
    for name in _NOT_FOR_LATER if times else ("id", "timezone"):
        if getattr(message, name) is not None:
            what = (
                f"{name} and {times[0]} exclude each other"
                if times
                else f"{name} needs delay, at, cron or every"
            )
            raise InvalidRequest(reason=what)
    if (message.cron is not None or message.every is not None) and message.id is None:
        raise InvalidRequest(reason=f"{times[0]} needs an id, so that sending the schedule again replaces it")
    return bool(times)


async def _produce_bytes(gateway: Gateway, call: Call) -> Results:
    options: OfBytes = call.query
    kind = header_of(call.request, b"content-type")
    ack = await send_one(
        gateway,
        call.path.topic,
        call.body,
        idempotency_key=call.key,
        key=None if options.key is None else options.key.encode(),
        headers=None if kind is None else ((CONTENT_TYPE, kind.encode("latin-1")),),
        partition=options.partition,
        timestamp=options.timestamp,
    )
    timestamp = ack.timestamp if call.key is None else None
    return Results(results=[Result(partition=ack.partition, offset=ack.offset, timestamp=timestamp)])


OPERATIONS = (
    Operation(method="POST", path="/produce", run=produce, body=Produce, takes_key=True, answer=Produced),
    Operation(
        method="POST",
        path="/v1/topics/{topic}/messages",
        run=produce_many,
        query=OfBytes,
        body=NewMessage | Annotated[list[NewMessage], msgspec.Meta(min_length=1)],
        plain_body=Annotated[list[TextMessage], msgspec.Meta(min_length=1)],
        takes_bytes=True,
        takes_key=True,
        answer=Results,
    ),
)
