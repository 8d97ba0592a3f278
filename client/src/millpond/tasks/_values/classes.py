"""The types that a value can have: their names in a shape, their JSON, and their parts."""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict
from collections.abc import Collection
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import Path, PurePath
from typing import Any, Final, NoReturn
from uuid import UUID

import msgspec
import msgspec.inspect
from msgspec import Raw, Struct, json

from millpond._serde.arrays import is_numpy, to_plain
from millpond._serde.models import is_model, is_pydantic
from millpond._serde.strings import is_string_like, plain_string
from millpond.tasks._values.annotations import converter_of
from millpond.wire.time_subclasses import TIME_CLASSES, plain_time

_FROM_JSON: Final[tuple[type, ...]] = (Decimal, UUID, datetime, date, time, timedelta, bytes, bytearray)
"""msgspec makes these types from their JSON form."""
FROM_PLAIN: Final[tuple[type, ...]] = (tuple, set, frozenset, Counter, OrderedDict, Fraction, Path)
"""Calling these types makes them from their JSON form."""
BY_NAME: Final = {kind.__name__: kind for kind in (str, int, float, *_FROM_JSON, *FROM_PLAIN)}
"""The types that a shape names without a module."""
SCALARS: Final = (str, int, float, bool, type(None))
PLAIN: Final = (*SCALARS, list, dict)
_PUBLIC_MODULES: Final = ("millpond", "millpond.tasks")
_FORMER_MODULES: Final = {
    "millpond._core.tasks.": "millpond.tasks",
    "millpond._core.durations": "millpond.tasks",
    "millpond._core.keys.": "millpond",
    "millpond.wire.record": "millpond",
}
"""Earlier releases have stored public classes, such as `JobInfo`, under names that begin like these."""


class Unstorable(Exception):
    """A value would not come back from JSON as it is."""


def reject(difference: str) -> NoReturn:
    """The `Tell` of those who accept no difference."""
    raise Unstorable(difference)


class ClassMissing(LookupError):
    """A stored value or exception has a class that this process has not imported."""


def name_of_class(kind: type) -> str:
    """Return the name under which `class_named` finds a class. A script's classes have the same name in the
    processes of a pool, and the SDK's own classes the same in each release.
    """
    module = "__main__" if kind.__module__ == "__mp_main__" else kind.__module__
    if module.startswith("millpond."):
        for public in _PUBLIC_MODULES:
            if getattr(sys.modules[public], kind.__qualname__, None) is kind:
                module = public
    return f"{module}:{kind.__qualname__}"


def class_named(name: str) -> type:
    """Find a class without importing anything, since the name comes from stored data. Raises ClassMissing."""
    module, _, path = name.partition(":")
    moved = (public for former, public in _FORMER_MODULES.items() if module.startswith(former))
    found: object = sys.modules.get(module) or sys.modules.get(next(moved, ""))
    for part in path.split("."):
        found = getattr(found, part, None)
    if not isinstance(found, type):
        raise ClassMissing(f"there is no class {module}.{path}; import its module at the top of the program")
    return found


def is_described_by_class(kind: type) -> bool:
    """Whether msgspec or Pydantic can make an instance from its JSON."""
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_fields")
    is_attrs_class = hasattr(kind, "__attrs_attrs__")
    return is_model(kind) or is_named_tuple or issubclass(kind, Enum) or is_attrs_class


def kind_of(value: object) -> type:
    """Return the type as which a value comes back. Raises Unstorable."""
    kind = Path if isinstance(value, Path) else type(plain_time(value))
    if BY_NAME.get(kind.__name__) is kind or is_described_by_class(kind):
        return kind
    if is_string_like(value):
        return str
    for base in (tuple, set, frozenset):
        if issubclass(kind, base):
            return base
    raise Unstorable(f"{kind.__name__} has no JSON form")


def type_name(kind: type, *, must_be_found: bool) -> str:
    """Return the name of a type, for a shape. Raises Unstorable."""
    if BY_NAME.get(kind.__name__) is kind:
        return kind.__name__
    with suppress(ClassMissing):
        if not must_be_found or class_named(name_of_class(kind)) is kind:
            return name_of_class(kind)
    raise Unstorable(f"{kind.__name__} is not a class at the top of a module, and no annotation names it")


def type_named(name: str) -> Any:
    """Return the type that `type_name` has named. Raises ClassMissing and TypeError."""
    if name in BY_NAME:
        return BY_NAME[name]
    kind = class_named(name)
    if not is_described_by_class(kind):
        raise TypeError(f"{name} has no JSON form")
    return kind


def _encode_other(value: object) -> object:
    if isinstance(value, PurePath | Fraction):
        return str(value)
    if is_numpy(type(value)):
        return to_plain(value)
    if is_string_like(value):
        return plain_string(value)
    if isinstance(value, TIME_CLASSES):
        return plain_time(value)
    if is_pydantic(type(value)):
        return Raw(converter_of(type(value)).encode(value))
    raise TypeError(f"{type(value).__name__} has no JSON form")


encode_any: Final = json.Encoder(enc_hook=_encode_other).encode


def is_base_model(value: object) -> bool:
    """Whether this is a model of Pydantic, and not one of its dataclasses."""
    return is_pydantic(type(value)) and hasattr(value, "model_fields_set")


def parts_of(value: Any) -> dict[str, Any]:
    """Return the items or the fields of a value, each by its *label*: its key, index or name, as a text."""
    if isinstance(value, dict):
        return {key if type(key) is str else repr(key): part for key, part in value.items()}
    if isinstance(value, list | tuple):
        return {str(index): part for index, part in enumerate(value)}
    if is_base_model(value):
        fields = type(value).model_fields
        return {name: part for name, part in vars(value).items() if name in fields} | (
            value.model_extra or {}
        )
    return {name: getattr(value, name) for name in field_names(type(value)) if hasattr(value, name)}


def field_names(kind: type) -> Collection[str]:
    """Return the fields of a dataclass, or of a class of attrs, msgspec or Pydantic. Others have none."""
    for mark in ("__dataclass_fields__", "__struct_fields__"):
        if hasattr(kind, mark):
            names: Collection[str] = getattr(kind, mark)
            return names
    if is_pydantic(kind):
        return tuple(getattr(kind, "model_fields", ()))
    return [field.name for field in getattr(kind, "__attrs_attrs__", ())]


def set_field(model: Any, name: str, part: object) -> None:
    """Set a field of a model that was just read, also if it is frozen."""
    if isinstance(model, Struct):
        msgspec.structs.force_setattr(model, name, part)
    elif is_base_model(model) and name in (model.model_extra or ()):
        model.model_extra[name] = part
    else:
        object.__setattr__(model, name, part)
