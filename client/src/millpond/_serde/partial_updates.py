"""Leaves the unset fields of a partial update out of its JSON, so that a reader does not take them for nulls.

A *partial update* is a Pydantic model without a required field. Only its unset fields with a default of None
are left out, since a reader in another language cannot know any other default.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from msgspec import Raw, json

from millpond._serde.fields import fields_of
from millpond._serde.models import is_pydantic


@lru_cache(maxsize=1024)
def omissible_fields(kind: Any) -> frozenset[str]:
    """Return the fields that are left out while they are unset. Only a partial update has any."""
    fields = getattr(kind, "model_fields", {}) if is_pydantic(kind) else {}
    if any(field.is_required() for field in fields.values()):
        return frozenset()
    return frozenset(name for name, field in fields.items() if field.default is None)


def without_unset(value: Any, data: bytes) -> bytes:
    """Return `data`, the JSON of a value, without those fields of any of its parts."""
    if data[:1] == b"[" and isinstance(value, list | tuple):
        items = json.decode(data, type=list[Raw])
        if len(items) == len(value):  # a serializer may write something else
            return b"[%s]" % b",".join(map(without_unset, value, map(bytes, items)))
    if data[:1] != b"{":
        return data
    kind: Any = type(value)
    parts = json.decode(data, type=dict[str, Raw])
    declared = getattr(kind, "model_fields", {})
    own = value if isinstance(value, dict) else {it: getattr(value, it, None) for it in fields_of(kind)}
    for name, part in own.items():
        key = getattr(declared.get(name), "serialization_alias", None) or str(name)
        if key not in parts:
            continue
        parts[key] = Raw(written := without_unset(part, bytes(parts[key])))
        if written == b"null" and name in omissible_fields(kind) and name not in value.model_fields_set:
            del parts[key]
    return json.encode(parts)
