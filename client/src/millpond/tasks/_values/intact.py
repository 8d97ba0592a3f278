"""Finds and applies the shape of a value that JSON leaves intact, which most values are.

A value is *intact* if each of its parts is read as an equal part of the same class. Then JSON loses only
the names of time zones, and which fields of a Pydantic model are set. `storing` and `restoring` handle all
other values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import count, repeat
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from millpond._serde.fields import has_fields, parts_of
from millpond.tasks._values.shape import Shape
from millpond.wire.time_subclasses import TIME_CLASSES, time_base

_LEAVES: Final = frozenset(
    (str, int, float, bool, type(None), bytes, Decimal, UUID, time_base(date), timedelta)
)
_is_model: Final[Callable[[Any], bool]] = lru_cache(maxsize=1024)(
    lambda kind: hasattr(kind, "__pydantic_root_model__")
)


class NotIntact(Exception):
    """A part was read as something else, or is of a kind that this module does not know."""


def shape_of_intact(sent: Any, read: Any) -> Shape | None:
    """Return the shape of a value that was read back as `read`. Raises NotIntact."""
    kind = type(sent)
    if kind is not type(read):
        raise NotIntact
    if kind is list or kind is tuple:
        return _of_items(count(), sent, read)
    if _is_model(kind):
        if sent.__pydantic_extra__ or read.__pydantic_extra__:
            raise NotIntact
        unset = _unset_fields(sent)
        parts = _of_fields(sent.__dict__, read.__dict__)
        return Shape(parts=parts, unset=unset) if parts or unset else None
    if kind is dict:
        if [*sent] != [*read] or not {*map(type, sent), *map(type, read)} <= {str}:
            raise NotIntact
        return _of_items(sent, sent.values(), read.values())
    if has_fields(kind):
        parts = _of_fields(parts_of(sent), parts_of(read))
        return Shape(parts=parts) if parts else None
    is_datetime = kind in TIME_CLASSES and isinstance(sent, datetime)
    if not (kind in _LEAVES or is_datetime or issubclass(kind, Enum)) or sent != read:
        raise NotIntact
    has_named_zone = is_datetime and isinstance(sent.tzinfo, ZoneInfo)
    return Shape(detail=sent.tzinfo.key or "") if has_named_zone else None


def shape_of_plain(value: Any, incomplete: list[object]) -> Shape | None:
    """Return the shape of a value that needs no read-back, and so has no named time zone. `incomplete` lists
    its models that have unset fields.
    """
    if len(incomplete) == 1 and incomplete[0] is value:
        return Shape(unset=_unset_fields(value))
    return shape_of_intact(value, value) if incomplete else None


def _unset_fields(model: Any) -> tuple[str, ...]:
    unset = model.__dict__.keys() - model.__pydantic_fields_set__
    return tuple(sorted(unset)) if unset else ()


def _of_fields(sent: dict[str, Any], read: dict[str, Any]) -> dict[str, Shape]:
    if sent is read:
        if _LEAVES.issuperset(map(type, sent.values())):
            return {}
    elif [*sent] != [*read]:
        raise NotIntact
    return _of_parts(sent, sent.values(), read.values())


def _of_items(labels: Iterable[object], sent: Any, read: Any) -> Shape | None:
    if len(sent) != len(read):
        raise NotIntact
    parts = _of_parts(labels, sent, read)
    shapes = [*parts.values()]
    if len(sent) > 1 and shapes and shapes.count(shapes[0]) == len(sent):
        return Shape(each=shapes[0])
    return Shape(parts=parts) if parts else None


def _of_parts(labels: Iterable[object], sent: Iterable[Any], read: Iterable[Any]) -> dict[str, Shape]:
    parts = {}
    for label, one, other in zip(labels, sent, read, strict=False):
        kind = type(one)
        is_same_leaf = kind in _LEAVES and (one is other or (kind is type(other) and one == other))
        if not is_same_leaf and (shape := shape_of_intact(one, other)):
            parts[str(label)] = shape
    return parts


def forget_unset(read: Any, shape: Shape) -> bool:
    """Apply a shape in place, and return True, if it only names unset fields. Otherwise all of it is still to
    be applied.
    """
    each, parts, unset = shape.each, shape.parts, shape.unset
    if shape != Shape(each=each, parts=parts, unset=unset):
        return False
    if type(read) is list and each:
        return all(map(forget_unset, read, repeat(each)))
    if each or not _is_model(type(read)):
        return False
    read.__pydantic_fields_set__.difference_update(unset)
    return not parts or all(map(forget_unset, map(read.__dict__.get, parts), parts.values()))
