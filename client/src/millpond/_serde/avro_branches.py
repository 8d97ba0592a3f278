"""Selects the branch of each Avro union by the value's class. fastavro would take the first that fits."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any, Final

from millpond._serde.models import json_names, pydantic_config
from millpond.wire.schemas.avro.from_json_schema import record_name
from millpond.wire.schemas.avro.schema import Type

_json_names: Final = lru_cache(maxsize=1024)(json_names)


def has_ambiguous_union(root: Type) -> bool:
    """Whether a type has a union of several records or maps, at any depth."""
    types = [root]
    for each in types:
        types += {*each.members, *(field.type for field in each.fields.values())}.difference(types)
    return any(each.has_several_objects for each in types)


def with_named_branches(its: Type, plain: Any, value: Any) -> Any:
    """Return `plain`, the JSON form of `value`, with fastavro's `(branch name, value)` pairs in unions."""
    if not isinstance(plain, dict | list):
        return plain
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    if its.kind == "union":
        branch = _branch(its, plain, type(value))
        return (branch.name or branch.kind, with_named_branches(branch, plain, value)) if branch else plain
    if its.kind == "record" and isinstance(plain, dict):
        kind: type = type(value)
        names = _json_names(kind) or {}
        parts = value if isinstance(value, Mapping) else {k: getattr(value, names[k], None) for k in names}
        fields = (field for field in its.fields.values() if field.name in plain)
        return {it.name: with_named_branches(it.type, plain[it.name], parts.get(it.name)) for it in fields}
    items = value.values() if isinstance(value, Mapping) else value
    if not (its.members and isinstance(items, Collection) and len(items) == len(plain)):
        return plain  # a custom serializer has changed the structure
    pairs = zip(plain.values() if isinstance(plain, dict) else plain, items, strict=True)
    named = [with_named_branches(its.members[0], *pair) for pair in pairs]
    return dict(zip(plain, named, strict=True)) if isinstance(plain, dict) else named


def _branch(union: Type, plain: object, kind: type) -> Type | None:
    kinds = ("array",) if isinstance(plain, list) else ("record", "map")
    branches = {each.name: each for each in union.members if each.kind in kinds}
    if len(branches) == 1:
        return next(iter(branches.values()))
    names = (record_name(pydantic_config(base).get("title") or base.__name__) for base in kind.__mro__)
    return next((branches[name] for name in names if name in branches), None)
