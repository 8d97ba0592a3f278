"""Finds the converter for an annotation."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Iterable, Mapping
from fractions import Fraction
from functools import lru_cache, partial
from pathlib import PurePath
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, get_args, get_origin
from weakref import WeakKeyDictionary

import msgspec
import msgspec.inspect

from millpond._serde.fields import fields_of, has_fields, hints_of
from millpond._serde.models import bare_type, union_members
from millpond._serde.strings import is_string_like
from millpond._serde.typed_json import Json, TaskJson
from millpond.wire.time_subclasses import plain_time

OPEN: Final = (msgspec.inspect.AnyType, msgspec.inspect.CustomType)
"""The parts of an annotation that may leave types open, as in `dict[str, Any]` or in a Pydantic model."""
BEYOND_EQUALITY: Final = (msgspec.inspect.CustomType, msgspec.inspect.DateTimeType)
"""The parts of an annotation whose equal values may differ: in the fields that are set, or in their zones."""
_result_converters: Final = WeakKeyDictionary[Callable[..., Any], Json[Any]]()
"""Resolving an annotation that is a string would otherwise be a large part of each step's cost."""


@lru_cache(maxsize=1000)
def _cached(annotation: Any) -> Json[Any]:
    return TaskJson(annotation)


def converter_of(annotation: Any) -> Json[Any]:
    """Return the converter for an annotation. Raises TypeError for one that JSON cannot follow."""
    try:
        hash(annotation)
    except TypeError:  # such an annotation cannot be cached
        return TaskJson(annotation)
    return _cached(annotation)


def converter_for(value: object) -> Json[Any]:
    """Return the converter for a value that has no annotation. Raises TypeError."""
    if type(value) in (tuple, set, frozenset, float) or isinstance(value, dict | PurePath | Fraction):
        return converter_of(Any)
    return converter_of(str if is_string_like(value) else type(plain_time(value)))


def result_converter(function: Callable[..., Any]) -> Json[Any] | None:
    """Return the converter for a function's return annotation. None: there is none that JSON can follow."""
    plain = function.__func__ if type(function) is MethodType else function
    is_function = type(plain) is FunctionType
    if is_function and (converter := _result_converters.get(plain)):
        return converter
    try:
        annotation = _return_annotation(function)
        converter = None if annotation in (Any, object) else converter_of(annotation)
    except (TypeError, NameError):
        return None
    if is_function and converter:
        _result_converters[plain] = converter
    return converter


def _return_annotation(function: Callable[..., Any]) -> Any:
    """Return the resolved return annotation of any callable, or `Any`. That of a class is the
    class itself.
    """
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return function
    plain = inspect.unwrap(function) if hasattr(function, "__wrapped__") else function
    if type(plain) is not FunctionType and not inspect.isroutine(plain):
        plain = type(plain).__call__
    returned = _annotations_of(plain).get("return", Any)
    if isinstance(returned, type) or returned is Any:
        return returned
    # Resolve only this annotation, since those of the parameters may be defined only for type checkers.
    holder = SimpleNamespace(__annotations__={"return": returned})
    hint = typing.get_type_hints(holder, getattr(plain, "__globals__", {}), include_extras=True)["return"]
    return None if hint in (typing.NoReturn, typing.Never) else hint


def _annotations_of(function: Callable[..., Any]) -> Mapping[str, Any]:
    if sys.version_info >= (3, 14):  # reading the attribute would evaluate those of the parameters too
        import annotationlib  # noqa: PLC0415 - it is new in that version

        return annotationlib.get_annotations(function, format=annotationlib.Format.FORWARDREF)
    return getattr(function, "__annotations__", None) or {}


def needs_pydantic(converter: Json[Any]) -> bool:
    """Whether msgspec cannot follow the converter's annotation."""
    return converter._needs_pydantic  # noqa: SLF001 - not for users


def annotation_of(converter: Json[Any]) -> Any:
    return converter._annotation  # noqa: SLF001 - not for users


def is_plain_json(converter: Json[Any]) -> bool:
    """Whether an annotation has only dicts, lists, strings and `Any`, and so converts nothing."""
    return converter._contents.is_plain_json  # noqa: SLF001 - not for users


def choices_of(hint: Any) -> list[Any]:
    """Return the types that an annotation allows. One that says nothing certain allows `Any`."""
    hint = bare_type(hint)
    if getattr(get_origin(hint), "_name", "") in ("Required", "NotRequired", "ReadOnly"):
        return choices_of(get_args(hint)[0])
    if members := union_members(hint):
        return [choice for member in members for choice in choices_of(member)]
    is_open = hint is object or isinstance(hint, typing.TypeVar | typing.ForwardRef | str)
    return [Any if is_open else hint]


def choices_of_part(choices: Iterable[Any], holder: object, label: str) -> list[Any]:
    """Return the types that are allowed for a part of `holder`, given those that are allowed for `holder`."""
    kind: type = type(holder)
    if has_fields(kind):
        field = fields_of(kind).get(label)
        return choices_of(Any if field is None else field.annotation)
    if hasattr(kind, "_fields"):
        return choices_of(hints_of(kind).get(kind._fields[int(label)], Any))
    return [
        choice for each in choices for hint in _item_hints(each, holder, label) for choice in choices_of(hint)
    ]


def _item_hints(container: Any, holder: object, label: str) -> tuple[Any, ...]:
    """Return the annotation of an item, or none if `holder` is not such a container."""
    origin, args = get_origin(container) or container, get_args(container)
    if origin is Any:
        return (Any,)
    is_container = (
        isinstance(origin, type) and issubclass(origin, Iterable) and not issubclass(origin, str | bytes)
    )
    if not is_container or has_fields(origin) or issubclass(origin, Mapping) != isinstance(holder, dict):
        return ()
    if hasattr(origin, "__total__"):  # a TypedDict
        hints = hints_of(origin) or dict.fromkeys(origin.__annotations__, Any)
        return (hints[label],) if label in hints else ()
    if origin is tuple and args and args[-1] is not ...:
        return args[int(label) : int(label) + 1]
    return (args[1:] if isinstance(holder, dict) else args[:1]) or (Any,)


def older_value(converter: Json[Any], data: bytes) -> Any:
    """Return a value that was stored before its class gained a field that needs Pydantic, or else None."""
    value, is_certain = converter._read_older(data)  # noqa: SLF001 - not for users
    return value if is_certain else None


def converter_of_member(converter: Json[Any], class_name: str) -> Json[Any]:
    """Narrow a union of models to the member with the name that a shape gives, if it has one."""
    return converter._member(class_name.rpartition(":")[2].rpartition(".")[2]) or converter  # noqa: SLF001 - not for users


@lru_cache(maxsize=1000)
def has_part(converter: Json[Any], kinds: tuple[type, ...]) -> bool:
    """Whether an annotation has a part of one of these kinds of `msgspec.inspect`."""
    if needs_pydantic(converter):  # its parts cannot be seen
        return True
    seen: set[int] = set()
    try:
        to_visit: list[object] = [msgspec.inspect.type_info(annotation_of(converter))]
    except (TypeError, NameError):  # a Pydantic dataclass with a field that msgspec does not support
        return True
    while to_visit:
        part = to_visit.pop()
        if isinstance(part, kinds):
            return True
        if isinstance(part, tuple):
            to_visit += part
        elif isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field) and id(part) not in seen:
            seen.add(id(part))
            to_visit += msgspec.structs.astuple(part)
    return False
