"""Converts records to and from JSON lines, YAML documents and fields separated by tabs.

`produce --input json` reads what `consume -o json` writes: key, value, headers and timestamp are preserved.
Topic, partition and offset are printed but not read, because the producer chooses where a record goes.
`decoded` and `decoded_key` are the JSON forms of a value and a key with a schema; see `schema_copies`.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from millpond.cli.yaml_text import yaml_document
from millpond.wire.timestamps import other_unit

if TYPE_CHECKING:
    from millpond import Headers, RecordBatch

    Batch = RecordBatch[bytes | None, bytes | None]

Decoded = Sequence[bytes | None]
"""For each value of a batch: its JSON form if it has a schema, else None. May be empty if no value has one.
"""

FIELDS: Final = ("topic", "partition", "offset", "timestamp", "key", "value", "headers")
"""The fields of a record, in the order of a JSON line."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_LINE_BREAK: Final = re.compile(rb"[\r\n]\s*")
"""A line break with its indentation. Valid JSON has none inside a string."""
_FIELDS: Final = frozenset((*FIELDS, "decoded", "decoded_key"))

_encode = json.JSONEncoder(check_circular=False).encode
"""Encodes JSON in ASCII, because JSON allows U+2028 in text, and some readers take it for a line end."""


class Parsed(NamedTuple):
    """A record to produce. Without a timestamp, it gets the current time."""

    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]
    timestamp: int | None
    decoded: bytes | None = None
    decoded_key: bytes | None = None


# --- writing -------------------------------------------------------------------------------------------


def json_of(data: bytes | None) -> str | dict[str, str] | None:
    """Return bytes as JSON: text if they are UTF-8, otherwise {"base64": …}. None becomes null."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode("ascii")}


def json_of_headers(headers: Headers) -> dict[str, Any] | list[tuple[str, Any]]:
    """Return a mapping if all names are different, otherwise [name, value] pairs, to keep every header."""
    items = headers.multi_items()
    if not items:
        return {}
    pairs = [(name, json_of(value)) for name, value in items]
    mapping = dict(pairs)
    return mapping if len(mapping) == len(pairs) else pairs


def objects_of(
    batch: Batch, fields: Sequence[str] = FIELDS, decoded: Decoded = (), decoded_keys: Decoded = ()
) -> Iterator[dict[str, Any]]:
    """Return each record of the batch as an object for JSON and YAML."""
    topic = batch.topic
    partition = batch.partition
    rows = zip(batch.offsets, batch.timestamps, batch.keys, batch.values, batch.headers, strict=True)
    objects: Iterator[dict[str, Any]] = (
        {
            "topic": topic,
            "partition": partition,
            "offset": offset,
            "timestamp": timestamp,
            "key": json_of(key),
            "value": json_of(value),
            "headers": json_of_headers(headers),
        }
        for offset, timestamp, key, value, headers in rows
    )
    if tuple(fields) != FIELDS:
        objects = ({field: whole[field] for field in fields} for whole in objects)
    return _with_field(_with_field(objects, "decoded", decoded), "decoded_key", decoded_keys)


def _with_field(objects: Iterator[dict[str, Any]], name: str, decoded: Decoded) -> Iterator[dict[str, Any]]:
    if not any(decoded):
        return objects
    pairs = zip(objects, decoded, strict=True)
    return (one if text is None else one | {name: json.loads(text)} for one, text in pairs)


def json_lines(batch: Batch, fields: Sequence[str] = FIELDS, *decoded: Decoded) -> bytes:
    """Return a JSON line for each record of the batch."""
    return "".join(f"{_encode(one)}\n" for one in objects_of(batch, fields, *decoded)).encode("ascii")


def yaml_documents(batch: Batch, fields: Sequence[str] = FIELDS, *decoded: Decoded) -> bytes:
    """Return a YAML document for each record of the batch."""
    return "".join(map(yaml_document, objects_of(batch, fields, *decoded))).encode("ascii")


def plain_lines(batch: Batch, fields: Sequence[str] = ("value",), decoded: Decoded = ()) -> bytes:
    """Return the fields of each record, separated by tabs, with a newline. Bytes are unchanged unless they
    are `decoded`, and null is empty.
    """
    values = batch.values
    if any(decoded):
        values = [text or value for text, value in zip(decoded, values, strict=True)]
    if tuple(fields) == ("value",):
        try:
            return b"\n".join(values) + b"\n"  # type: ignore[arg-type]  # a null raises here
        except TypeError:
            pass
    columns = [_plain_column(batch, field, values) for field in fields]
    return b"".join(b"\t".join(row) + b"\n" for row in zip(*columns, strict=True))


def exact_bytes(batch: Batch, field: str = "value") -> bytes:
    """Return the values or keys of the batch, without anything between them."""
    return b"".join(filter(None, batch.keys if field == "key" else batch.values))


def _plain_column(batch: Batch, field: str, values: Sequence[bytes | None]) -> Iterable[bytes]:
    match field:
        case "value":
            return (value or b"" for value in values)
        case "key":
            return (key or b"" for key in batch.keys)
        case "headers":
            return (_encode(json_of_headers(headers)).encode("ascii") for headers in batch.headers)
        case "offset":
            return (b"%d" % offset for offset in batch.offsets)
        case "timestamp":
            return (b"%d" % timestamp for timestamp in batch.timestamps)
        case "partition":
            return [b"%d" % batch.partition] * len(batch)
    assert field == "topic", "checked where it was given"
    return [batch.topic.encode()] * len(batch)


# --- reading -------------------------------------------------------------------------------------------


def _load_json(text: bytes, **options: Any) -> Any:
    try:
        return json.loads(text.decode(), **options)
    except UnicodeDecodeError as error:
        raise ValueError(f"is not UTF-8 at byte {error.start}") from None
    except json.JSONDecodeError as error:
        raise ValueError(f"is not JSON: {error.msg} at column {error.colno}") from None
    except (ValueError, RecursionError):  # an integer with thousands of digits, or too deep nesting
        raise ValueError("is not JSON that can be read") from None


def parse_document(text: bytes, key_field: str | None) -> tuple[bytes, bytes | None]:
    """Return a JSON value on one line, with its numbers as they were written, and the key in its field.
    Raises ValueError with the reason if it is invalid.
    """
    document = _load_json(text, parse_int=str, parse_float=str)
    value = _LINE_BREAK.sub(b"", text.strip())
    if key_field is None:
        return value, None
    if not isinstance(document, dict) or key_field not in document:
        others = f"; it has {', '.join(map(repr, document))[:200]}" if isinstance(document, dict) else ""
        raise ValueError(f"has no field {key_field!r}{others}")
    if not isinstance(key := document[key_field], str | None):
        raise ValueError(f"has neither text nor a number in the field {key_field!r}")  # noqa: TRY004 - of the input
    return value, bytes_of(key, repr(key_field))


def parse_json(line: bytes) -> Parsed:
    """Return the record of a JSON line. Raises ValueError with the reason if it is invalid."""
    record = _load_json(line)
    if not isinstance(record, dict):
        raise ValueError('is not a JSON object such as {"key": "k", "value": "v"}')  # noqa: TRY004 - of the input
    if not record.keys() <= _FIELDS:
        unknown = min(record.keys() - _FIELDS)
        known = f"known are {', '.join(FIELDS)}. --input json-values sends whole objects as values"
        raise ValueError(f"has an unknown field {unknown!r}; {known}")
    if "value" not in record:
        raise ValueError('has no "value"; write null for a tombstone')
    timestamp = _timestamp_of(record.get("timestamp"))
    # A line with an offset was written by `consume`, so its timestamp is accepted as it is.
    if timestamp is not None and "offset" not in record and (unit := other_unit(timestamp)) is not None:
        raise ValueError(f'has a "timestamp" that looks like {unit}; it takes milliseconds since 1970')
    return Parsed(
        bytes_of(record.get("key"), '"key"'),
        bytes_of(record["value"], '"value"'),
        headers_of_json(record.get("headers")),
        timestamp,
        _encode(record["decoded"]).encode() if "decoded" in record else None,
        _encode(record["decoded_key"]).encode() if "decoded_key" in record else None,
    )


def _timestamp_of(value: object) -> int | None:
    """Return milliseconds since 1970 from a number, or from a text with a time zone. Raises ValueError."""
    if isinstance(value, str):
        try:
            time = datetime.fromisoformat(value)
            value = None if time.tzinfo is None else (time - _EPOCH) // timedelta(milliseconds=1)
        except (ValueError, OverflowError):
            value = None
        if value is None:
            raise ValueError('has a "timestamp" that is not like "2026-11-21T08:00:00Z", with a time zone')
    if value is None:
        return None
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise ValueError('has a "timestamp" that is not milliseconds since 1970')
    return value


def bytes_of(value: object, what: str) -> bytes | None:
    """Convert a JSON text, {"base64": …} or null to bytes or None. Raises ValueError, which names `what`."""
    if value is None:
        return None
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError:
            raise ValueError(f"has a {what} that is not valid Unicode") from None
    if isinstance(value, dict) and value.keys() == {"base64"} and isinstance(value["base64"], str):
        try:
            return base64.b64decode(value["base64"], validate=True)
        except (binascii.Error, ValueError):
            raise ValueError(f"has a {what} whose base64 is not valid") from None
    raise ValueError(f'has a {what} that is not text, {{"base64": "…"}} or null')


def headers_of_json(value: object) -> tuple[tuple[str, bytes], ...]:
    """Convert a JSON object or a list of [name, value] pairs to headers. Raises ValueError."""
    if not value and (value is None or isinstance(value, dict | list)):
        return ()
    pairs: Iterable[Any] = value.items() if isinstance(value, Mapping) else _checked_header_pairs(value)
    headers = []
    for name, content in pairs:
        if not isinstance(name, str):
            raise ValueError('has "headers" with a name that is not text')  # noqa: TRY004 - of the input
        data = bytes_of(content, f"header {name!r}")
        bytes_of(name, f"header {name!r}")
        # A null becomes empty: our headers always have a value, unlike those of some other systems.
        headers.append((name, data or b""))
    return tuple(headers)


def _checked_header_pairs(value: object) -> list[Any]:
    if not isinstance(value, list) or not all(isinstance(pair, list) and len(pair) == 2 for pair in value):
        raise ValueError('has "headers" that are neither an object nor [name, value] pairs')
    return value
