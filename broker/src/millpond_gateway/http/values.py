"""Converts the keys, values and headers of records to JSON and back, for the handlers in `routes/`.

Text becomes a JSON string, JSON stays as it is, and other bytes become {"base64": "…"}. A stored value counts
as JSON only if its record has the header `content-type: application/json`. So a text that merely looks like
JSON comes back as a string.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final

import msgspec

from millpond import Headers, Record
from millpond.errors import InvalidRecord, InvalidRequest
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.shared.headers import NOT_PASSED_ON

CONTENT_TYPE: Final = "content-type"
JSON: Final = b"application/json"
BUILT_BYTES_MAX: Final = 2_000_000
"""A larger JSON value is validated without building its objects, which take up to thirty times its size."""
_JSON_HEADERS: Final = ((CONTENT_TYPE, JSON),)

Text = Annotated[
    str | dict[str, str] | None,
    msgspec.Meta(description='Text, or other bytes as {"base64": "…"}.', examples=["customer-7"]),
]
Key = Annotated[
    str | int | float | dict[str, str] | None,
    msgspec.Meta(
        description='Text, a number, which is stored as text, or other bytes as {"base64": "…"}.',
        examples=["customer-7"],
    ),
]
"""A key, or the value of a header, as callers send it."""


class Message(msgspec.Struct, kw_only=True):
    """A message as it was read."""

    topic: str
    partition: int
    offset: int
    timestamp: Annotated[int, msgspec.Meta(description="Milliseconds since 1970 UTC.")]
    key: Text
    value: Annotated[Any, msgspec.Meta(description='JSON, text, or other bytes as {"base64": "…"}.')]
    headers: dict[str, Any] | list[tuple[str, Any]]
    decoded: Annotated[
        Any, msgspec.Meta(description="The value as JSON, if it names a registered schema, such as Avro.")
    ] = msgspec.field(default_factory=lambda: msgspec.UNSET)
    is_json: Annotated[
        bool | msgspec.UnsetType,
        msgspec.Meta(description="Present, and false, if a tombstone or other bytes are labelled as JSON."),
    ] = msgspec.UNSET


async def messages_of(
    gateway: Gateway, records: Sequence[Record[bytes | None, bytes | None]]
) -> list[Message]:
    """Convert records to their JSON form."""
    decoded = await (await gateway.converter()).to_json([record.value for record in records])
    return [message_of(record, text) for record, text in zip(records, decoded, strict=True)]


def message_of(record: Record[bytes | None, bytes | None], decoded: bytes | None = None) -> Message:
    """Convert a record to its JSON form. `decoded` is the JSON of a value with a schema."""
    headers = record.headers
    value = record.value
    is_labelled = len(headers) > 0 and headers.get(CONTENT_TYPE) == JSON
    shown = _json_or_text(value) if is_labelled and value is not None else json_of(value)
    return Message(
        topic=record.topic,
        partition=record.partition,
        offset=record.offset,
        timestamp=record.timestamp,
        key=json_of(record.key),
        value=shown,
        headers=_headers_to_json(headers),
        decoded=msgspec.UNSET if decoded is None else msgspec.Raw(decoded),
        is_json=False if is_labelled and type(shown) is not msgspec.Raw else msgspec.UNSET,
    )


def json_of(data: bytes | None) -> Any:
    """Return bytes for JSON: as text if they are UTF-8, and otherwise as {"base64": …}. None stays None."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode("ascii")}


def _json_or_text(data: bytes) -> Any:
    """Return a value that is labelled as JSON for embedding in an answer, or as text if it is no JSON."""
    try:  # a producer can set the header on anything, and invalid JSON would break the whole answer
        if len(data) > BUILT_BYTES_MAX:
            msgspec.json.decode(data.decode(), type=msgspec.Raw)
        else:
            msgspec.json.decode(data)
    except (ValueError, RecursionError):
        return json_of(data)
    return msgspec.Raw(data)


def _headers_to_json(headers: Headers) -> dict[str, Any] | list[tuple[str, Any]]:
    """Return the headers as an object, or as a list of pairs if a name occurs twice."""
    items = headers.multi_items()
    if not items:
        return {}
    pairs = [(name, json_of(value)) for name, value in items]
    mapping = dict(pairs)
    return mapping if len(mapping) == len(pairs) else pairs


# --- what callers send --------------------------------------------------------------------------------


def value_of(raw: msgspec.Raw, where: str = "value") -> tuple[bytes | None, bool]:
    """Convert a message's JSON `value` to the record's bytes, and say whether those are JSON. `where` names
    the field in errors. Raises InvalidRequest.
    """
    data = bytes(raw)
    value = _decode_json(data, where)
    if isinstance(value, str):
        return _encode_utf8(value, where), False
    if value is None:
        return None, False
    if isinstance(value, dict) and value.keys() == {"base64"}:
        return bytes_of(value, where), False
    return data, True


def unchanged_value_of(raw: msgspec.Raw) -> tuple[bytes | None, bool]:
    """Like `value_of`, but strings, null and {"base64": …} stay JSON too."""
    data = bytes(raw)
    _decode_json(data, "value")
    return data, True


def _decode_json(data: bytes, where: str) -> Any:
    try:
        return msgspec.json.decode(data)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(reason=f"{where}: {error}") from None


def bytes_of(text: object, where: str) -> bytes | None:
    """Convert a key or header value from text, a number or {"base64": …} to bytes. Raises InvalidRequest."""
    if text is None:
        return None
    if isinstance(text, str):
        return _encode_utf8(text, where)
    if isinstance(text, int | float):
        return str(text).encode()
    if isinstance(text, dict) and text.keys() == {"base64"} and isinstance(text["base64"], str):
        try:
            return base64.b64decode(text["base64"], validate=True)
        except (binascii.Error, ValueError):
            raise InvalidRequest(reason=f"{where}: the base64 is not valid") from None
    raise InvalidRequest(reason=f'{where}: must be text, a number, {{"base64": "…"}} or null')


def utf8_column(texts: list[Any], where: str) -> list[bytes | None]:
    """Encode strings as UTF-8, and keep None as it is. Raises InvalidRequest."""
    try:
        return [None if text is None else text.encode() for text in texts]
    except UnicodeEncodeError:
        raise InvalidRequest(reason=f"{where}: is not valid Unicode") from None


def _encode_utf8(text: str, where: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidRequest(reason=f"{where}: is not valid Unicode") from None


def headers_of(headers: Mapping[str, Any] | None, *, is_json: bool) -> tuple[tuple[str, bytes], ...] | None:
    """Convert a message's headers to a record's. With `is_json`, add a content-type unless there is one."""
    if not headers:
        return _JSON_HEADERS if is_json else None
    pairs = tuple(
        (name, bytes_of(value, f"header {name!r}") or b"")
        for name, value in headers.items()
        if name not in NOT_PASSED_ON
    )
    try:
        Headers(pairs)
    except UnicodeEncodeError:
        raise InvalidRecord(reason="a header has a name that is not valid Unicode") from None
    return pairs if not is_json or CONTENT_TYPE in headers else (*pairs, *_JSON_HEADERS)
