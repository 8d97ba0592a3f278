"""Rejects a value that would not arrive as it was sent, given what a reader decodes from its JSON.

These are no changes: a conversion to the annotated type that loses nothing, such as from 0 to `Decimal(0)`;
another container with the same items, such as a list for a tuple; and the fields that a model excludes.
Outside models, as in a plain `dict`, a value may also arrive in its JSON form, such as a string for a time.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Any, Final, get_type_hints

from millpond._serde.arrays import is_numpy
from millpond._serde.models import json_names, pydantic_config
from millpond._serde.round_trips import is_excluded_field
from millpond._serde.strings import is_string_like, plain_string
from millpond._serde.unknown_fields import unless_accepted
from millpond.wire.time_subclasses import TIME_CLASSES, plain_time

_NUMBERS: Final = (int, float, Decimal)
_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_JSON_FORMS: Final = (str, int, float, list, dict)
_GENERATED_METHODS: Final = ("__create_fn__.", "BaseModel.", "RootModel.")
"""How the qualified names of the methods from `dataclasses` and Pydantic start."""
_CHANGED: Final = (
    "a reader would get another value; make validators, serializers and `__post_init__` leave a converted "
    "value unchanged, and give defaults in their converted form"
)


def check_unchanged(sent: Any, read: Any, path: str = "$", *, is_plain_json: bool = True) -> None:
    """Raise ValueError, with the path and the remedy, if `read` is not what was sent."""
    if type(sent) is type(read) and type(sent) in (str, int, float, bool, Decimal) and sent == read:
        return
    check_no_nanoseconds(sent, f" - at `{path}`")
    sent, read = _unwrapped(sent), _unwrapped(read)
    if is_numpy(type(sent)) or is_numpy(type(read)):
        return  # `arrays` checks its own conversions
    if _field_names(type(read)) is not None:
        _check_model(sent, read, path)
    elif isinstance(sent, Mapping) and isinstance(read, Mapping):
        _check_mapping(sent, read, path, is_plain_json)
    elif isinstance(sent, _SEQUENCES) and isinstance(read, _SEQUENCES):
        _check_items(sent, read, path, is_plain_json)
    elif isinstance(sent, Iterator):
        raise ValueError(f"an iterator can be read only once; use a list - at `{path}`")
    elif not _is_same(sent, read):
        if type(sent) is type(read) or type(read) not in _JSON_FORMS:
            raise ValueError(f"{_CHANGED} - at `{path}`")
        if not is_plain_json or isinstance(read, float):  # a float has rounded an integer
            names = f"{type(sent).__name__} would be read as {type(read).__name__}"
            raise ValueError(f"{names}; annotate the field with its class, or convert it - at `{path}`")


def check_no_nanoseconds(value: object, where: str = "") -> None:
    """Raise ValueError for a time of pandas that its base class cannot hold. NaT has NaN for nanoseconds."""
    if isinstance(value, TIME_CLASSES) and getattr(value, "nanosecond", getattr(value, "nanoseconds", 0)) > 0:
        raise ValueError(f"a reader would not get the nanoseconds of {value}; use .as_unit('us'){where}")


def has_partial_equality(kind: type) -> bool:
    """Whether instances of a class may be equal although their fields differ."""
    if dataclasses.is_dataclass(kind) and not all(field.compare for field in dataclasses.fields(kind)):
        return True
    code = getattr(kind.__eq__, "__code__", None)
    is_hand_written = code is not None and not code.co_qualname.startswith(_GENERATED_METHODS)
    return is_hand_written and _field_names(kind) is not None


def _unwrapped(value: Any) -> Any:
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    if hasattr(value, "get_secret_value"):
        value = value.get_secret_value()
    return plain_string(value) if is_string_like(value) else plain_time(value)


def _find_field_names(kind: Any) -> tuple[str, ...] | None:
    """Return the attributes of a model that a reader should get. None if it is not a model."""
    if hasattr(kind, "__pydantic_validator__"):
        fields = kind.model_fields if hasattr(kind, "model_fields") else kind.__pydantic_fields__
        return tuple(name for name, field in fields.items() if not is_excluded_field(field))
    if dataclasses.is_dataclass(kind):
        hints = {}
        with suppress(NameError, TypeError):  # it refers to a local class
            hints = get_type_hints(kind, include_extras=True)
        return tuple(it.name for it in dataclasses.fields(kind) if not _is_local(it, hints.get(it.name)))
    if hasattr(kind, "__attrs_attrs__"):
        return tuple(it.name for it in kind.__attrs_attrs__ if it.init or not it.name.startswith("_"))
    names = json_names(kind)
    return None if names is None else tuple(filter(None, names.values()))


def _is_local(field: dataclasses.Field[Any], hint: object) -> bool:
    """Whether a dataclass's field is neither passed nor compared, or a `pydantic.Field` excludes it."""
    options = (field.default, *getattr(hint, "__metadata__", ()))
    return not (field.init or field.compare) or any(
        getattr(each, "exclude", None) is True for each in options
    )


_field_names: Final[Callable[[Any], tuple[str, ...] | None]] = lru_cache(maxsize=1024)(_find_field_names)


def _check_model(sent: Any, read: Any, path: str) -> None:
    kind: type = type(read)
    fields, extra = _field_names(kind) or (), getattr(read, "model_extra", None) or {}
    if isinstance(sent, Mapping):
        attributes = json_names(kind) or {}
        parts = {attributes.get(key, key): part for key, part in sent.items()}
        unknown = [key for key in sent if key not in attributes and unless_accepted(read, key)]
    elif (names := _field_names(type(sent))) is not None:
        _check_class(sent, read, path)
        parts = {name: getattr(sent, name) for name in names if hasattr(sent, name)}
        unknown = [name for name, part in parts.items() if name not in fields and part is not None]
    else:
        return  # a list for a struct with `array_like`, or an input that the model's validator converts
    if unknown:
        remedy = "add it to the class, or send only the class's fields"
        raise ValueError(f"{kind.__name__} has no such field; {remedy} - at `{path}.{unknown[0]}`")
    keeps_enum_values = bool(pydantic_config(kind).get("use_enum_values"))
    for name in fields:
        if name in parts:
            part = _with_enum_values(parts[name]) if keeps_enum_values else parts[name]
            check_unchanged(part, getattr(read, name, None), f"{path}.{name}", is_plain_json=False)
    if sent_extra := getattr(sent, "model_extra", None):
        check_unchanged(sent_extra, extra, path, is_plain_json=False)


def _with_enum_values(part: Any) -> Any:
    if isinstance(part, dict):
        return {_with_enum_values(key): _with_enum_values(item) for key, item in part.items()}
    if type(part) in _SEQUENCES:
        return type(part)(map(_with_enum_values, part))
    return part.value if isinstance(part, Enum) else part


def _check_class(sent: Any, read: Any, path: str) -> None:
    """A subclass or a base class may stand for a class, and so may another version with its name."""
    sent_name, read_name = (type(each).__name__.partition("[")[0] for each in (sent, read))
    if not (isinstance(sent, type(read)) or isinstance(read, type(sent)) or sent_name == read_name):
        remedy = f"convert it, or use the union {read_name} | {sent_name}"
        raise ValueError(f"{sent_name} would be read as {read_name}; {remedy} - at `{path}`")


def _check_mapping(sent: Mapping[Any, Any], read: Mapping[Any, Any], path: str, is_plain_json: bool) -> None:
    converted_keys = (key for key in read if key not in sent)
    for key, part in sent.items():
        read_key = key if key in read else next(converted_keys, key)
        if read_key not in read:
            raise ValueError(f"a reader would not get this key; declare or remove it - at `{path}.{key}`")
        if read_key is not key:
            check_unchanged(key, read_key, f"{path}.{key}", is_plain_json=is_plain_json)
        check_unchanged(part, read[read_key], f"{path}.{key}", is_plain_json=is_plain_json)


def _check_items(sent: Any, read: Any, path: str, is_plain_json: bool) -> None:
    if hasattr(sent, "_fields") and hasattr(read, "_fields"):
        _check_class(sent, read, path)
    if isinstance(read, set | frozenset):
        with suppress(TypeError):  # an item that was sent may be unhashable
            sent, read = set(sent) - read, read - set(sent)
        sent, read = sorted(sent, key=str), sorted(read, key=str)
    elif isinstance(read, list):
        with suppress(TypeError):  # as above
            if len(sent) == len(read) and list(set(sent)) == read != sent:
                sent = list(set(sent))  # a validator removes duplicates with a set, which has no order
    has_defaults = hasattr(read, "_fields") and len(read) > len(sent)
    if len(sent) != len(read) and not has_defaults:
        raise ValueError(f"{_CHANGED} - at `{path}`")
    for index, (sent_item, read_item) in enumerate(zip(sent, read, strict=False)):
        check_unchanged(sent_item, read_item, f"{path}.{index}", is_plain_json=is_plain_json)


def _is_same(sent: Any, read: Any) -> bool:
    """Compare two values that have no parts."""
    if sent is None or read is None:
        return sent is read
    if isinstance(sent, float) and isinstance(read, Decimal):
        sent = Decimal(str(sent))  # 0.1 stands for its digits, not for its binary value
    if isinstance(sent, Decimal) and isinstance(read, float):
        read = Decimal(str(read))
    if isinstance(sent, _NUMBERS) and isinstance(read, _NUMBERS):
        return str(sent) == str(read) or sent == read  # NaN is unequal to itself
    if isinstance(sent, str) and isinstance(read, bytes | bytearray):
        return sent.encode() == read
    if isinstance(sent, datetime) and str(sent) == str(read):
        return True  # in the hour that repeats when summer time ends, `==` is false between zones
    if type(sent) is type(read):
        if sent == read:
            return True
        has_no_equality = inspect.getattr_static(sent, "__eq__") is object.__eq__ and not isinstance(
            sent, Enum
        )
        return has_no_equality or repr(sent) == repr(read)
    # Otherwise the annotation has converted the value, unless the reader is left with its JSON form.
    return type(read) not in _JSON_FORMS or sent == read
