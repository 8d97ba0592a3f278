"""Stores the result of a step as JSON, and gives it back with its types.

The function's return annotation says the types. Where there is none, or it says `Any`, JSON alone would turn
a Decimal into a str and a tuple into a list. The value is then stored with a *shape*, which names the types
of the parts that differ from their JSON form.

To find the shape, the value is encoded and decoded again. Then what was *sent* is compared with what was
*read*, part by part. Restoring never imports a module, since the names of classes come from stored data.

`call` stores results, `results` restores them, and `errors` does both for the parts of an exception.
"""

from __future__ import annotations

import inspect
import math
import sys
import typing
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import lru_cache, partial
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import msgspec.inspect
from msgspec import Raw, Struct, json

from millpond._core.typed_json import Json, is_model, is_pydantic
from millpond._jobs.call import NULL, encode
from millpond.wire.errors import InvalidRecord

_FROM_JSON: Final[tuple[type, ...]] = (Decimal, UUID, datetime, date, time, timedelta, bytes, bytearray)
"""msgspec makes these types from their JSON form."""
_FROM_PLAIN: Final[tuple[type, ...]] = (tuple, set, frozenset, Counter, OrderedDict, Fraction, Path)
"""Calling these types makes them from their JSON form."""
_BY_NAME: Final = {kind.__name__: kind for kind in (str, int, float, *_FROM_JSON, *_FROM_PLAIN)}
"""The types that a shape names without a module."""
_SCALARS: Final = (str, int, float, bool, type(None))
_PUBLIC_MODULE: Final = "millpond.tasks"
_FORMER_MODULES: Final = ("millpond._core.tasks.", "millpond._core.durations")
"""Earlier releases have stored classes of `_PUBLIC_MODULE`, such as `JobInfo`, under these private names."""


class Shape(Struct, frozen=True, omit_defaults=True):
    """How a value differs from what its JSON is read as."""

    type: str = ""
    """The name of a type that this module knows, or `module:qualified name` of a class."""
    detail: str = ""
    """The time zone of a datetime, or the text of a float that is not finite."""
    each: Shape | None = None
    """The shape of all items of a list or a dict, if they have the same."""
    parts: dict[str, Shape] = {}
    """Otherwise the shapes of those parts that have one, by index, key or field."""
    keys: tuple[str, ...] = ()
    """The type of each key of a dict, or the one type of all."""
    ignores_annotation: bool = False
    """Whether the value did not fit its function's annotation."""
    lost: str = ""
    """Why the value is not stored, if it is not. `type` then names its class."""


class StoredValue(NamedTuple):
    """The JSON of a value, and that of its shape."""

    value: Raw
    shape: Raw = NULL


class Unstorable(Exception):
    """A value would not come back from JSON as it is."""


class ClassMissing(LookupError):
    """A stored value or exception has a class that this process has not imported."""


decode_shape: Final[Callable[[Raw], Shape | None]] = json.Decoder(Shape | None).decode


# --- annotations ----------------------------------------------------------------------------------------


@lru_cache(maxsize=1000)
def _cached(annotation: Any) -> Json[Any]:
    return Json(annotation)


def converter_of(annotation: Any) -> Json[Any]:
    """Return the converter for an annotation. Raises TypeError for one that JSON cannot follow."""
    try:
        hash(annotation)
    except TypeError:  # such an annotation cannot be cached
        return Json(annotation)
    return _cached(annotation)


def result_converter(function: Callable[..., Any]) -> Json[Any] | None:
    """Return the converter for a function's return annotation. None: there is none that JSON can follow."""
    try:
        annotation = _return_annotation(function)
        return None if annotation in (Any, object) else converter_of(annotation)
    except (TypeError, NameError):
        return None


def _return_annotation(function: Callable[..., Any]) -> Any:
    """Return the resolved return annotation of any callable, or `Any`. That of a class is the
    class itself.
    """
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return function
    plain = inspect.unwrap(function)
    if not inspect.isroutine(plain):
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


@lru_cache(maxsize=1000)
def _leaves_types_open(converter: Json[Any]) -> bool:
    """Whether an annotation has parts whose types it does not say, as `dict[str, Any]` has."""
    seen: set[int] = set()
    to_visit: list[object] = [msgspec.inspect.type_info(converter._annotation)]  # noqa: SLF001 - not for users
    while to_visit:
        part = to_visit.pop()
        if isinstance(part, msgspec.inspect.AnyType | msgspec.inspect.CustomType):
            return True
        if isinstance(part, tuple):
            to_visit += part
        elif isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field) and id(part) not in seen:
            seen.add(id(part))
            to_visit += msgspec.structs.astuple(part)
    return False


# --- classes --------------------------------------------------------------------------------------------


def name_of_class(kind: type) -> str:
    """Return the name under which `class_named` finds a class. A script's classes have the same name in the
    processes of a pool, and the SDK's own classes the same in each release.
    """
    module = "__main__" if kind.__module__ == "__mp_main__" else kind.__module__
    if getattr(sys.modules[_PUBLIC_MODULE], kind.__qualname__, None) is kind:
        module = _PUBLIC_MODULE
    return f"{module}:{kind.__qualname__}"


def class_named(name: str) -> type:
    """Find a class without importing anything, since the name comes from stored data. Raises ClassMissing."""
    module, _, path = name.partition(":")
    found: object = sys.modules.get(_PUBLIC_MODULE if module.startswith(_FORMER_MODULES) else module)
    for part in path.split("."):
        found = getattr(found, part, None)
    if not isinstance(found, type):
        raise ClassMissing(f"there is no class {module}.{path}; import its module at the top of the program")
    return found


def _is_described_by_class(kind: type) -> bool:
    """Whether msgspec or Pydantic can make an instance from its JSON."""
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_fields")
    is_attrs_class = hasattr(kind, "__attrs_attrs__")
    return is_model(kind) or is_named_tuple or issubclass(kind, Enum) or is_attrs_class


def _type_name(value: object) -> str:
    """Return the name of the type as which a value comes back, for its shape. Raises Unstorable."""
    kind = Path if isinstance(value, Path) else type(value)
    if _BY_NAME.get(kind.__name__) is kind:
        return kind.__name__
    if not _is_described_by_class(kind):
        for base in (tuple, set, frozenset):
            if issubclass(kind, base):
                return base.__name__
        raise Unstorable(f"{kind.__name__} has no JSON form")
    try:
        is_found = class_named(name_of_class(kind)) is kind
    except ClassMissing:
        is_found = False
    if not is_found:
        raise Unstorable(f"{kind.__name__} is not a class at the top of a module, and no annotation names it")
    return name_of_class(kind)


def _type_named(name: str) -> Any:
    """Return the type that `_type_name` has named. Raises ClassMissing and TypeError."""
    if name in _BY_NAME:
        return _BY_NAME[name]
    kind = class_named(name)
    if not _is_described_by_class(kind):
        raise TypeError(f"{name} has no JSON form")
    return kind


# --- storing --------------------------------------------------------------------------------------------


def _encode_other(value: object) -> object:
    if isinstance(value, PurePath | Fraction):
        return str(value)
    if is_pydantic(type(value)):
        return Raw(converter_of(type(value)).encode(value))
    raise TypeError(f"{type(value).__name__} has no JSON form")


_encode_any: Final = json.Encoder(enc_hook=_encode_other).encode


def stored_value(value: object, converter: Json[Any] | None = None) -> StoredValue:
    """Return the JSON and the shape of a value. `converter` is that of its annotation. A value that does not
    fit its annotation is stored as if it had none. Raises Unstorable.
    """
    if converter is None:
        return _stored_without_annotation(value, ignores_annotation=False)
    try:
        data = converter.encode(value)
        shape = _shape_of(value, converter.decode(data), is_open=_leaves_types_open(converter))
    except (InvalidRecord, Unstorable):
        return _stored_without_annotation(value, ignores_annotation=True)
    return StoredValue(Raw(data), Raw(encode(shape)))


def _stored_without_annotation(value: object, *, ignores_annotation: bool) -> StoredValue:
    try:
        data = _encode_any(value)
        shape = _shape_of(value, json.decode(data), is_open=True)
    except (TypeError, ValueError, ArithmeticError, RecursionError, InvalidRecord) as error:
        raise Unstorable(str(error)) from None
    if ignores_annotation:
        shape = msgspec.structs.replace(shape or Shape(), ignores_annotation=True)
    return StoredValue(Raw(data), Raw(encode(shape)))


def lost_value(value: object, reason: str) -> Shape:
    """Return the shape of a value that is not stored."""
    return Shape(name_of_class(type(value)), lost=reason)


def _shape_of(sent: Any, read: Any, *, is_open: bool) -> Shape | None:
    """Compare a value with what was read from its JSON, and return their difference, or None if there is
    none.

    `is_open`: a part may have been read without a type. Otherwise the annotation decides all types, and a
    part of another type comes back converted.
    """
    if type(sent) is type(read) and type(sent) in _SCALARS:
        return None
    is_nan_or_infinite = isinstance(sent, float) and not math.isfinite(sent)
    if is_open and is_nan_or_infinite and read is None:  # JSON has null for those
        return Shape("float", str(sent))

    name = ""
    if is_open and _has_lost_type(sent, read):
        name = _type_name(sent)
        if isinstance(sent, tuple | set | frozenset) and name in _BY_NAME:
            sent = list(sent)
        else:
            read = _converted(read, name)
    # JSON keeps a time's offset, but not the name of its zone.
    if isinstance(sent, datetime) and isinstance(sent.tzinfo, ZoneInfo) and isinstance(read, datetime):
        return Shape(name, sent.tzinfo.key or "")
    if is_open and isinstance(read, set | frozenset) and read != set(sent):
        raise Unstorable("the items of a set would change their types")

    shape = _shape_of_parts(sent, read, name, is_open=is_open)
    return None if shape == Shape() else shape


def _has_lost_type(sent: Any, read: Any) -> bool:
    """Whether a value was read as plain JSON, and its shape has to name its type. A subclass of a JSON type
    comes back as that JSON type, unless this module knows how to make it.
    """
    if type(sent) is type(read) or type(read) not in (*_SCALARS, list, dict):
        return False
    if type(sent) in _FROM_PLAIN or _is_described_by_class(type(sent)):
        return True
    return not isinstance(sent, (*_SCALARS, list, dict))


def _shape_of_parts(sent: Any, read: Any, name: str, *, is_open: bool) -> Shape:
    """Return the shape of a container or a model, from those of its parts. `name` is its `Shape.type`."""
    keys: tuple[str, ...] = ()
    read_parts = _parts_of(read)
    if isinstance(sent, Mapping) and isinstance(read, dict):
        if all(type(key) is str for key in sent):  # an annotation may have left some out
            sent_parts = dict(sent)
        elif len(sent) == len(read):  # JSON has changed the keys, so the items are paired by position
            sent_parts = dict(zip(read_parts, sent.values(), strict=True))
            keys = _types_of_keys(sent, read) if is_open else ()
        else:
            raise Unstorable("two keys of a dict have the same JSON form")
    else:
        sent_parts = _parts_of(sent)

    shapes = {
        label: _shape_of(sent_parts[label], part, is_open=is_open)
        for label, part in read_parts.items()
        if label in sent_parts
    }
    first = next(iter(shapes.values()), None)
    is_uniform = len(shapes) == len(read_parts) > 1 and all(shape == first for shape in shapes.values())
    if is_uniform:
        return Shape(name, each=first, keys=keys)
    parts = {label: shape for label, shape in shapes.items() if shape is not None}
    return Shape(name, parts=parts, keys=keys)


def _types_of_keys(sent: Mapping[Any, Any], read: dict[Any, Any]) -> tuple[str, ...]:
    """Return the `Shape.keys` of a dict whose keys are not all strings."""
    if not all(type(key) is str for key in read):  # the annotation says their type
        return ()
    names = tuple(map(_type_name, sent))
    return names[:1] if len(set(names)) == 1 else names


def _parts_of(value: Any) -> dict[str, Any]:
    """Return the items or the fields of a value, each by its *label*: its key, index or name, as a text."""
    if isinstance(value, dict):
        return {key if type(key) is str else repr(key): part for key, part in value.items()}
    if isinstance(value, list | tuple):
        return {str(index): part for index, part in enumerate(value)}
    if is_pydantic(type(value)) and hasattr(value, "model_fields_set"):
        return dict(vars(value))
    fields = getattr(value, "__dataclass_fields__", None) or getattr(value, "__struct_fields__", None)
    names = fields or [field.name for field in getattr(value, "__attrs_attrs__", ())]
    return {name: getattr(value, name) for name in names if hasattr(value, name)}


# --- restoring ------------------------------------------------------------------------------------------


def restored_value(value: Raw, shape: Shape | None, converter: Json[Any] | None = None) -> Any:
    """Return a stored value. Raises ClassMissing, and whatever the validators of its models raise."""
    ignores_annotation = shape is not None and shape.ignores_annotation
    if converter is None or ignores_annotation:
        return _restored(json.decode(value), shape)
    return _restored(converter.decode(bytes(value)), shape)


def _converted(read: Any, name: str) -> Any:
    """Convert what was read from JSON to the type with this name."""
    kind = _type_named(name)
    if kind in _FROM_PLAIN:
        return kind(read)
    return converter_of(kind).decode(_encode_any(read))


def _restored(read: Any, shape: Shape | None) -> Any:
    """Give what was read from JSON the types that its shape names."""
    if shape is None:
        return read
    if shape.type == "float":
        return float(shape.detail)
    if shape.type in ("tuple", "set", "frozenset"):  # a set can only take its items once they are hashable
        return _converted(_with_restored_parts(list(read), shape), shape.type)
    if shape.type:
        read = _converted(read, shape.type)
    if shape.detail and isinstance(read, datetime):
        return read.astimezone(ZoneInfo(shape.detail))
    return _with_restored_parts(read, shape)


def _with_restored_parts(read: Any, shape: Shape) -> Any:
    has_parts_to_restore = shape.each is not None or shape.parts or shape.keys
    if not has_parts_to_restore:
        return read
    parts = {
        label: _restored(part, shape.each or shape.parts.get(label))
        for label, part in _parts_of(read).items()
    }
    if isinstance(read, dict):
        return type(read)(dict(zip(_restored_keys(read, shape), parts.values(), strict=True)))
    if isinstance(read, list | tuple):
        make = getattr(read, "_make", type(read))  # a named tuple has `_make`
        return make(parts.values())
    for name, part in parts.items():  # the instance is new, so it may be changed even if it is frozen
        if isinstance(read, Struct):
            msgspec.structs.force_setattr(read, name, part)
        else:
            object.__setattr__(read, name, part)
    return read


def _restored_keys(read: dict[Any, Any], shape: Shape) -> list[Any]:
    if not shape.keys:
        return list(read)
    names = shape.keys * len(read) if len(shape.keys) == 1 else shape.keys
    return [_restored_key(key, name) for key, name in zip(read, names, strict=True)]


def _restored_key(key: Any, name: str) -> Any:
    kind = _type_named(name)
    if kind in _FROM_PLAIN:
        return kind(key)
    # A key's JSON form differs from that of a value, so it is decoded as the key of a dict.
    (restored,) = converter_of(dict[kind, None]).decode(_encode_any({key: None}))  # type: ignore[valid-type] # made at run time
    return restored
