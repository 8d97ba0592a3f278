"""Avro: the package of the Apache project reads schemas and compares them, and fastavro checks defaults."""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from typing import Any

import fastavro
from avro.compatibility import ReaderWriterCompatibilityChecker, SchemaCompatibilityType
from avro.errors import AvroException
from avro.name import Names
from avro.schema import make_avsc_object

from millpond.wire.errors import InvalidSchema
from millpond_broker.schemas.checker.messages import ResolvedSchema, Stored
from millpond_broker.schemas.checker.texts import compact, parse_json
from millpond_broker.schemas.checker.values import Checker


def read(schema: ResolvedSchema, *, normalize: bool) -> Stored:
    """Validate an Avro schema, and return the form in which it is stored. Raises InvalidSchema."""
    value = parse_json(schema.text)
    _parse_schema(schema)
    named: dict[str, Any] = {}
    try:
        for _, text, _ in schema.used:
            fastavro.parse_schema(parse_json(text), named_schemas=named)
        fastavro.parse_schema(value, named_schemas=named)
    except (
        fastavro.schema.SchemaParseException,
        fastavro.schema.UnknownType,
        ValueError,
        TypeError,
    ) as error:
        raise InvalidSchema(reason=str(error)) from None
    return Stored(compact(value, normalize=normalize), "")


def compare(reader: ResolvedSchema, writer: ResolvedSchema) -> Sequence[str]:
    """Return the incompatibilities of a reader's schema with a writer's; empty if there are none."""
    checker: Any = ReaderWriterCompatibilityChecker()  # type: ignore[no-untyped-call]  # it has no types here
    found = checker.get_compatibility(_parse_schema(reader), _parse_schema(writer))
    if found.compatibility is SchemaCompatibilityType.compatible:
        return []
    where = ", ".join(sorted(found.locations))
    return [f"{_complete_message(message)} at {where}" for message in sorted(found.messages)]


def _complete_message(message: str) -> str:
    """Complete the library's message: for a field without a default, it gives only the name."""
    return f"field {message!r} is new and has no default" if message.isidentifier() else message


def checker(schema: ResolvedSchema) -> Checker:
    """Return a function that checks values against the schema."""
    named: dict[str, Any] = {}
    for _, text, _ in schema.used:
        fastavro.parse_schema(parse_json(text), named_schemas=named)
    parsed = fastavro.parse_schema(parse_json(schema.text), named_schemas=named)

    def check(value: bytes, start: int) -> str:
        data = io.BytesIO(value)
        data.seek(start)
        try:
            fastavro.schemaless_reader(data, parsed, None)
        except Exception as error:  # whatever the library raises for invalid bytes
            return f"it does not match its schema: {error!r}"
        return "" if data.tell() == len(value) else "it has more bytes than its schema describes"

    return check


def _parse_schema(schema: ResolvedSchema) -> Any:
    names = Names()
    try:
        for _, text, _ in schema.used:
            make_avsc_object(parse_json(text), names)
        return make_avsc_object(parse_json(schema.text), names)
    except (AvroException, TypeError, ValueError, AttributeError, json.JSONDecodeError) as error:
        raise InvalidSchema(reason=str(error)) from None
