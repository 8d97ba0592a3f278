"""Avro: validates and compares schemas, and checks values, with `millpond.wire.schemas.avro`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from reprlib import repr as brief
from typing import Any, Final
from uuid import UUID

from millpond.wire.errors import InvalidSchema
from millpond.wire.schemas.avro.mismatch import Mismatch
from millpond.wire.schemas.avro.reading import Reader
from millpond.wire.schemas.avro.resolution import incompatibilities
from millpond.wire.schemas.avro.schema import NO_DEFAULT, Parsed, Type, parse
from millpond.wire.schemas.avro.writing import encode_default
from millpond_broker.schemas.checker.messages import ResolvedSchema, Stored
from millpond_broker.schemas.checker.texts import compact, parse_json
from millpond_broker.schemas.checker.values import Checker

REASONS_MAX: Final = 5
DAY_LENGTHS: Final = {"time-millis": 86_400_000, "time-micros": 86_400_000_000}


def read(schema: ResolvedSchema, *, normalize: bool, strict: bool) -> Stored:
    """Validate an Avro schema, and return the form in which it is stored. Raises InvalidSchema."""
    parsed = _parse(schema)
    if strict and (faults := parsed.faults or list(islice(_mismatched_defaults(parsed), REASONS_MAX))):
        raise InvalidSchema(reason="; ".join(faults[:REASONS_MAX]))
    return Stored(compact(parse_json(schema.text), normalize=normalize), "")


def _mismatched_defaults(parsed: Parsed) -> Iterator[str]:
    """Yield a reason for each field whose default does not match its type."""
    for record in parsed.named:
        for field in record.fields.values():
            try:
                if field.default is not NO_DEFAULT:
                    encode_default(field)
            except Mismatch as error:
                yield f"{record.name}.{field.name}: the default does not fit: {error}"


def compare(reader: ResolvedSchema, writer: ResolvedSchema) -> Sequence[str]:
    """Return the incompatibilities of a reader's schema with a writer's; empty if there are none."""
    return list(islice(incompatibilities(_parse(reader).type, _parse(writer).type), REASONS_MAX))


def checker(schema: ResolvedSchema) -> Checker:
    """Return a function that checks values against the schema."""
    its = _parse(schema).type
    reader = Reader(its, its, _logical_check)

    def check(value: bytes, start: int) -> str:
        try:
            reader.read(value, start)
        except Mismatch as error:
            return str(error)
        return ""

    return check


def _logical_check(its: Type) -> Callable[[Any], None] | None:
    """Return the check for a logical type that allows fewer values than its underlying type."""
    name = "" if its.logical is None else its.logical.name
    if name in DAY_LENGTHS:
        return partial(_check_time, DAY_LENGTHS[name])
    return _check_uuid if (its.kind, name) == ("string", "uuid") else None


def _check_time(day_length: int, time: int) -> None:
    if not 0 <= time < day_length:
        raise Mismatch(f"{time} is not a time of day")


def _check_uuid(text: str) -> None:
    try:
        UUID(text)
    except ValueError:
        raise Mismatch(f"{brief(text)} is not a UUID") from None


def _parse(schema: ResolvedSchema) -> Parsed:
    return parse(parse_json(schema.text), [parse_json(text) for _, text, _ in schema.used])
