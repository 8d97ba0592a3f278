"""Makes Pydantic validate SQLModel classes with `table=True`, whose constructor skips validation."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

from millpond._core.model_unions import schema_nodes
from millpond._core.models import pydantic_config


def validate_tables(adapter: Any, annotation: Any) -> None:
    """Replace the validator of a Pydantic `TypeAdapter` if its annotation has a table class at any depth."""
    if "sqlmodel" not in sys.modules or not any(map(_is_table, schema_nodes(adapter.core_schema))):
        return
    from pydantic_core import SchemaValidator  # noqa: PLC0415 - it is optional

    hides_input = pydantic_config(annotation).get("hide_input_in_errors", False)
    config: Any = {"title": adapter.validator.title, "hide_input_in_errors": hides_input}
    build = partial(SchemaValidator, _validating(adapter.core_schema), config)
    try:  # otherwise a model that contains a table class would keep its own validator
        adapter.validator = build(_use_prebuilt=False)
    except TypeError:  # older versions lack the option
        adapter.validator = build()


def _is_table(node: dict[str, Any]) -> bool:
    return node["type"] == "model" and bool(pydantic_config(node["cls"]).get("table"))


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
    if not _is_table(node):
        # SQLModel's constructor would validate the fields with the original schema.
        return node | {"custom_init": False} if node["cls"].__init__.__module__ == "sqlmodel.main" else node
    from pydantic_core.core_schema import no_info_after_validator_function  # noqa: PLC0415 - as above

    table, ref = node["cls"], node.pop("ref", None)
    node.pop("post_init", None)  # the constructor calls it
    fields = node | {"cls": type(table.__name__, (), {}), "custom_init": False}
    return no_info_after_validator_function(partial(_new_row, table), fields, ref=ref)


def _new_row(table: Any, validated: Any) -> Any:
    values = vars(validated)
    given, extra = values.pop("__pydantic_fields_set__"), values.pop("__pydantic_extra__")
    values.pop("__pydantic_private__")
    row = table(**values, **(extra or {}))
    row.model_fields_set.intersection_update(given)
    return row
