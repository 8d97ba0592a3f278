"""Stores a value as JSON, with a *shape* beside it that says what the JSON does not.

To find the shape, the value is encoded and decoded again. Then what was *sent* is compared with what was
*read*, part by part. A reader decodes the JSON as its annotation says, and then applies the shape.

The result of a step gets its types back, also where the annotation is missing or says `Any`. Arguments, the
results of tasks, signals and messages keep their JSON form there, and the program is told of that.

Restoring never imports a module, since the names of classes come from stored data.
"""

from __future__ import annotations

import inspect
import math
import sys
import typing
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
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
from msgspec.structs import replace

from millpond._core.typed_json import Json, is_model, is_pydantic
from millpond._jobs.call import NULL, VALUE_BYTES_MAX, encode
from millpond.wire.errors import InvalidRecord

_FROM_JSON: Final[tuple[type, ...]] = (Decimal, UUID, datetime, date, time, timedelta, bytes, bytearray)
"""msgspec makes these types from their JSON form."""
_FROM_PLAIN: Final[tuple[type, ...]] = (tuple, set, frozenset, Counter, OrderedDict, Fraction, Path)
"""Calling these types makes them from their JSON form."""
_BY_NAME: Final = {kind.__name__: kind for kind in (str, int, float, *_FROM_JSON, *_FROM_PLAIN)}
"""The types that a shape names without a module."""
_SCALARS: Final = (str, int, float, bool, type(None))
_PLAIN: Final = (*_SCALARS, list, dict)
_OPEN: Final = (msgspec.inspect.AnyType, msgspec.inspect.CustomType)
"""The parts of an annotation that may leave types open, as in `dict[str, Any]` or in a Pydantic model."""
_BEYOND_EQUALITY: Final = (msgspec.inspect.CustomType, msgspec.inspect.DateTimeType)
"""The parts of an annotation whose equal values may differ: in the fields that are set, or in their zones."""
_HOOKS: Final = ("__pydantic_validator__", "__post_init__", "__attrs_attrs__")
"""A class with one of these attributes may change its fields when it is read."""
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
    unset: tuple[str, ...] = ()
    """The fields of a Pydantic model that were not set, although the JSON has them."""
    copy: tuple[Raw, Shape | None] | None = None
    """The JSON and the shape of a part that replaces what was read, as after a validator has changed it."""
    differs: str = ""
    """How a part differs from what was sent, if no reader can mend that."""


class StoredValue(NamedTuple):
    """The JSON of a value, and that of its shape."""

    value: Raw
    shape: Raw = NULL


class Unstorable(Exception):
    """A value would not come back from JSON as it is."""


class ClassMissing(LookupError):
    """A stored value or exception has a class that this process has not imported."""


_SAME: Final = Shape()
_TOO_LARGE: Final = Shape(differs="it is too large to arrive with more than its JSON says; send less")
_ERRORS: Final = (TypeError, ValueError, ArithmeticError, RecursionError, InvalidRecord)
"""What encoding and decoding raise."""

Tell = Callable[[str], None]
"""Takes a text that says how a value has not arrived as it was sent."""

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
def _has_part(converter: Json[Any], kinds: tuple[type, ...]) -> bool:
    """Whether an annotation has a part of one of these kinds of `msgspec.inspect`."""
    seen: set[int] = set()
    to_visit: list[object] = [msgspec.inspect.type_info(converter._annotation)]  # noqa: SLF001 - not for users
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


def _kind_of(value: object) -> type:
    """Return the type as which a value comes back. Raises Unstorable."""
    kind = Path if isinstance(value, Path) else type(value)
    if _BY_NAME.get(kind.__name__) is kind or _is_described_by_class(kind):
        return kind
    for base in (tuple, set, frozenset):
        if issubclass(kind, base):
            return base
    raise Unstorable(f"{kind.__name__} has no JSON form")


def _type_name(kind: type, *, must_be_found: bool) -> str:
    """Return the name of a type, for a shape. Raises Unstorable."""
    if _BY_NAME.get(kind.__name__) is kind:
        return kind.__name__
    with suppress(ClassMissing):
        if not must_be_found or class_named(name_of_class(kind)) is kind:
            return name_of_class(kind)
    raise Unstorable(f"{kind.__name__} is not a class at the top of a module, and no annotation names it")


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
    """Return the JSON and the shape of a value that keeps its types. `converter` is that of its annotation. A
    value that does not fit its annotation is stored as if it had none. Raises Unstorable.
    """
    if converter is not None:
        with suppress(InvalidRecord, Unstorable):
            data, read, _ = converter._round_trip(value)  # noqa: SLF001 - not for users
            comparison = _Comparison(is_open=_has_part(converter, _OPEN), keeps_types=True)
            encoded = encode(comparison.shape_of(value, read))
            if len(data) + len(encoded) <= VALUE_BYTES_MAX:
                return StoredValue(Raw(data), Raw(encoded))
    plain, shape = _copy_of(value)
    if converter is not None:
        shape = replace(shape or Shape(), ignores_annotation=True)
    return StoredValue(plain, Raw(encode(shape)))


def _copy_of(value: object) -> tuple[Raw, Shape | None]:
    """Return the JSON and the shape from which a value is made without an annotation. Raises Unstorable."""
    try:
        data = _encode_any(value)
        return Raw(data), _Comparison(is_open=True, keeps_types=True).shape_of(value, json.decode(data))
    except _ERRORS as error:
        raise Unstorable(str(error)) from None


def lost_value(value: object, reason: str) -> Shape:
    """Return the shape of a value that is not stored."""
    return Shape(name_of_class(type(value)), lost=reason)


def sent_value(value: object, converter: Json[Any], tell: Tell) -> tuple[bytes, Shape | None]:
    """Return the JSON and the shape of an argument or of a task's result, and tell what its reader will miss.
    Raises InvalidRecord.
    """
    data, read, is_equal = converter._round_trip(value)  # noqa: SLF001 - not for users
    if is_equal and (type(read) in _SCALARS or not _has_part(converter, _BEYOND_EQUALITY)):
        return data, None
    shape = _shape_of_sent(value, read, is_open=_has_part(converter, _OPEN))
    if shape is not None:
        _Reader(tell, keeps_types=False).restored(read, shape)
    return data, shape


def sent_to_job(value: object) -> tuple[bytes, Raw]:
    """Return the JSON and the shape of a signal or a message. Only its reader knows the annotation, and so
    whether a part is lost. Raises InvalidRecord and TypeError.
    """
    data = converter_of(type(value)).encode(value)
    return data, shape_beside(data, _shape_of_sent(value, json.decode(data), is_open=True))


def shape_beside(data: bytes, shape: Shape | None, tell: Tell | None = None) -> Raw:
    """Encode the shape of a value that is sent as `data`. The two share the bound of a value's size."""
    if shape is None:
        return NULL
    encoded = encode(shape)
    if len(data) + len(encoded) <= VALUE_BYTES_MAX:
        return Raw(encoded)
    if tell is not None and len(data) <= VALUE_BYTES_MAX:
        tell(_TOO_LARGE.differs)
    return Raw(encode(_TOO_LARGE))


def _shape_of_sent(sent: object, read: object, *, is_open: bool) -> Shape | None:
    """Return the shape of a value that is sent, whether or not it can arrive as it is."""
    try:
        return _Comparison(is_open=is_open, keeps_types=False).shape_of(sent, read)
    except Exception as error:  # the validators of the program's models may raise anything
        return Shape(differs=f"{error!s:.200}")


class _Comparison:
    """Compares a value with what was read from its JSON."""

    def __init__(self, *, is_open: bool, keeps_types: bool) -> None:
        self._is_open = is_open
        """Whether a part may have been read without a type. Otherwise the annotation converts all parts."""
        self._keeps_types = keeps_types
        """Whether the reader makes the types that the shape names."""
        self._converted_models = 0
        """How many parts the annotation has turned into a model of another class."""

    def shape_of(self, sent: Any, read: Any) -> Shape | None:
        """Return the difference of the two, or None if there is none. It changes `read`."""
        if type(sent) is type(read) and type(sent) in _SCALARS:
            return None
        is_nan_or_infinite = isinstance(sent, float) and not math.isfinite(sent)
        if self._is_open and is_nan_or_infinite and read is None:  # JSON has null for those
            return Shape("float", str(sent))

        name = differs = ""
        if self._is_open and _has_lost_type(sent, read):
            kind = _kind_of(sent)
            name = _type_name(kind, must_be_found=self._keeps_types)
            if kind in (tuple, set, frozenset):
                sent = list(sent)
            else:
                read = _converted(read, kind)
        elif type(sent) is not type(read) and _is_described_by_class(type(read)):
            self._converted_models += 1
            if isinstance(sent, type(read)):
                with suppress(Unstorable):
                    if self._keeps_types:
                        return Shape(copy=_copy_of(sent))
                differs = _arrives_as(type(sent).__name__, read)
        # JSON keeps a time's offset, but not the name of its zone.
        if isinstance(sent, datetime) and isinstance(sent.tzinfo, ZoneInfo) and isinstance(read, datetime):
            return Shape(name, sent.tzinfo.key or "")
        if self._is_open and isinstance(read, set | frozenset) and read != set(sent):
            raise Unstorable("the items of a set would change their types")

        if isinstance(read, dict | list | tuple):
            shape = self._of_items(sent, read, name)
        else:
            shape = self._of_fields(sent, read, name)
        if differs:
            return replace(shape, differs=differs)
        return None if shape == _SAME else shape

    def _of_items(self, sent: Any, read: Any, name: str) -> Shape:
        """Return the shape of a container. `name` is its `Shape.type`."""
        keys: tuple[str, ...] = ()
        read_parts = _parts_of(read)
        if not (isinstance(sent, Mapping) and isinstance(read, dict)):
            sent_parts = _parts_of(sent)
        elif all(type(key) is str for key in sent):  # an annotation may have left some out
            sent_parts = dict(sent)
        elif len(sent) == len(read):  # JSON has changed the keys, so the items are paired by position
            sent_parts = dict(zip(read_parts, sent.values(), strict=True))
            if self._is_open and all(type(key) is str for key in read):
                keys = tuple(_type_name(_kind_of(key), must_be_found=self._keeps_types) for key in sent)
                keys = keys[:1] if len(set(keys)) == 1 else keys
        else:
            raise Unstorable("two keys of a dict have the same JSON form")

        shapes = {
            label: self.shape_of(sent_parts[label], part)
            for label, part in read_parts.items()
            if label in sent_parts
        }
        first = next(iter(shapes.values()), None)
        is_uniform = len(shapes) == len(read_parts) > 1 and all(shape == first for shape in shapes.values())
        if is_uniform:
            return Shape(name, each=first, keys=keys)
        return Shape(name, parts={label: shape for label, shape in shapes.items() if shape}, keys=keys)

    def _of_fields(self, sent: Any, read: Any, name: str) -> Shape:
        """Return the shape of a model, or of a value without parts. `name` is its `Shape.type`."""
        sent_parts = _parts_of(sent)
        has_hook = isinstance(sent, type(read)) and any(hasattr(read, hook) for hook in _HOOKS)
        parts: dict[str, Shape] = {}
        for field, part in _parts_of(read).items():
            if field not in sent_parts:
                continue
            if not self._keeps_types and isinstance(sent_parts[field], Enum) and _uses_enum_values(read):
                continue
            converted_before = self._converted_models
            may_be_changed = has_hook and _differ(sent_parts[field], part)
            shape = self.shape_of(sent_parts[field], part)
            if may_be_changed and converted_before == self._converted_models:
                _set_field(read, field, _Reader(keeps_types=False).restored(part, shape))
                shape = _undoing_of_change(sent, read, field) or shape
            if shape is not None:
                parts[field] = shape
        if _is_base_model(sent) and _is_base_model(read):
            return Shape(
                name, parts=parts, unset=tuple(sorted(read.model_fields_set - sent.model_fields_set))
            )
        return Shape(name, parts=parts)


def _differ(sent: object, read: object) -> bool:
    try:
        return bool(sent != read)
    except _ERRORS:  # the two cannot be compared, as arrays
        return True


def _undoing_of_change(sent: Any, read: Any, field: str) -> Shape | None:
    """Return the shape of a field that its class has changed when it was read, or None if it has not."""
    part = getattr(sent, field)
    if not _is_base_model(sent) and type(part) is not type(getattr(read, field)):
        return None  # the annotation has converted it
    written = _json_of_field(sent, field)
    if written == _json_of_field(read, field):
        return None
    with suppress(Unstorable):
        copy = _copy_of(part)
        if bytes(copy[0]) in written:  # what a serializer hides must not travel in the shape
            return Shape(copy=copy)
    return Shape(differs="its class converts it again; make the validator keep a value that it has converted")


def _json_of_field(model: Any, field: str) -> bytes:
    if not _is_base_model(model):
        with suppress(*_ERRORS):
            return _encode_any(getattr(model, field))
        return b""
    only = None if model.__pydantic_root_model__ else {field}
    text: str = model.model_dump_json(include=only, by_alias=True, round_trip=True, warnings=False)
    return text.encode()


def _has_lost_type(sent: Any, read: Any) -> bool:
    """Whether a value was read as plain JSON, and its shape has to name its type. A subclass of a JSON type
    comes back as that JSON type, unless this module knows how to make it.
    """
    if type(sent) is type(read) or type(read) not in _PLAIN:
        return False
    if type(sent) in _FROM_PLAIN or _is_described_by_class(type(sent)):
        return True
    return not isinstance(sent, _PLAIN)


def _is_base_model(value: object) -> bool:
    """Whether this is a model of Pydantic, and not one of its dataclasses."""
    return is_pydantic(type(value)) and hasattr(value, "model_fields_set")


def _uses_enum_values(value: Any) -> bool:
    """Whether this is a model that asks for the values of enums, so that it loses no type by them."""
    return _is_base_model(value) and bool(value.model_config.get("use_enum_values"))


def _parts_of(value: Any) -> dict[str, Any]:
    """Return the items or the fields of a value, each by its *label*: its key, index or name, as a text."""
    if isinstance(value, dict):
        return {key if type(key) is str else repr(key): part for key, part in value.items()}
    if isinstance(value, list | tuple):
        return {str(index): part for index, part in enumerate(value)}
    if _is_base_model(value):
        fields = type(value).model_fields
        return {name: part for name, part in vars(value).items() if name in fields} | (
            value.model_extra or {}
        )
    return {name: getattr(value, name) for name in field_names(type(value)) if hasattr(value, name)}


def field_names(kind: type) -> Collection[str]:
    """Return the fields of a dataclass, or of a class of attrs, msgspec or Pydantic. Others have none."""
    for mark in ("__dataclass_fields__", "__struct_fields__"):
        if hasattr(kind, mark):
            names: Collection[str] = getattr(kind, mark)
            return names
    if is_pydantic(kind):
        return tuple(getattr(kind, "model_fields", ()))
    return [field.name for field in getattr(kind, "__attrs_attrs__", ())]


def _set_field(model: Any, name: str, part: object) -> None:
    """Set a field of a model that was just read, also if it is frozen."""
    if isinstance(model, Struct):
        msgspec.structs.force_setattr(model, name, part)
    elif _is_base_model(model) and name in (model.model_extra or ()):
        model.model_extra[name] = part
    else:
        object.__setattr__(model, name, part)


# --- restoring ------------------------------------------------------------------------------------------


def restored_value(
    value: Raw, shape: Shape | None, converter: Json[Any] | None = None, tell: Tell | None = None
) -> Any:
    """Return what `stored_value` has stored. Raises ClassMissing, and whatever its validators raise."""
    ignores_annotation = shape is not None and shape.ignores_annotation
    read = json.decode(value) if converter is None or ignores_annotation else converter.decode(bytes(value))
    return read if shape is None else _Reader(tell, keeps_types=True).restored(read, shape)


def received_value(read: Any, shape: Shape | None, converter: Json[Any], tell: Tell | None = None) -> Any:
    """Return what was sent, given what `converter` has read. Raises as `restored_value` does."""
    if shape is None:
        return read
    return _Reader(tell, keeps_types=False, is_open=_has_part(converter, _OPEN)).restored(read, shape)


def _converted(read: Any, kind: Any) -> Any:
    """Convert what was read from JSON to a type."""
    if kind in _FROM_PLAIN:
        return kind(read)
    return converter_of(kind).decode(_encode_any(read))


def _is_read_as_base(read: object, shape: Shape) -> bool:
    """Whether a value was read as a base of the class that its shape names."""
    with suppress(ClassMissing):
        return ":" in shape.type and type(read) in class_named(shape.type).__mro__[1:]
    return False


def _arrives_as(name: str, read: object) -> str:
    return f"{name} arrives as {type(read).__name__}; annotate it with its type"


class _Reader:
    """Applies a shape to what was read from JSON."""

    def __init__(self, tell: Tell | None = None, *, keeps_types: bool, is_open: bool = True) -> None:
        self._tell = tell
        self._is_open = is_open
        """As for a comparison. A type that the annotation converts, as a UUID to a str, is not lost."""
        self._keeps_types = keeps_types
        """Whether to make the types that the shape names. Otherwise their loss is told."""

    def _note(self, difference: str, path: str) -> None:
        """Tell the first difference of a value."""
        tell, self._tell = self._tell, None
        if tell is not None:
            tell(f"at `{path}`, {difference}")

    def restored(self, read: Any, shape: Shape | None, path: str = "$") -> Any:
        if shape is None:
            return read
        if shape.copy is not None:
            return restored_value(*shape.copy, tell=self._tell)
        if shape.differs:
            self._note(shape.differs, path)
        if not self._keeps_types:
            is_plain = shape.type not in ("", "tuple") and type(read) in _PLAIN
            is_lost = self._is_open if is_plain else _is_read_as_base(read, shape)
            if is_lost:
                self._note(_arrives_as(shape.type.rpartition(":")[2], read), path)
            if is_plain:
                return read
        elif shape.type == "float":
            return float(shape.detail)
        elif shape.type in ("tuple", "set", "frozenset"):  # a set can only take items that are hashable
            return _BY_NAME[shape.type](self._with_parts(list(read), shape, path))
        elif shape.type:
            read = _converted(read, _type_named(shape.type))
        if shape.detail and isinstance(read, datetime):
            return read.astimezone(ZoneInfo(shape.detail))
        if shape.unset and _is_base_model(read):
            read.model_fields_set.difference_update(shape.unset)
        return self._with_parts(read, shape, path)

    def _with_parts(self, read: Any, shape: Shape, path: str) -> Any:
        has_parts_to_restore = shape.each is not None or shape.parts or shape.keys
        if not has_parts_to_restore:
            return read
        read_parts = _parts_of(read)
        parts = {
            label: self.restored(part, shape.each or shape.parts.get(label), f"{path}.{label}")
            for label, part in read_parts.items()
        }
        if isinstance(read, dict):
            keys = _restored_keys(read, shape) if self._keeps_types else list(read)
            if shape.keys and self._is_open and not self._keeps_types and set(map(type, keys)) == {str}:
                self._note("the keys arrive as str; annotate the dict with their type", path)
            read.clear()  # a dict of another class, such as a defaultdict, stays that
            read.update(dict(zip(keys, parts.values(), strict=True)))
            return read
        if isinstance(read, list | tuple):
            make = getattr(read, "_make", type(read))  # a named tuple has `_make`
            return make(parts.values())
        for name, part in parts.items():
            if part is not read_parts[name]:
                _set_field(read, name, part)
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
