"""Reads and replaces the parts of a live object, for `changes`. It calls no code of the program.

The parts of a sequence are a list. Others are a dict: by key, by item for a set, and by name for an object.
"""

from __future__ import annotations

import pickle
import sys
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import lru_cache
from pathlib import PurePath
from types import BuiltinMethodType, CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final, Literal, TypeAlias
from uuid import UUID

import mmh3

from millpond._serde.fields import field_names, is_base_model
from millpond.tasks._values.classes import set_field

Parts: TypeAlias = list[Any] | dict[Any, Any]
Form: TypeAlias = Literal[
    "sequence",
    "dict",
    "set",
    "bytes",
    "array",
    "frame",
    "model",
    "record",
    "object",
    "function",
    "method",
    "cell",
]
"""A `record` is an instance of a class without methods, and an `object` of one with methods."""

ATOMS: Final = (
    str,
    bytes,
    int,
    float,
    type(None),
    Decimal,
    Fraction,
    UUID,
    Enum,
    PurePath,
    date,
    time,
    timedelta,
)
"""The values that cannot change, and so are compared by equality."""

_FORMS: Final[tuple[tuple[Any, Form | None], ...]] = (
    ((*ATOMS, frozenset, type, ModuleType, BaseException), None),
    (dict, "dict"),
    ((list, tuple, deque), "sequence"),
    (set, "set"),
    (bytearray, "bytes"),
    (FunctionType, "function"),
    ((MethodType, BuiltinMethodType), "method"),
    (CellType, "cell"),
)
_OF_LIBRARIES: Final[tuple[tuple[str, str, Form], ...]] = (
    ("numpy", "ndarray", "array"),
    ("pandas", "DataFrame", "frame"),
    ("pandas", "Series", "frame"),
)
_EXTRA: Final = "__pydantic_extra__"


def _form_of(kind: type) -> Form | None:
    """Return how to read the instances of a class. None: they are not inspected."""
    for bases, form in _FORMS:
        if issubclass(kind, bases):
            return form
    for module, name, form in _OF_LIBRARIES:
        if issubclass(kind, getattr(sys.modules.get(module), name, ())):
            return form
    if _is_ours(kind):
        return None
    is_connection = hasattr(kind, "__exit__") or hasattr(kind, "__aexit__")
    if field_names(kind):
        return "object" if is_connection else "model"
    if is_connection:
        return None
    members = (member for base in kind.__mro__[:-1] for member in vars(base).items())
    has_methods = any(callable(it) and (name == "__call__" or name[:2] != "__") for name, it in members)
    return "object" if has_methods else "record"


form_of: Final[Callable[[type], Form | None]] = lru_cache(maxsize=1000)(_form_of)


def _is_ours(defined: type | FunctionType) -> bool:
    return str(defined.__module__).partition(".")[0] == "millpond"


def _find_slots(kind: type) -> dict[str, MemberDescriptorType]:
    members = (member for base in kind.__mro__ for member in vars(base).items())
    slots = {name: it for name, it in members if type(it) is MemberDescriptorType}
    return {name: slot for name, slot in slots.items() if name[:2] != "__" or name == _EXTRA}


_slots_of: Final[Callable[[type], dict[str, MemberDescriptorType]]] = lru_cache(maxsize=1000)(_find_slots)


def attributes_of(value: object) -> dict[str, Any]:
    """Return all attributes that an instance holds. Reading them as usual could query a database."""
    # This runs twice for each object of each step, and `suppress` would double its cost.
    try:
        attributes: dict[str, Any] = dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        attributes = {}
    for name, slot in _slots_of(type(value)).items():
        try:
            attributes[name] = slot.__get__(value)
        except AttributeError:  # it is not assigned yet
            continue
    return attributes


def is_private(name: object) -> bool:
    return isinstance(name, str) and name.startswith("_") and name != _EXTRA


def is_computed(kind: type, name: str) -> bool:
    """Whether an attribute appears when it is first read, as a `cached_property` or an ORM's column does."""
    member = next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)
    return hasattr(type(member), "__get__") and type(member) is not MemberDescriptorType


def captured_by(function: object) -> dict[str, CellType]:
    if type(function) is not FunctionType:
        return {}
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def read(value: Any, form: Form) -> Parts:
    """Return a copy of an object's parts. A container is read in one call, since threads may change it."""
    match form:
        case "model" | "record" | "object" | "frame":
            return attributes_of(value)
        case "dict":
            return dict.copy(value)
        case "sequence":  # a subclass may compute its items
            base: Any = list if isinstance(value, list) else tuple if isinstance(value, tuple) else deque
            return list(base.__iter__(value))
        case "set":
            return dict.fromkeys(set.copy(value))
        case "bytes":
            return {"": bytes(value)}
        case "array":
            return {"": value}
        case "cell":
            with suppress(ValueError):  # the variable is not assigned yet
                return {"": value.cell_contents}
            return {}
        case "method":
            return {"self": value.__self__}
        case "function":  # what a decorator of a module's function captures outlives the pass
            is_decorated_global = hasattr(value, "__wrapped__") and "<" not in value.__qualname__
            return {} if is_decorated_global or _is_ours(value) else captured_by(value)


def digest_of_cells(value: Any, form: Form) -> bytes:
    """Return a digest of an array or a data frame, whose cells are not objects of their own."""
    if form == "array":
        return mmh3.mmh3_x64_128_digest(value.tobytes())
    columns = [column.array for _, column in value.items()] if value.ndim > 1 else [value.array]
    with suppress(pickle.PicklingError, TypeError, AttributeError):  # a cell holds a lock or a local class
        return mmh3.mmh3_x64_128_digest(
            pickle.dumps(([list(it) for it in value.axes[1:]], value.index.array, columns))
        )
    return repr(value.shape).encode()


def write(value: Any, form: Form, parts: Any) -> None:
    """Make these the parts of an object, if it can change."""
    if form == "sequence" and not isinstance(value, tuple):
        base: Any = list if isinstance(value, list) else deque
        base.clear(value)
        base.extend(value, parts)
    elif form in ("dict", "set"):
        base = next(it for it in (OrderedDict, dict, set) if isinstance(value, it))
        base.clear(value)
        base.update(value, parts)
    elif form in ("bytes", "array"):
        value[slice(None) if form == "bytes" else ...] = parts[""]
    elif form == "cell" and parts:
        value.cell_contents = parts[""]
    elif form in ("model", "record", "object", "frame"):
        _write_attributes(value, parts)


def _write_attributes(value: Any, parts: dict[str, Any]) -> None:
    held = attributes_of(value)
    for name in held.keys() - parts.keys():
        object.__delattr__(value, name)
    for name, part in parts.items():
        if name in held and held[name] is part:
            continue
        if name in _slots_of(type(value)):
            set_field(value, name, part)
        else:
            vars(value)[name] = part
        if is_base_model(value) and name in type(value).model_fields:
            value.model_fields_set.add(name)
