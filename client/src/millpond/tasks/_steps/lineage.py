"""Tells the asyncio tasks of a body apart, in a way that holds in every pass (rule J11).

A task's *mark* is a checksum of its coroutine function, and of the data that it was started with. The order
in which tasks start or run does not matter. A call is stored with the marks of its task and of that task's
ancestors.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from contextvars import Context, ContextVar
from functools import cached_property
from itertools import accumulate, islice
from typing import Any, Final, TypeVar

import mmh3

from millpond.tasks._steps.contents import ATOMS, attributes_of, form_of

T = TypeVar("T")

PARTS_MAX: Final = 16
"""How many parts of each container or model count. All branches may get the same large one."""
DEPTH_MAX: Final = 2
MARKS: Final = 1 << 48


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
        if issubclass(type(value), ATOMS):
            data.append(value)
        elif depth and (form := form_of(type(value))) in ("sequence", "dict", "model", "record"):
            parts = value if form in ("sequence", "dict") else attributes_of(value)
            data += _data_in(parts.values() if isinstance(parts, dict) else parts, depth - 1)
    return data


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
