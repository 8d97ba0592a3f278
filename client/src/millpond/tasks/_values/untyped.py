"""Serializes the argument for a parameter that has no annotation. It accepts the types that Celery does."""

from __future__ import annotations

import math
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from millpond._serde.strings import is_string_like, plain_string
from millpond.tasks._values.shape import Shape
from millpond.tasks._values.storing import copy_of
from millpond.wire.time_subclasses import TIME_CLASSES, plain_time

_EXACT: Final = (str, int, bool, type(None))
_KEPT: Final = (Decimal, bytes)


def is_plain(value: Any, arrays: tuple[type, ...] = (list, tuple)) -> bool:
    """Whether a value is plain JSON, if these types count as its arrays."""
    if isinstance(value, dict):
        return all(type(key) is str for key in value) and all(is_plain(it, arrays) for it in value.values())
    if isinstance(value, list | tuple):
        return isinstance(value, arrays) and all(is_plain(item, arrays) for item in value)
    return type(value) in _EXACT or (type(value) is float and math.isfinite(value))


def untyped_value(value: object) -> tuple[bytes, Shape | None]:
    """Return the JSON and the shape of an argument. Raises TypeError and Unstorable."""
    data, shape = copy_of(_as_received(value))
    if is_plain(value):  # only tuples need the shape
        return bytes(data), shape
    return bytes(data), shape and Shape(copy=(data, shape), is_untyped=True)


def _as_received(value: Any) -> Any:
    """Return the value that the task will get. A subclass, such as a Django choice, becomes its base type."""
    if isinstance(value, dict):
        if not all(map(_is_string, value)):
            raise TypeError("JSON has only string keys; annotate the parameter, as in dict[int, str]")
        return {plain_string(key): _as_received(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        if hasattr(value, "_fields"):
            raise TypeError(
                f"a {type(value).__name__} would lose its field names; annotate the parameter with its type"
            )
        return (list if isinstance(value, list) else tuple)(map(_as_received, value))
    return value if type(value) in _EXACT or type(value) in _KEPT else _as_base_type(value)


def _as_base_type(value: object) -> object:
    if _is_string(value):
        return plain_string(value)
    if isinstance(value, int):
        return int(value)
    if isinstance(value, float) and math.isfinite(value):
        return float(value)
    if isinstance(value, UUID):
        return UUID(int=value.int)
    if isinstance(value, TIME_CLASSES):
        return plain_time(value)
    raise TypeError(
        f"this {type(value).__name__} is not plain JSON; annotate the parameter with its type, "
        "or for a row of a database, pass its id"
    )


def _is_string(value: object) -> bool:
    return isinstance(value, str) or is_string_like(value)
