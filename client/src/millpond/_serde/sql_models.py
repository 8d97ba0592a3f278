"""Makes Pydantic validate SQLModel classes with `table=True`, whose constructor skips validation."""

from __future__ import annotations

import inspect
import sys
from functools import partial
from typing import Any

from millpond._serde.core_schemas import rebuilt, schema_nodes
from millpond._serde.models import pydantic_config


def validate_tables(adapter: Any, annotation: Any) -> None:
    """Replace the validator of a Pydantic `TypeAdapter` if its annotation has a table class at any depth."""
    if "sqlmodel" not in sys.modules or not any(map(_is_table, schema_nodes(adapter.core_schema))):
        return
    from pydantic_core import SchemaValidator  # noqa: PLC0415 - it is optional

    hides_input = pydantic_config(annotation).get("hide_input_in_errors", False)
    config: Any = {"title": adapter.validator.title, "hide_input_in_errors": hides_input}
    adapter.validator = rebuilt(SchemaValidator, _validating(adapter.core_schema), config)


def _is_table(node: dict[str, Any]) -> bool:
    return node["type"] == "model" and bool(pydantic_config(node["cls"]).get("table"))


def _validates_itself(table: Any) -> bool:
    """Whether the constructor converts its arguments, so that it must receive them as they were stored."""
    constructor = inspect.unwrap(getattr(table._sa_class_manager, "original_init", table.__init__))  # noqa: SLF001 - SQLAlchemy wraps it
    return constructor.__module__ != "sqlmodel.main" or bool(
        pydantic_config(table).get("validate_assignment")
    )


def _validating(part: Any) -> Any:
    """Copy a core schema, so that a table's fields are validated first, and then passed to its class."""
    if type(part) in (list, tuple):
        return type(part)(map(_validating, part))
    if type(part) is not dict:
        return part
    is_node = isinstance(part.get("type"), str)  # otherwise it maps field names to nodes
    node = {key: each if is_node and key == "default" else _validating(each) for key, each in part.items()}
    if node.get("type") != "model":
        return node
    if _is_table(node) and _validates_itself(node["cls"]):
        return part
    if not _is_table(node):
        # SQLModel's constructor would validate the fields with the original schema.
        return node | {"custom_init": False} if node["cls"].__init__.__module__ == "sqlmodel.main" else node
    from pydantic_core.core_schema import no_info_after_validator_function  # noqa: PLC0415 - as above

    table, ref = node["cls"], node.pop("ref", None)
    node.pop("post_init", None)  # the constructor calls it
    unset = _allow_unset(table, node)
    fields = node | {"cls": type(table.__name__, (), {}), "custom_init": False}
    return no_info_after_validator_function(partial(_new_row, table, unset), fields, ref=ref)


def _allow_unset(table: Any, node: dict[str, Any]) -> set[str]:
    """Accept a row as it is before its insert: with unset keys and defaults, and plain JSON columns.

    Return the fields that may be missing.
    """
    from pydantic_core.core_schema import (  # noqa: PLC0415 - as above
        no_info_wrap_validator_function,
        nullable_schema,
        with_default_schema,
    )

    while node["type"] != "model-fields":
        node = node["schema"]
    unset = set()
    for name, field in node["fields"].items():
        schema, column = field["schema"], table.__mapper__.columns.get(name)
        if column is not None and isinstance(column.type, sys.modules["sqlalchemy"].JSON):
            holder = schema if schema["type"] == "default" else field
            holder["schema"] = no_info_wrap_validator_function(_checked_json, holder["schema"])
            schema = field["schema"]
        if schema["type"] == "default":
            if schema.get("default", ...) is None:
                schema["schema"] = nullable_schema(schema["schema"])
        elif column is not None and _is_filled_at_insert(column):
            field["schema"] = with_default_schema(nullable_schema(schema), default=None)
            unset.add(name)
    return unset


def _checked_json(value: Any, validate: Any) -> Any:
    """Validate the value of a JSON column, but keep its JSON form, which SQLAlchemy can insert."""
    validate(value)
    return value


def _is_filled_at_insert(column: Any) -> bool:
    has_default = column.default is not None or column.server_default is not None
    return has_default or column.primary_key or bool(column.foreign_keys)


def _new_row(table: Any, unset: set[str], validated: Any) -> Any:
    values = vars(validated)
    given, extra = values.pop("__pydantic_fields_set__"), values.pop("__pydantic_extra__")
    values.pop("__pydantic_private__")
    for name in unset - given:
        del values[name]
    row = table(**values, **(extra or {}))
    row.model_fields_set.intersection_update(given)
    return row
