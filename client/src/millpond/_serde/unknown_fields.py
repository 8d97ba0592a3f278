"""Finds a field of some JSON that was dropped when it was decoded to a model, for `typed_json`.

The search follows the decoded value, and not its annotation, because the value shows which member of a union
was chosen, whichever library has made it. A field is known if it appears when the value is encoded again, or
if the value's class declares it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import zip_longest
from typing import Any

from millpond._serde.models import json_names, pydantic_config

Matters = Callable[[Any, str], bool]
"""Takes a decoded model and a key that it dropped, and returns whether to report that key."""


def unknown_field(sent: Any, value: Any, again: Any, matters: Matters, path: str = "$") -> str | None:
    """Return the path of a dropped field, or None.

    `value` was decoded from `sent`, and `again` was encoded from `value`. `sent` and `again` are parsed JSON.
    """
    if sent == again:
        return None
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    if isinstance(sent, dict):
        return _in_object(sent, value, again, matters, path)
    if isinstance(sent, list):
        return _in_array(sent, value, again if isinstance(again, list) else [], matters, path)
    return None


def _in_object(sent: dict[str, Any], value: Any, again: Any, matters: Matters, path: str) -> str | None:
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
            if found := unknown_field(part, parts.get(name), again.get(name), matters, f"{path}.{name}"):
                return found
        elif matters(value, name):
            return f"{path}.{name}"
    return None


def _in_array(sent: list[Any], value: Any, again: list[Any], matters: Matters, path: str) -> str | None:
    if hasattr(value, "__struct_fields__"):  # with `array_like`
        items = list((_fields_of(value) or {}).values())
        if len(sent) > len(items) and matters(value, ""):
            return f"{path}[{len(items)}]"
        pairs = list(zip_longest(items, again))
        is_in_order = True
    else:
        pairs = list(zip_longest(value if isinstance(value, Collection) else (), again))
        is_in_order = len(pairs) == len(sent) and not isinstance(value, set | frozenset)
    for index, item in enumerate(sent):
        found = None
        for part, written in pairs[index : index + 1] if is_in_order else pairs:
            if not (found := unknown_field(item, part, written, matters, f"{path}[{index}]")):
                break
        if found:
            return found
    return None


def _fields_of(value: Any) -> dict[str, Any] | None:
    """Return the fields of a model, by each name under which it reads them. None if it is not a model."""
    names = json_names(type(value))
    return None if names is None else {key: getattr(value, name, None) for key, name in names.items()}


def unwritten_key(sent: Any, written: Any, path: str = "$") -> str | None:
    """Return the path of a key that fastavro has omitted. `written` is what it reads back."""
    is_pair = type(sent) is tuple and len(sent) == 2
    if is_pair and (isinstance(written, dict) or (sent[0] == "array" and isinstance(sent[1], list))):
        sent = sent[1]  # the pair names a union's branch, as the key "-type" does
    pairs: Iterable[tuple[Any, Any]] = ()
    if isinstance(sent, Mapping) and isinstance(written, dict):
        if unknown := sent.keys() - written.keys() - {"-type"}:
            return f"{path}.{min(map(str, unknown))}"
        pairs = ((key, sent.get(key)) for key in written)
    elif isinstance(written, list):
        pairs = enumerate(sent or ())
    return next(
        filter(None, (unwritten_key(part, written[key], f"{path}.{key}") for key, part in pairs)), None
    )


def dropped_keys(value: Any, keys: Collection[str]) -> set[str]:
    """Return those keys of a JSON object that the model which was decoded from it has not kept."""
    if getattr(value, "__pydantic_root_model__", False):
        return set()
    return set(keys).difference(json_names(type(value)) or keys, getattr(value, "model_extra", None) or ())


def unless_accepted(value: Any, _key: str) -> bool:
    """Report a key unless the model says that it accepts unknown fields.

    Pydantic's default to ignore them does not count: `extra` is configured only if the program set it.
    """
    extra = pydantic_config(type(value)).get("extra")
    return extra not in ("ignore", "allow") and getattr(value, "__unknown_fields__", None) != "ignore"
