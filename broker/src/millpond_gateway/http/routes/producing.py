"""Routes that write messages: `POST /produce` for one, and `POST /v1/topics/{topic}/messages` for one or
many.

This module parses and checks the messages, and `sending` passes them to the SDK.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec
from starlette.responses import Response

from millpond.errors import InvalidRequest
from millpond.gateways import expiring
from millpond_gateway.http.bodies import BODY_BYTES_MAX, Body, media_type
from millpond_gateway.http.errors import RETRY_AFTER_SECONDS, encode, error_object, status_of
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.headers import header_of
from millpond_gateway.http.json_limits import MESSAGES_MAX, check_count
from millpond_gateway.http.message_bodies import (
    JSON_TYPE,
    Meaning,
    is_valid,
    list_of_lines,
    syntax_of,
)
from millpond_gateway.http.operations import (
    HttpCall,
    Operation,
    Partition,
    Priority,
    Seconds,
    Time,
    TopicName,
    milliseconds_of,
)
from millpond_gateway.http.requests import decode_json, parse_json
from millpond_gateway.http.sending import Columns, RequestSender, Result, SendOptions, send_one
from millpond_gateway.http.values import (
    CONTENT_TYPE,
    Key,
    bytes_of,
    headers_of,
    unchanged_value_of,
    utf8_column,
    value_of,
)

HEADERS_MAX: Final = 200_000
"""The limit for the headers of all messages of a request. Each is copied several times on its way."""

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
    key: Key = None


class Produced(msgspec.Struct, kw_only=True):
    """Where a message is."""

    partition: int
    offset: int


class MessageOptions(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The options that stand in a message, or in the query for all messages."""

    partition: Partition | None = None
    timestamp: Time | None = None
    priority: Priority | None = None
    ttl: TimeToLive | None = None
    delay: Seconds | None = None
    at: Time | None = None
    cron: Annotated[str | None, msgspec.Meta(description="Five fields, or @daily etc. It needs an id.")] = (
        None
    )
    every: Annotated[float, msgspec.Meta(ge=1, le=1e9, description="Seconds. It needs an id.")] | None = None
    timezone: str | None = None
    id: str | None = None


class NewMessage(MessageOptions, kw_only=True, forbid_unknown_fields=True):
    """A message to produce. Messages with the same key go to the same partition, and stay in order.

    With `delay`, `at`, `cron` or `every` it enters its topic later, and replaces one with the same `id`.
    """

    value: Value
    key: Key = None
    headers: dict[str, Key] | None = None


class TextMessage(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A message with only a text and perhaps a key, as most are. It is decoded and checked several times as
    fast as a `NewMessage`.
    """

    value: str
    key: str | None = None


class Results(msgspec.Struct, kw_only=True):
    """One result for each message, in their order."""

    results: list[Result]


class ForAll(MessageOptions, kw_only=True, forbid_unknown_fields=True):
    """What the body is, and options for all of its messages."""

    key: str | None = None
    meaning: Annotated[
        Meaning | None,
        msgspec.Meta(description="Whether the body has messages, is one value, or is a list of values."),
    ] = msgspec.field(default=None, name="as")


_FOR_ALL: Final = ("key", *MessageOptions.__struct_fields__)
"""The query parameters that apply to every message of the body."""
_MESSAGES: Final = NewMessage | Annotated[list[NewMessage], msgspec.Meta(min_length=1)]
_TEXT_MESSAGES: Final = Annotated[list[TextMessage], msgspec.Meta(min_length=1)]
_VALUES: Final = Annotated[list[msgspec.Raw], msgspec.Meta(min_length=1)]


async def produce(gateway: Gateway, call: HttpCall) -> Produced:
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


async def produce_many(gateway: Gateway, call: HttpCall) -> Results | Response:
    """Write one or many messages. All of them are on disk when this answers 200.

    The body is JSON or JSON Lines. A body of another type is the value of one message, as it is. So is any
    body with `as=value`, such as the JSON of a webhook. With `as=values`, each item or line is stored as
    JSON, unchanged: a string keeps its quotes, and null is no tombstone.

    If some fail, the status is an error, and `results` tells what became of each.

    A form, as curl sends by default, is read as JSON if it begins with `{` or `[`. A body without a type, or
    of `text/plain`, is one value unless it is a JSON list. `as=messages` reads messages whatever the type.
    Options in the query apply to all messages, and messages for the same partition keep their order. A number
    as a key or header becomes text, and a null header becomes empty.

    With an Idempotency-Key, a repeated request is rejected if the values are converted to Avro or Protobuf,
    and the schema has got a new version in between.
    """
    body: Body = call.body
    for_all = {name: given for name in _FOR_ALL if (given := getattr(call.query, name)) is not None}
    syntax = syntax_of(body.data, media_type(call.request), call.query.meaning)
    if syntax == "bytes":
        value, headers = _whole_value(call)
        if for_all.keys() <= {"key", "partition", "timestamp"}:
            return await _produce_bytes(gateway, call, value, headers)
        message = NewMessage(value=msgspec.Raw(), headers=dict(headers), **for_all)
        sending = await _send_messages(gateway, call, [message], [(value, False)])
    else:
        text = await body.as_json()
        messages = await _parse_messages(call, list_of_lines(text) if syntax == "lines" else text, for_all)
        if isinstance(messages[0], TextMessage):
            sending = RequestSender(gateway, call.path.topic, _text_columns(messages), call.key)
            await sending.send_all({SendOptions(): range(len(messages))}, {})
        else:
            convert = unchanged_value_of if call.query.meaning == "values" else value_of
            sending = await _send_messages(
                gateway, call, messages, [convert(each.value) for each in messages]
            )
    if (error := sending.error) is None:
        return Results(results=sending.results)
    status = status_of(error)
    answer = encode({"error": error_object(error), "results": sending.results})
    retry = {"Retry-After": RETRY_AFTER_SECONDS} if status in (429, 503) else None
    return Response(answer, status, retry, "application/json")


def _whole_value(call: HttpCall) -> tuple[bytes, dict[str, str]]:
    """Return the body as the value of a message, and the headers that keep its content type."""
    if media_type(call.request) == JSON_TYPE:  # drop the charset: readers compare the header exactly
        return call.body.data.removeprefix(BOM_UTF8), {CONTENT_TYPE: JSON_TYPE}
    kind = header_of(call.request, b"content-type")
    return call.body.data, {} if kind is None else {CONTENT_TYPE: kind}


async def _parse_messages(call: HttpCall, text: bytes, for_all: dict[str, Any]) -> list[Any]:
    """Return the messages of a JSON body, with the options `for_all`. Raises InvalidRequest and Refusal."""
    if call.query.meaning == "values":
        values = decode_json(text, _VALUES)
        check_count(len(values), MESSAGES_MAX, "messages")
        messages = [NewMessage(value=value) for value in values]
    else:
        try:
            found = await parse_json(text, _MESSAGES, None if for_all else _TEXT_MESSAGES)
        except InvalidRequest as error:
            if not is_valid(text):
                raise
            hint = "to store JSON that is not a message, add ?as=value, or ?as=values for each item of a list"
            raise InvalidRequest(reason=f"{error.reason}; {hint}") from None
        messages = found if isinstance(found, list) else [found]
    # Each parameter is copied into every message, so a small request could otherwise grow without bound.
    repeated_bytes = len(messages) * sum(len(given) for given in for_all.values() if isinstance(given, str))
    check_count(repeated_bytes, BODY_BYTES_MAX, "characters of parameters, counted once for each message")
    for name, given in for_all.items():
        for message in messages:
            if getattr(message, name) is not None:
                raise InvalidRequest(reason=f"{name!r} is given twice, in the query and in the body")
            setattr(message, name, given)
    return messages


def _text_columns(messages: list[Any]) -> Columns:
    keys = [message.key for message in messages]
    return Columns(
        values=utf8_column([message.value for message in messages], "value"),
        keys=None if keys.count(None) == len(keys) else utf8_column(keys, "key"),
    )


async def _send_messages(
    gateway: Gateway, call: HttpCall, messages: list[NewMessage], values: list[tuple[bytes | None, bool]]
) -> RequestSender:
    """Send or schedule messages of any form. `values` has the result of `value_of` for each."""
    check_count(
        sum(len(each.headers) for each in messages if each.headers), HEADERS_MAX, "headers of messages"
    )
    ways: dict[SendOptions, Any] = {}
    later: dict[int, NewMessage] = {}
    headers = []
    for index, (message, (_, is_json)) in enumerate(zip(messages, values, strict=True)):
        pairs = headers_of(message.headers, is_json=is_json)
        if is_scheduled(message):
            message.at = milliseconds_of(message.at, "at")
            later[index] = message
        else:
            if message.ttl is not None:  # as a header, since `send_many` takes one `ttl` for all messages
                pairs = expiring(pairs, message.ttl).multi_items()
            priority = None if message.priority == "normal" else message.priority
            ways.setdefault(SendOptions(message.partition, priority), []).append(index)
        headers.append(pairs)
    _check_scheduled(list(later.values()), call.key)
    columns = Columns(
        values=[value for value, _ in values],
        keys=[None if each.key is None else bytes_of(each.key, "key") for each in messages],
        headers=headers,
        timestamps=[milliseconds_of(message.timestamp, "timestamp") for message in messages],
    )
    sending = RequestSender(gateway, call.path.topic, columns, call.key)
    await sending.send_all(ways, later)
    return sending


def _check_scheduled(messages: Sequence[NewMessage], idempotency_key: str | None) -> None:
    """Raise InvalidRequest if scheduled messages come with an Idempotency-Key, or share an id."""
    if messages and idempotency_key is not None:
        what = "an Idempotency-Key is for messages that are sent at once; the others can have an id"
        raise InvalidRequest(reason=what)
    ids = [message.id for message in messages if message.id is not None]
    if len(set(ids)) < len(ids):
        raise InvalidRequest(reason="several messages have the same id, so only one of them would be sent")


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


async def _produce_bytes(gateway: Gateway, call: HttpCall, value: bytes, headers: dict[str, str]) -> Results:
    """Send a body that is the value of one message, with no options but key, partition and timestamp."""
    options: ForAll = call.query
    ack = await send_one(
        gateway,
        call.path.topic,
        value,
        idempotency_key=call.key,
        key=bytes_of(options.key, "key"),
        headers=headers_of(headers, is_json=False),
        partition=options.partition,
        timestamp=milliseconds_of(options.timestamp, "timestamp"),
    )
    timestamp = ack.timestamp if call.key is None else None
    result = Result(topic=ack.topic, partition=ack.partition, offset=ack.offset, timestamp=timestamp)
    return Results(results=[result])


OPERATIONS = (
    Operation(method="POST", path="/produce", run=produce, body=Produce, takes_key=True, answer=Produced),
    Operation(
        method="POST",
        path="/v1/topics/{topic}/messages",
        run=produce_many,
        query=ForAll,
        body=_MESSAGES,
        takes_bytes=True,
        takes_key=True,
        answer=Results,
    ),
)
