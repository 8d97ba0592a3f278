"""Tells the asyncio tasks of a body apart, in a way that holds in every pass (rule J11).

A task's *mark* is a checksum of its coroutine function, and of the data that it was started with. The order
in which tasks start or run does not matter. A call is stored with the marks of its task and of that task's
ancestors, so the way in which they are computed must not change.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import Context, ContextVar
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import cached_property, lru_cache
from itertools import accumulate, islice
from pathlib import PurePath
from types import MemberDescriptorType, ModuleType, NoneType
from typing import Any, Final, TypeVar
from uuid import UUID

import mmh3

from millpond._serde.fields import field_names

T = TypeVar("T")

PARTS_MAX: Final = 16
"""How many parts of each container or model count. All branches may get the same large one."""
DEPTH_MAX: Final = 2
MARKS: Final = 1 << 48

_ATOMS: Final = (
    str,
    bytes,
    int,
    float,
    NoneType,
    Decimal,
    Fraction,
    UUID,
    Enum,
    PurePath,
    date,
    time,
    timedelta,
)


class _Start:
    """How one task was started. Its mark is computed only if the job has steps."""

    def __init__(self, coroutine: Any) -> None:
        self._name = coroutine.__qualname__
        self._data = _data_in(inspect.getcoroutinelocals(coroutine).values(), DEPTH_MAX)

    @cached_property
    def mark(self) -> int:
        texts = (hex(it) if isinstance(it, int) else str(it) for it in self._data)
        return mmh3.hash128("\0".join([self._name, *texts]).encode(errors="replace")) % MARKS


_starts: Final[ContextVar[tuple[_Start, ...]]] = ContextVar("millpond_lineage", default=())


def _data_in(values: Iterable[Any], depth: int) -> list[object]:
    """Return the values that cannot change. Other objects, such as clients, differ between passes."""
    data: list[object] = []
    for value in islice(values, PARTS_MAX):
        kind: Any = type(value)
        if issubclass(kind, _ATOMS):
            data.append(value)
        elif depth and issubclass(kind, dict | list | tuple | deque):
            data += _data_in(value.values() if issubclass(kind, dict) else value, depth - 1)
        elif depth and (slots := _slots_of_record(kind)) is not None:
            data += _data_in(_fields_of(value, slots).values(), depth - 1)
    return data


@lru_cache(maxsize=1000)
def _slots_of_record(kind: type) -> dict[str, MemberDescriptorType] | None:
    """Return the slots of a model, or of a class without methods. None for any other class."""
    is_ours = str(kind.__module__).partition(".")[0] == "millpond"
    is_connection = hasattr(kind, "__exit__") or hasattr(kind, "__aexit__")
    if is_ours or is_connection or issubclass(kind, type | ModuleType | BaseException):
        return None
    members = [member for base in kind.__mro__[:-1] for member in vars(base).items()]
    has_methods = any(callable(it) and (name == "__call__" or name[:2] != "__") for name, it in members)
    if has_methods and not field_names(kind):
        return None
    slots = {name: it for name, it in members if type(it) is MemberDescriptorType}
    return {name: slot for name, slot in slots.items() if name[:2] != "__" or name == "__pydantic_extra__"}


def _fields_of(record: object, slots: dict[str, MemberDescriptorType]) -> dict[str, object]:
    """Return what a record holds. Reading its attributes as usual could query a database."""
    fields: dict[str, object] = {}
    with suppress(AttributeError):
        fields.update(object.__getattribute__(record, "__dict__"))
    for name, slot in slots.items():
        with suppress(AttributeError):  # it is not assigned yet
            fields[name] = slot.__get__(record)
    return fields


def start_marked(create_task: Callable[..., T], coroutine: Any, **options: Any) -> T:
    """Create a task for a coroutine of the body."""
    if not inspect.iscoroutine(coroutine):
        return create_task(coroutine, **options)
    # Only the nearest ancestors are kept, since each task may start its successor.
    token = _starts.set((*_starts.get()[-PARTS_MAX:], _Start(coroutine)))
    try:
        return create_task(coroutine, **options)
    finally:
        _starts.reset(token)


def marks_of(context: Context | None = None) -> tuple[int, ...]:
    """Return the marks of the task that has this context, or of the current one."""
    starts = _starts.get() if context is None else context.get(_starts, ())
    # A mark includes those before it, since a library may start equal tasks in every branch.
    return tuple(accumulate((start.mark for start in starts), lambda outer, own: (3 * outer + own) % MARKS))
