"""The two forms in which a model's JSON Schema is registered.

The *permissive* form allows unknown properties with any value, so a later version that gives one a type is
not backward compatible. The *closed* form allows none, so its next version can add an optional field.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from millpond._core.typed_json import Json


class SchemaForms(NamedTuple):
    """A model's JSON Schema, with the preferred form first."""

    closed: dict[str, Any]
    permissive: dict[str, Any]


def schema_forms(model: object) -> SchemaForms:
    """Return both forms of a model's schema. Raises TypeError as `Json` does."""
    schema = Json(model).schema()
    closed = _closed(schema)
    if "$defs" in schema:  # every nested model is there
        closed = closed | {"$defs": {name: _closed(part) for name, part in schema["$defs"].items()}}
    return SchemaForms(closed, schema)


def _closed(schema: dict[str, Any]) -> dict[str, Any]:
    if "properties" not in schema or "additionalProperties" in schema:
        return schema
    return schema | {"additionalProperties": False}
