"""Converts the results and the exceptions of steps to JSON and back."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, Final

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._core.tasks.call import encode
from millpond._core.tasks.journal import Raised
from millpond._core.typed_json import Json
from millpond.tasks._raised import described, leaves_of
from millpond.tasks.signature import check_plain

DETAILS_BYTES_MAX: Final = 10_000
"""The most JSON of an exception's arguments, and of its attributes."""
MEMBERS_MAX: Final = 20
"""The most stored exceptions of a group. One of each class comes first."""


@lru_cache(maxsize=1000)
def _cached(annotation: Any) -> Json[Any]:
    return Json(annotation)


def converter_of(annotation: Any) -> Json[Any]:
    """Raises TypeError for an annotation that JSON cannot follow."""
    try:
        hash(annotation)
    except TypeError:
        return Json(annotation)
    return _cached(annotation)


def result_converter(function: Callable[..., Any]) -> Json[Any]:
    """Return the converter for what a function is annotated to return. Raises TypeError and NameError."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return converter_of(function)
    plain = inspect.unwrap(function)
    if not inspect.isroutine(plain):
        plain = type(plain).__call__
    returned = (getattr(plain, "__annotations__", None) or {}).get("return", Any)
    holder = SimpleNamespace(__annotations__={"return": returned})  # parameters may be for type checkers
    hint = typing.get_type_hints(holder, getattr(plain, "__globals__", {}), include_extras=True)["return"]
    return converter_of(None if hint in (typing.NoReturn, typing.Never) else hint)


def _plain_json(value: object) -> bytes | None:
    with suppress(TypeError, ValueError, OverflowError, RecursionError):
        check_plain(value)
        if len(data := encode(value)) <= DETAILS_BYTES_MAX:
            return data
    return None


def stored_error(error: BaseException) -> Raised:
    """Keep an exception's class, and those of its arguments and attributes that are plain JSON."""
    attributes = {name: it for name, it in vars(error).items() if _plain_json(it) is not None}
    members = leaves_of(error) if isinstance(error, ExceptionGroup) else []
    firsts = {type(it): it for it in reversed(members)}
    if len(members) > MEMBERS_MAX:
        members = sorted(members, key=lambda it: firsts[type(it)] is not it)[:MEMBERS_MAX]
    name, message, trace = described(error)
    return Raised(
        name,
        message,
        trace,
        tuple((kind.__module__, kind.__qualname__) for kind in type(error).__mro__),
        Raw(_plain_json(error.args) or encode([message])),
        Raw(_plain_json(attributes) or b"{}"),
        tuple(replace(stored_error(it), traceback="") for it in members),
    )


def _classes(base: type[Exception] = Exception) -> Iterator[type[Exception]]:
    yield base
    for each in reversed(type.__subclasses__(base)):  # of two with one name, the one that was defined last
        yield from _classes(each)


def revived(raised: Raised) -> Exception:
    """Make an exception like a stored one, without importing anything. Raises LookupError and TypeError.

    The body cannot name a class whose module is not imported, so the nearest base stands for that.
    """
    module, name = next(each for each in raised.classes if each[0] in sys.modules)
    kind = next((it for it in _classes() if (it.__module__, it.__qualname__) == (module, name)), None)
    if kind is None:
        raise LookupError(f"there is no class {module}.{name}")
    args = tuple(json.decode(raised.args))
    if raised.members:
        args = args[0], [revived(it) for it in raised.members]
    error = kind.__new__(kind, *args)
    error.args = args
    vars(error).update(json.decode(raised.attributes))
    error.__notes__ = [f"An earlier pass has stored this failure:\n{raised.traceback}"]
    return error
