"""Finds the arguments that a step's function has changed. A later pass does not run the function, so its body
would miss the change.

Before the function runs, a snapshot notes which parts each container, model and object has. It copies and
encodes nothing, and calls no `__eq__` of the program.

It covers `self` and what a lambda or a function within the body captures, and the outer parts first. It
misses changes within the objects of libraries, and beyond the first items of a long container. Of a Django
model it covers only the primary key, since a replay reads the other fields from the database.

Private fields and global objects may change: a replay does not reset them, so they are caches or connections.
So may a copy to which the body has no reference.
"""

from __future__ import annotations

import inspect
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any, Final

from millpond.tasks._values.classes import field_names

PARTS_MAX: Final = 1000
"""The most parts that a snapshot notes. Outer parts come first, and one container gets at most half of what
is left. Of a container that has more, the length still counts.
"""

LIBRARIES: Final = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
"""The directories of the standard library and of installed packages."""

_SCALARS: Final = frozenset((str, int, float, bool, bytes, type(None)))
_NOT_LOADED: Final = object()
"""Stands for a field that an ORM has not loaded. Loading it, or letting it expire, is no change."""
_ONE_HOLDER: Final = 2
"""What `sys.getrefcount` returns for an item of only one container."""
_SELF: Final = -1
"""Stands for `self` among the positions of arguments."""


def _public_fields(kind: type) -> Collection[str]:
    if hasattr(kind, "refresh_from_db") and (key := getattr(getattr(kind, "_meta", None), "pk", None)):
        return [key.attname]
    return () if issubclass(kind, type) else [name for name in field_names(kind) if not name.startswith("_")]


_fields_of: Final[Callable[[type], Collection[str]]] = lru_cache(maxsize=1000)(_public_fields)


def _is_of_program(kind: type) -> bool:
    """Whether the program defines a class that is neither an ORM's nor an exception."""
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or LIBRARIES[0]
    bases = {base.__module__.partition(".")[0] for base in kind.__mro__}
    is_plain = bases.isdisjoint(("millpond", "sqlalchemy")) and not issubclass(kind, type | BaseException)
    return is_plain and not (file.startswith(LIBRARIES) or hasattr(kind, "__mapper__"))


_is_own_class: Final[Callable[[type], bool]] = lru_cache(maxsize=1000)(_is_of_program)


def copies_among(args: tuple[object, ...], kwargs: dict[str, object]) -> list[int | str]:
    """Return the positions and names of the arguments to which only these two containers refer."""
    positions: list[int | str] = [at for at in range(len(args)) if sys.getrefcount(args[at]) == _ONE_HOLDER]
    return positions + [name for name in kwargs if sys.getrefcount(kwargs[name]) == _ONE_HOLDER]


class Snapshot:
    """The arguments of a call, before it runs."""

    def __init__(self, call: partial[Any], copies: Collection[int | str], body: Any) -> None:
        """`body` is the task's function."""
        self._body = body
        self._function = call.func
        self._containers: list[tuple[int | str, object, int, list[object]]] = []
        """Each with the position or name of its argument, its length, and its first parts."""
        self.arguments: dict[int | str, object] = dict(enumerate(call.args))
        self.arguments.update(call.keywords.items())
        if type(call.func) is not FunctionType:  # which has no parts
            self.arguments[_SELF] = getattr(call.func, "__self__", call.func)
        elif call.func.__name__ == "<lambda>" or _is_within(call.func, body):
            self.arguments.update(_captured_by(call.func).items())
        to_visit = deque((name, value, name in copies) for name, value in self.arguments.items())
        seen: set[int] = set()
        parts_left = PARTS_MAX
        while to_visit:
            argument, value, is_copy = to_visit.popleft()
            if type(value) in _SCALARS or id(value) in seen:
                continue
            seen.add(id(value))
            length, parts = _contents(value, parts_left // 2)
            parts_left -= len(parts)
            if not is_copy:
                self._containers.append((argument, value, length, parts))
            to_visit += [  # `parts` is a second holder
                (argument, parts[at], False)
                if not is_copy or sys.getrefcount(parts[at]) > _ONE_HOLDER + 1
                else (argument, parts[at], True)
                for at in range(len(parts))
                if type(parts[at]) not in _SCALARS
            ]

    def change(self) -> str | None:
        """Describe a change since the snapshot, if there is one."""
        for argument, value, length, parts in self._containers:
            length_now, parts_now = _contents(value, len(parts))
            if length_now == length and all(map(_is_same, parts, parts_now)):
                continue
            root = self.arguments[argument]
            if not any(each is value or each is root for each in _outliving_pass(self._body, self._function)):
                function = getattr(self._function, "__qualname__", type(self._function).__qualname__)
                return f"{function} has changed its argument {_name_of(argument, self._function)!r}"
        return None


def _is_within(function: FunctionType, body: object) -> bool:
    return bool(function.__closure__) and function.__qualname__.startswith(
        f"{getattr(body, '__qualname__', '')}."
    )


def _captured_by(function: Any) -> dict[str, object]:
    captured = {}
    for at, cell in enumerate(getattr(function, "__closure__", None) or ()):
        with suppress(ValueError):  # the variable is not assigned yet
            captured[function.__code__.co_freevars[at]] = cell.cell_contents
    return captured


def _outliving_pass(body: Any, function: object) -> Iterator[object]:
    """Yield what the body captures, the global objects of both functions, the same for the functions among
    those, and then the parts of all of them.
    """
    values: list[Any] = [inspect.unwrap(body), *getattr(function, "__globals__", {}).values()]
    seen: set[int] = set()
    for value in values:  # which grows
        yield value
        if type(value) is FunctionType and id(value) not in seen:
            values += _captured_by(value).values()
            values += [] if id(value.__globals__) in seen else list(value.__globals__.values())
            seen |= {id(value), id(value.__globals__)}
    for value in values:
        if type(value) in (BuiltinMethodType, MethodType):
            yield value.__self__
        with suppress(AttributeError):  # `vars` would load a lazy proxy
            yield from list(object.__getattribute__(value, "__dict__").values())
        yield from _contents(value, PARTS_MAX)[1]


def _contents(value: Any, count: int) -> tuple[int, list[object]]:
    """Return the length of a container or a model, and up to `count` of its parts. Others have none."""
    if issubclass(type(value), dict):  # another thread may change it, so each half is read in one call
        keys = list(islice(dict.keys(value), count // 2))
        return dict.__len__(value), keys + list(islice(dict.values(value), count // 2))
    for kind in (list, tuple, set, deque):
        if issubclass(type(value), kind):  # a subclass may compute its items
            return kind.__len__(value), list(islice(kind.__iter__(value), count))
    names = list(islice(_fields_of(type(value)), count))
    if not names and _is_own_class(type(value)):
        names = [name for name in islice(getattr(value, "__dict__", ()), count) if not name.startswith("_")]
    if names and (state := getattr(value, "__dict__", None)):  # reading an attribute may query a database
        return 0, [state.get(name, _NOT_LOADED) for name in names]
    return 0, [getattr(value, name, None) for name in names]


def _is_same(before: object, after: object) -> bool:
    if before is _NOT_LOADED or after is _NOT_LOADED:
        return True
    return before is after or (type(before) in _SCALARS and type(after) is type(before) and before == after)


def _name_of(argument: int | str, function: Callable[..., Any]) -> str:
    if isinstance(argument, str):
        return argument
    if argument == _SELF:
        return "self"
    with suppress(TypeError, ValueError):  # a function may have no signature
        return list(inspect.signature(function).bind_partial(*range(argument + 1)).arguments)[-1]
    return f"number {argument + 1}"
