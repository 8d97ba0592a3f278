"""Reads and adapts the core schemas in which Pydantic describes an annotation."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any

from millpond._serde.fields import all_parts, field_names, parts_of
from millpond._serde.models import is_pydantic


def schema_nodes(part: Any, *, enters_classes: bool = True) -> Iterator[dict[str, Any]]:
    """Yield every node of a core schema. Without `enters_classes`, skip Pydantic's classes in it."""
    if isinstance(part, dict):
        is_node = isinstance(part.get("type"), str)  # otherwise it maps field names to nodes
        if is_node and not enters_classes and is_pydantic(part.get("cls")):
            return
        if is_node:
            yield part
        part = [each for key, each in part.items() if not (is_node and key in ("default", "metadata"))]
    if isinstance(part, list | tuple):
        for each in part:
            yield from schema_nodes(each, enters_classes=enters_classes)


def read_iterables_as_lists(adapter: Any, annotation: Any) -> None:
    """Make an adapter treat `Iterable[X]` as `list[X]`, and then set its attribute `has_iterables`.

    Pydantic reads it as an iterator that can be used only once, and in a union it writes a string as `[]`.
    """
    from pydantic_core import SchemaSerializer, SchemaValidator  # noqa: PLC0415 - it is optional

    is_built = not is_pydantic(annotation) or annotation.__pydantic_complete__
    nodes = list(schema_nodes(adapter.core_schema)) if is_built else []
    if not any(node["type"] == "generator" for node in nodes):
        return
    config = next((node.get("config") for node in nodes if node.get("cls") is annotation), None)
    adapter.core_schema = _with_lists(adapter.core_schema)
    adapter.validator = rebuilt(SchemaValidator, adapter.core_schema, config)
    adapter.serializer = rebuilt(SchemaSerializer, adapter.core_schema, config)
    adapter.has_iterables = True


def rebuilt(build: Any, schema: Any, config: Any) -> Any:
    """Build a validator or a serializer that does not reuse those of the models in its schema."""
    try:
        return build(schema, config, _use_prebuilt=False)
    except TypeError:  # older versions lack the option
        return build(schema, config)


def _with_lists(part: Any) -> Any:
    if type(part) in (list, tuple):
        return type(part)(map(_with_lists, part))
    if type(part) is not dict:
        return part
    is_node = isinstance(part.get("type"), str)
    node = {key: each if is_node and key == "default" else _with_lists(each) for key, each in part.items()}
    return node | {"type": "list"} if node.get("type") == "generator" else node


def expand_iterators(value: object) -> None:
    """Replace the iterators that a model's constructor has made of lists by lists again, in place. Writing
    them would leave them empty for the sender.
    """
    for _, holder in all_parts(value):
        for label, part in {} if isinstance(holder, tuple) else parts_of(holder).items():
            if type(part).__name__ != "ValidatorIterator":
                continue
            if isinstance(holder, dict):
                holder[next(key for key in holder if holder[key] is part)] = list(part)
            elif isinstance(holder, list):
                holder[int(label)] = list(part)
            else:
                object.__setattr__(holder, label, list(part))  # it may be frozen


@lru_cache(maxsize=1024)
def serialized_fields(kind: Any) -> Mapping[str, bool]:
    """Return the fields of a Pydantic class that a serializer of the program writes. Each has whether that
    serializer is the field's own, and not that of the whole model.
    """
    if not is_pydantic(kind):
        return {}
    nodes = list(schema_nodes(dict(kind.__pydantic_core_schema__)))  # this builds a deferred model
    definitions = {node["ref"]: node for node in nodes if isinstance(node.get("ref"), str)}
    inner: Any = next((node["schema"] for node in nodes if node.get("cls") is kind and "schema" in node), {})
    if getattr(kind, "__pydantic_root_model__", False):
        fields = {"root": inner}
    else:
        fields = next((node["fields"] for node in schema_nodes(inner) if "fields" in node), {})
    if isinstance(fields, list):  # of a dataclass
        fields = {field["name"]: field for field in fields}
    by_model = field_names(kind) if kind.__pydantic_decorators__.model_serializers else ()
    own = (name for name, field in fields.items() if _has_serializer(field, dict(definitions)))
    return dict.fromkeys(by_model, False) | dict.fromkeys(own, True)


def _has_serializer(schema: Any, unvisited: dict[str, Any]) -> bool:
    for node in schema_nodes(schema, enters_classes=False):
        function = node.get("serialization", {}).get("function")
        module = getattr(getattr(function, "func", function), "__module__", None) or ""
        if function is not None and not module.startswith("pydantic"):
            return True
        if _has_serializer(unvisited.pop(node.get("schema_ref", ""), None), unvisited):
            return True
    return False


def written_field(kind: Any, model: object, field: str) -> bytes:
    """Return the JSON that a Pydantic class writes for one field of a model."""
    only = None if getattr(kind, "__pydantic_root_model__", False) else {field}
    options = {"include": only, "by_alias": True, "round_trip": True, "warnings": False}
    data: bytes = kind.__pydantic_serializer__.to_json(model, **options)
    return data
