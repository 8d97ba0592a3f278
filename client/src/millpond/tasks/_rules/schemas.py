"""The JSON Schema that a worker declares for a task's arguments, and the check of callers that lack its code.

A schema names only the JSON types that a worker takes. It has no required fields, enum values or ranges, and
allows unknown fields, because a job that fails on those can wait for the next release. It has no `anyOf`
either, so a check visits each value once.

`tasks._declared_types` makes schemas, `releases` lists them, and `tasks.admin` checks arguments.
`client/go/schema.go` has the same check.

A value passes if any running release takes it. A release counts for about two minutes after its last worker
was killed, and the last release until another starts. No type is checked while a worker declares no schemas.
The largest schemas are left out if the list of tasks would exceed 256 KiB, and workers log their tasks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import repeat
from typing import Any, Final, NamedTuple

from msgspec import Raw, Struct, field, json, structs

from millpond._jobs.call import TaskInfo, encode
from millpond.wire.errors import InvalidArguments

LIST_BYTES_MAX: Final = 256 << 10
"""Schemas may fill the list of an app's tasks up to this size. Callers read the whole list."""
DEFINITIONS: Final = "#/$defs/"
"""What a reference has before the name of a definition."""

_TYPE_NAMES: Final = {
    type(None): "null",
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
}


class Schema(Struct, frozen=True, omit_defaults=True, rename="camel"):
    """The keywords of JSON Schema 2020-12 that workers use. Without any, it takes every value."""

    type: tuple[str, ...] = ()
    items: Schema | None = None
    prefix_items: tuple[Schema, ...] = ()
    additional_properties: Schema | None = None
    properties: dict[str, Schema] = {}
    content_encoding: str = ""
    ref: str = field(default="", name="$ref")
    """Names a definition, which has only the `properties` of a model."""
    definitions: dict[str, Schema] = field(default={}, name="$defs")


ANY: Final = Schema()


class Declaration(TaskInfo, frozen=True, kw_only=True):
    """A task with the different schemas of its living releases, the newest first.

    If one of those releases has declared no schema, the task has none at all, and its arguments are not
    checked.
    """

    schemas: tuple[Raw, ...] = ()
    has_outbox: bool = False
    """Whether the task's app has an outbox, so that an autoscaler has to keep a worker."""
    is_graceful: bool = False
    """Whether the task has `graceful_cancel`."""
    has_lock: bool | None = False
    """Whether the task has a limit of 1. A stored list may have null for a task that no worker serves."""


class _Mismatch(NamedTuple):
    """A value of a wrong type. `path` leads to it from the arguments, by names and indexes."""

    path: tuple[str | int, ...]
    expected: tuple[str, ...]
    found: str


_decode_schema: Final = json.Decoder(Schema).decode


def with_earlier_schemas(task: Declaration, earlier: Declaration | None) -> Declaration:
    """Return a task that also takes the arguments which it takes in earlier releases."""
    if earlier is None:
        return task
    if not (task.schemas and earlier.schemas):
        return structs.replace(task, schemas=())
    others = tuple(schema for schema in earlier.schemas if schema not in task.schemas)
    return structs.replace(task, schemas=task.schemas + others)


def too_large_schemas(tasks: Sequence[Declaration]) -> set[str]:
    """Return the tasks whose schemas have to go, the largest first, for the list to fit LIST_BYTES_MAX."""
    sizes = {task.name: sum(map(len, task.schemas)) for task in tasks if task.schemas}
    excess_bytes = len(encode(tasks)) - LIST_BYTES_MAX
    names = set[str]()
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if excess_bytes <= 0:
            break
        names.add(name)
        excess_bytes -= sizes[name]
    return names


def check_types(task: Declaration, arguments: bytes) -> None:
    """Raise InvalidArguments if each living release refuses the type of some value in the arguments."""
    if not task.schemas:
        return
    mismatches = []
    try:
        values = json.decode(arguments)
        for schema in map(_decode_schema, task.schemas):
            mismatch = _first_mismatch(values, schema, schema.definitions)
            if mismatch is None:
                return
            mismatches.append(mismatch)
    except (ValueError, RecursionError):  # a later form of schema, or very deep values: the worker decides
        return
    path, expected, found = mismatches[0]
    reason = f"expected {' or '.join(expected)}, got {found}"
    if place := "".join(map(_text_of_part, path[1:])):
        reason += f" - at `${place}`"
    raise InvalidArguments(task=task.name, argument=str(path[0]), reason=reason)


def _text_of_part(part: str | int) -> str:
    if isinstance(part, int):
        return f"[{part}]"
    return f".{part:.100}"


def _takes_type(schema: Schema, type_name: str) -> bool:
    if not schema.type or type_name in schema.type:
        return True
    return type_name == "integer" and "number" in schema.type


def _first_mismatch(value: Any, schema: Schema, definitions: Mapping[str, Schema]) -> _Mismatch | None:
    type_name = _TYPE_NAMES[type(value)]
    if not _takes_type(schema, type_name):
        return _Mismatch((), schema.type, type_name)
    for name, part_schema in _part_schemas(value, schema, definitions):
        mismatch = _first_mismatch(value[name], part_schema, definitions)
        if mismatch is not None:
            return mismatch._replace(path=(name, *mismatch.path))
    return None


def _part_schemas(
    value: Any, schema: Schema, definitions: Mapping[str, Schema]
) -> Iterable[tuple[str | int, Schema]]:
    """Return the index or name of each part of a value about which the schema says something."""
    if isinstance(value, list):
        if schema.items is not None:
            return zip(range(len(value)), repeat(schema.items))
        return zip(range(len(value)), schema.prefix_items, strict=False)
    if not isinstance(value, dict):
        return ()
    if schema.additional_properties is not None:
        return zip(value, repeat(schema.additional_properties))
    model = schema
    if schema.ref:
        model = definitions.get(schema.ref.removeprefix(DEFINITIONS), ANY)
    return [(name, model.properties[name]) for name in value if name in model.properties]
