"""Generates the OpenAPI 3.1 document from the operations and their types.

Its texts are the docstrings of the handlers and of their types. The result of `describe` is served as
`/openapi.json`.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Sequence
from typing import Any, Final

import msgspec

import millpond
from millpond_gateway.http.operations import KEY_CHARACTERS_MAX, Operation

REFERENCE: Final = "#/components/schemas/"


IDEMPOTENCY_KEY: Final = {
    "name": "Idempotency-Key",
    "in": "header",
    "required": False,
    "description": "A name that no other request of any caller has, such as a UUID."
    " If it is repeated, nothing is written twice.",
    "schema": {"type": "string", "minLength": 1, "maxLength": KEY_CHARACTERS_MAX},
}


_FORMATS: Final = {"integer": "int64", "number": "double"}


class Error(msgspec.Struct, kw_only=True):
    """Why a call failed. Each error has further fields, with its facts."""

    code: str
    message: str
    retriable: bool


class Failure(msgspec.Struct, kw_only=True):
    """What a failed call answers."""

    error: Error


def describe(operations: Sequence[Operation]) -> dict[str, Any]:
    """Return the OpenAPI document for these operations."""
    kinds = [kind for each in operations for kind in (each.body, each.answer) if kind is not None]
    schemas, components = msgspec.json.schema_components([*kinds, Failure], ref_template=REFERENCE + "{name}")
    schema_of = {repr(kind): schema for kind, schema in zip(kinds, schemas, strict=False)}
    paths: dict[str, dict[str, Any]] = {}
    for each in operations:
        paths.setdefault(each.path, {})[each.method.lower()] = _describe_operation(each, schema_of)
    found = {
        "openapi": "3.1.0",
        "info": {
            "title": "millpond",
            "version": millpond.__version__,
            "description": "Messages, topics and consumer groups of a millpond cluster.",
        },
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer"},
                "password": {"type": "http", "scheme": "basic"},
            },
        },
        "security": [{}, {"token": []}, {"password": []}],  # needed in some clusters
    }
    _add_formats_and_types(found)
    return found


def _add_formats_and_types(value: Any) -> None:
    """Add formats to numbers, and a type to enums. Otherwise some generated clients give offsets 32 bits."""
    if isinstance(value, list):
        for each in value:
            _add_formats_and_types(each)
    elif isinstance(value, dict):
        if isinstance(kind := value.get("type"), str) and kind in _FORMATS and "enum" not in value:
            value.setdefault("format", _FORMATS[value["type"]])
        elif isinstance(value.get("enum"), list) and all(isinstance(each, str) for each in value["enum"]):
            value.setdefault("type", "string")
        for each in value.values():
            _add_formats_and_types(each)


def _describe_operation(operation: Operation, schema_of: dict[str, Any]) -> dict[str, Any]:
    text = inspect.getdoc(operation.run) or ""
    summary, _, description = text.partition("\n\n")
    found: dict[str, Any] = {
        "operationId": operation.run.__name__,
        "summary": " ".join(summary.split()),
        "tags": [_tag_of(operation.path)],
        "parameters": _describe_parameters(operation),
        "responses": {
            str(operation.status): _describe_response(operation, schema_of),
            "default": {
                "description": "The call failed. With status 503, try again after Retry-After seconds.",
                "content": {"application/json": {"schema": {"$ref": f"{REFERENCE}Failure"}}},
            },
        },
    }
    if description:
        found["description"] = " ".join(description.split())
    if operation.body is not None:
        content = {"application/json": {"schema": schema_of[repr(operation.body)]}}
        if operation.takes_bytes:
            content["application/octet-stream"] = {"schema": {"type": "string", "format": "binary"}}
        found["requestBody"] = {"required": not operation.is_body_optional, "content": content}
    return found


def _describe_response(operation: Operation, schema_of: dict[str, Any]) -> dict[str, Any]:
    if operation.status == 204:
        return {"description": "It is done."}
    schema = {"type": "string"} if operation.answer is None else schema_of[repr(operation.answer)]
    return {"description": "The result.", "content": {operation.answer_type: {"schema": schema}}}


def _describe_parameters(operation: Operation) -> list[dict[str, Any]]:
    in_path = _field_schemas(operation.path_types)
    found = [
        {"name": name, "in": "path", "required": True, "schema": in_path.get(name, {"type": "string"})}
        for name in re.findall(r"{(\w+)}", operation.path)
    ]
    for name, schema in _field_schemas(operation.query).items():
        parameter = {"name": name, "in": "query", "required": False, "schema": schema}
        if "description" in schema:
            parameter["description"] = schema["description"]
        found.append(parameter)
    if operation.takes_key:
        found.append(IDEMPOTENCY_KEY)
    return found


def _field_schemas(kind: Any) -> dict[str, Any]:
    if kind is None:
        return {}
    _, components = msgspec.json.schema_components([kind])
    fields: dict[str, Any] = components[kind.__name__]["properties"]
    return {name: _without_null(schema) for name, schema in fields.items()}


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    """Remove null from a parameter's schema, since callers omit such a parameter instead."""
    kinds = [kind for kind in schema.get("anyOf", ()) if kind != {"type": "null"}]
    if not kinds:
        return schema
    rest = {name: value for name, value in schema.items() if name not in ("anyOf", "default")}
    return {**rest, **kinds[0]} if len(kinds) == 1 else {**rest, "anyOf": kinds}


def _tag_of(path: str) -> str:
    """Return the section of the document for a path: the word after `/v1/`, or else "simplest"."""
    parts = path.split("/")
    return parts[2] if parts[1] == "v1" else "simplest"
