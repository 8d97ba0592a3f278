"""Finds a field of some JSON that was dropped when it was decoded to a model, for `typed_json`.

The search follows the decoded value, and not its annotation, because the value shows which member of a union
was chosen, whichever library has made it. A field is known if it appears when the value is encoded again, or
if the value's class declares it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from itertools import zip_longest
from typing import Any


def unknown_field(sent: Any, value: Any, again: Any, path: str = "$") -> str | None:
    """Return the path of a dropped field, or None.

    `value` was decoded from `sent`, and `again` was encoded from `value`. `sent` and `again` are parsed JSON.
    """
    if sent == again:
        return None
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    if isinstance(sent, dict):
        return _in_object(sent, value, again, path)
    if isinstance(sent, list):
        return _in_array(sent, value, again if isinstance(again, list) else [], path)
    return None


def _in_object(sent: dict[str, Any], value: Any, again: Any, path: str) -> str | None:
    if isinstance(value, Mapping) and len(value) == len(sent) and value.keys() != sent.keys():
        if isinstance(again, dict) and again.keys() == sent.keys():
            value = dict(zip(again, value.values(), strict=True))
        else:  # the keys were converted, and none is lost
            value = dict(zip(sent, value.values(), strict=True))
            again = None
    parts = value if isinstance(value, Mapping) else _fields_of(value)
    if parts is None and not isinstance(again, dict):  # a validator has made something else of it
        return None
    parts = parts or {}
    again = again if isinstance(again, dict) else {}
    for name, part in sent.items():
        if name in parts or name in again:
            if found := unknown_field(part, parts.get(name), again.get(name), f"{path}.{name}"):
                return found
        elif not _opts_out(value):
            return f"{path}.{name}"
    return None


def _in_array(sent: list[Any], value: Any, again: list[Any], path: str) -> str | None:
    if hasattr(value, "__struct_fields__"):  # with `array_like`
        items = list((_fields_of(value) or {}).values())
        if len(sent) > len(items) and not _opts_out(value):
            return f"{path}[{len(items)}]"
        pairs = list(zip_longest(items, again))
        is_in_order = True
    else:
        pairs = list(zip_longest(value if isinstance(value, Collection) else (), again))
        is_in_order = len(pairs) == len(sent) and not isinstance(value, set | frozenset)
    for index, item in enumerate(sent):
        found = None
        for part, written in pairs[index : index + 1] if is_in_order else pairs:
            if not (found := unknown_field(item, part, written, f"{path}[{index}]")):
                break
        if found:
            return found
    return None


def _fields_of(value: Any) -> dict[str, Any] | None:
    """Return the fields of a model, by each name under which it reads them. None if it is not a model."""
    kind = type(value)
    if hasattr(kind, "__pydantic_validator__"):
        names = _pydantic_names(kind)
    elif hasattr(kind, "__struct_fields__"):
        tag = kind.__struct_config__.tag_field
        names = {} if tag is None else {tag: ""}
        names.update(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    elif hasattr(kind, "__attrs_attrs__"):
        names = {each.name: each.name for each in kind.__attrs_attrs__}
    elif dataclasses.is_dataclass(kind):
        names = {each.name: each.name for each in dataclasses.fields(kind)}
    else:
        return None
    return {key: getattr(value, name, None) for key, name in names.items()}


def _pydantic_names(kind: Any) -> dict[str, str]:
    names: dict[str, str] = {}
    config = _pydantic_config(kind)
    fields = kind.model_fields if hasattr(kind, "model_fields") else kind.__pydantic_fields__
    for name, field in fields.items():
        alias = field.validation_alias or name
        for choice in getattr(alias, "choices", [alias]):
            names |= {choice: name} if isinstance(choice, str) else {choice.path[0]: ""}
        if config.get("populate_by_name") or config.get("validate_by_name"):
            names[name] = name
    return names


def _pydantic_config(kind: type) -> Mapping[str, Any]:
    name = "model_config" if hasattr(kind, "model_fields_set") else "__pydantic_config__"
    return getattr(kind, name, {})


def _opts_out(value: Any) -> bool:
    """Whether a model says that it accepts unknown fields. Pydantic's default to ignore them does not count:
    its configuration has `extra` only if the program has set it.
    """
    extra = _pydantic_config(type(value)).get("extra")
    return extra in ("ignore", "allow") or getattr(value, "__unknown_fields__", None) == "ignore"
