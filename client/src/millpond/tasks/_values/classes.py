"""The types that a value can have: their names in a shape, and their JSON."""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from uuid import UUID

from msgspec import Raw, Struct, json
from msgspec.structs import force_setattr

from millpond._platform.deferred_imports import importing
from millpond._serde.arrays import is_numpy
from millpond._serde.fields import is_base_model
from millpond._serde.models import is_model, is_pydantic
from millpond._serde.strings import is_string_like, is_url
from millpond._serde.typed_json import encode_for_job
from millpond.tasks._values.annotations import converter_of
from millpond.tasks._values.frames import frame_parts, is_frame, least_bytes
from millpond.tasks._values.handles import BATCH, JOB, stored_handle
from millpond.tasks._values.subclasses import PERIOD, is_period, period_from, period_text
from millpond.wire.time_subclasses import TIME_CLASSES, plain_time

_FROM_JSON: Final[tuple[type, ...]] = (Decimal, UUID, *TIME_CLASSES, bytes, bytearray)
"""msgspec makes these types from their JSON form."""
FROM_PLAIN: Final[tuple[type, ...]] = (tuple, set, frozenset, Counter, OrderedDict, Fraction, Path)
"""Calling these types makes them from their JSON form."""
BY_NAME: Final = {kind.__name__: kind for kind in (str, int, float, *_FROM_JSON, *FROM_PLAIN)}
"""The types that a shape names without a module."""
HANDLES: Final = (JOB, BATCH)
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


class TooLarge(Unstorable):
    """A value has more cells than can fit its limit."""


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
    """Find a class. Only the SDK is imported, since the name comes from stored data. Raises ClassMissing."""
    module, _, path = name.partition(":")
    if module.startswith("millpond.admin"):
        with importing:
            import millpond.admin  # noqa: F401, PLC0415 - callers load it on first use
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


def is_from_plain(kind: type) -> bool:
    """Whether `from_plain` makes an instance of a type."""
    return kind in FROM_PLAIN or is_url(kind) or is_period(kind)


def from_plain(kind: Any, plain: Any) -> Any:
    """Make an instance from its JSON form."""
    return period_from(plain) if is_period(kind) else kind(plain)


def kind_of(value: object) -> type:
    """Return the type as which a value comes back. Raises Unstorable."""
    kind = Path if isinstance(value, Path) else type(plain_time(value))
    if BY_NAME.get(kind.__name__) is kind or is_described_by_class(kind) or name_of_class(kind) in HANDLES:
        return kind
    if is_url(kind) or is_period(kind):
        return kind
    if is_string_like(value):
        return str
    for base in (tuple, set, frozenset, UUID, int, float):
        if issubclass(kind, base):
            return base
    raise Unstorable(f"{kind.__name__} has no JSON form")


def type_name(kind: type, *, must_be_found: bool) -> str:
    """Return the name of a type, for a shape. Raises Unstorable."""
    if BY_NAME.get(kind.__name__) is kind:
        return kind.__name__
    if is_period(kind):  # its module differs between versions of pandas
        return PERIOD
    with suppress(ClassMissing):
        if not must_be_found or class_named(name_of_class(kind)) is kind:
            return name_of_class(kind)
    raise Unstorable(f"{kind.__name__} is not a class at the top of a module, and no annotation names it")


def type_named(name: str) -> Any:
    """Return the type that `type_name` has named. Raises ClassMissing and TypeError."""
    if name in BY_NAME:
        return BY_NAME[name]
    if name == PERIOD:
        return import_module("pandas").Period
    kind = class_named(name)
    if not (is_described_by_class(kind) or is_url(kind)):
        raise TypeError(f"{name} has no JSON form")
    return kind


def _encode_other(value: object) -> object:
    if is_pydantic(type(value)):
        return Raw(converter_of(type(value)).encode(value))
    if type(value).__module__.startswith("millpond.") and (name := name_of_class(type(value))) in HANDLES:
        return stored_handle(value, name)
    if is_period(type(value)):
        return period_text(value)
    return frame_parts(value) if is_frame(type(value)) else encode_for_job(value)


encode_any: Final = json.Encoder(enc_hook=_encode_other).encode


def encode_within(value: object, bytes_max: int) -> bytes:
    """As `encode_any`, but raises TooLarge before it encodes data frames or arrays that cannot fit."""
    size_bytes = 0

    def encode_other(part: Any) -> object:
        nonlocal size_bytes
        if is_frame(type(part)) or is_numpy(type(part)):
            size_bytes += least_bytes(part)
            if size_bytes > bytes_max:
                what = f"with a {type(part).__name__} of shape {part.shape}"
                raise TooLarge(
                    f"{what}, it exceeds the limit of {bytes_max} bytes; return a file's name instead"
                )
        return _encode_other(part)

    return json.encode(value, enc_hook=encode_other)


def set_field(model: Any, name: str, part: object) -> None:
    """Set a field of a model, even if it is frozen."""
    if isinstance(model, Struct):
        force_setattr(model, name, part)
    elif is_base_model(model) and name in (model.model_extra or ()):
        model.model_extra[name] = part
    else:
        object.__setattr__(model, name, part)
