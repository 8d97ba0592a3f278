"""Finds the unions of models that have no discriminator, so that Pydantic has to guess the class."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from millpond._core.models import json_names

Rivals = Mapping[type, set[type]]
"""For each class in such a union, the other classes of that union."""


def rivals_in(core_schema: Any) -> Rivals:
    """Return the rivals in a Pydantic core schema."""
    nodes = list(_nodes(core_schema))
    definitions = {node["ref"]: node for node in nodes if isinstance(node.get("ref"), str)}
    rivals: dict[type, set[type]] = {}
    for node in nodes:
        if node.get("type") == "union":
            classes = {kind for choice in node["choices"] if (kind := _class_of(choice, definitions))}
            for kind in classes if len(classes) > 1 else ():
                rivals.setdefault(kind, set()).update(classes - {kind})
    return rivals


def belongs_to_rival(rivals: Rivals, kind: type, key: str) -> bool:
    """Whether another class in a union with `kind` has a field with this JSON key."""
    return any(key in (json_names(rival) or ()) for rival in rivals.get(kind, ()))


def _nodes(part: Any) -> Iterator[dict[str, Any]]:
    if isinstance(part, dict):
        is_node = isinstance(part.get("type"), str)  # otherwise it maps field names to nodes
        if is_node:
            yield part
        part = [each for key, each in part.items() if not (is_node and key in ("default", "metadata"))]
    if isinstance(part, list | tuple):
        for each in part:
            yield from _nodes(each)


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
