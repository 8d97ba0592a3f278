"""Finds the unions of models that have no discriminator, so that Pydantic has to guess the class."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import Annotated, Any, Literal, get_args, get_origin

from millpond._serde.core_schemas import schema_nodes
from millpond._serde.fields import fields_of
from millpond._serde.models import json_names

Rivals = Mapping[type, set[type]]
"""For each class in such a union, the other classes of that union."""


def rivals_in(core_schema: Any) -> Rivals:
    """Return the rivals in a Pydantic core schema."""
    nodes = list(schema_nodes(core_schema))
    definitions = {node["ref"]: node for node in nodes if isinstance(node.get("ref"), str)}
    rivals: dict[type, set[type]] = {}
    for node in nodes:
        if node.get("type") == "union":
            classes = {kind for choice in node["choices"] if (kind := _class_of(choice, definitions))}
            for kind in classes if len(classes) > 1 else ():
                rivals.setdefault(kind, set()).update(classes - {kind})
    return rivals


def aliases_in(core_schema: Any) -> set[str]:
    """Return the JSON keys that a Pydantic core schema reads as aliases of fields."""
    aliases: set[str] = set()
    for node in schema_nodes(core_schema):
        if alias := node.get("validation_alias"):  # a key, a path, or a list of paths
            paths = [[alias]] if isinstance(alias, str) else alias if isinstance(alias[0], list) else [alias]
            aliases.update(path[0] for path in paths)
    return aliases


def belongs_to_rival(value: Any, key: str, rivals: Iterable[type], given: Collection[str]) -> bool:
    """Whether a JSON key that `value` dropped is a field of another class that the record could be.

    A `Literal` field, such as `kind`, rules out other classes if the record has `given` it.
    """
    kind: type = type(value)
    tags = {name: getattr(value, name) for name in _literals(kind) if name in given}
    return any(
        key in (json_names(rival) or ())
        and all(tags[name] in allowed for name, allowed in _literals(rival).items() if name in tags)
        for rival in rivals
    )


def given_fields(value: Any) -> Collection[str]:
    """Return the fields of a decoded model that are known to come from the record, not from a default."""
    if hasattr(value, "model_fields_set"):
        return set(value.model_fields_set)
    kind: type = type(value)
    return [name for name in _literals(kind) if not hasattr(kind, name)]


@lru_cache(maxsize=1024)
def _literals(kind: Any) -> dict[str, tuple[Any, ...]]:
    """Return the allowed values of each `Literal` field of a class."""
    hints = {name: field.annotation for name, field in fields_of(kind).items()}
    bare = {name: it.__origin__ if get_origin(it) is Annotated else it for name, it in hints.items()}
    return {name: get_args(hint) for name, hint in bare.items() if get_origin(hint) is Literal}


def _class_of(choice: Any, definitions: Mapping[str, Any]) -> type | None:
    node = choice[0] if isinstance(choice, tuple) else choice  # a choice may have a label
    while node["type"] not in ("model", "dataclass"):
        if node["type"] == "definition-ref":
            node = definitions.get(node["schema_ref"])
        else:
            node = node.get("schema")  # inside a validator
        if node is None:
            return None
    kind: type = node["cls"]
    return kind
