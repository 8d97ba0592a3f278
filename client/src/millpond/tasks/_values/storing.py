"""Makes the JSON and the shape of a value."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from enum import Enum
from typing import Any, Final
from zoneinfo import ZoneInfo

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._jobs.call import NULL, encode
from millpond._jobs.sizes import VALUE_BYTES_MAX
from millpond._serde.arrays import is_numpy, layout_of, to_plain, with_layout
from millpond._serde.nested_times import with_plain_times
from millpond._serde.round_trips import is_other_model
from millpond._serde.strings import is_string_like
from millpond._serde.typed_json import Json
from millpond.tasks._values.annotations import (
    BEYOND_EQUALITY,
    OPEN,
    converter_for,
    converter_of,
    has_part,
    needs_pydantic,
)
from millpond.tasks._values.classes import (
    FROM_PLAIN,
    PLAIN,
    SCALARS,
    Unstorable,
    encode_any,
    is_base_model,
    is_described_by_class,
    kind_of,
    name_of_class,
    parts_of,
    set_field,
    type_name,
)
from millpond.tasks._values.restoring import Reader, arrives_as, converted, restored_value
from millpond.tasks._values.shape import NUMPY, Shape, StoredValue, Tell
from millpond.wire.errors import InvalidRecord
from millpond.wire.time_subclasses import plain_time

_HOOKS: Final = ("__pydantic_validator__", "__post_init__", "__attrs_attrs__")
"""A class with one of these attributes may change its fields when it is read."""
_SAME: Final = Shape()
_TOO_LARGE: Final = Shape(
    differs="it is too large to be sent with its type information; send less, or raise value_bytes_max"
)
_ERRORS: Final = (TypeError, ValueError, ArithmeticError, RecursionError, InvalidRecord)
"""What encoding and decoding raise."""


def stored_value(
    value: object, converter: Json[Any] | None = None, bytes_max: int = VALUE_BYTES_MAX
) -> StoredValue:
    """Return the JSON and the shape of a value that keeps its types. `converter` is that of its annotation. A
    value that does not fit its annotation is stored as if it had none. Raises Unstorable.
    """
    if converter is not None and needs_pydantic(converter):
        try:
            return _stored_without_annotation(value)  # this form is one that earlier releases read too
        except Unstorable:
            return _stored_by_pydantic(value, converter)
    if converter is not None:
        with suppress(InvalidRecord, Unstorable):
            data, read, _ = converter._round_trip(value)  # noqa: SLF001 - not for users
            comparison = _Comparison(is_open=has_part(converter, OPEN), keeps_types=True)
            encoded = encode(comparison.shape_of(value, read))
            if len(data) + len(encoded) <= bytes_max:
                return StoredValue(Raw(data), Raw(encoded))
        return _stored_without_annotation(value)
    plain, shape = copy_of(value)
    return StoredValue(plain, Raw(encode(shape)))


def _stored_without_annotation(value: object) -> StoredValue:
    plain, shape = copy_of(value)
    return StoredValue(plain, Raw(encode(replace(shape or Shape(), ignores_annotation=True))))


def _stored_by_pydantic(value: object, converter: Json[Any]) -> StoredValue:
    """Raises Unstorable."""
    try:
        data, read, is_equal = converter._round_trip(value)  # noqa: SLF001 - not for users
        shape = _Comparison(is_open=True, keeps_types=True).shape_of(value, read)
        shape = replace(shape or Shape(), is_by_pydantic=True)
        if not is_equal and _differ(value, restored_value(Raw(data), shape, converter)):
            raise Unstorable("storing it as JSON would change it")
    except _ERRORS as error:
        raise Unstorable(str(error)) from None
    return StoredValue(Raw(data), Raw(encode(shape)))


def copy_of(value: object) -> tuple[Raw, Shape | None]:
    """Return the JSON and the shape from which a value is made without an annotation. Raises Unstorable."""
    try:
        data = encode_any(value)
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
    if is_equal and (type(read) in SCALARS or not has_part(converter, BEYOND_EQUALITY)):
        return data, None
    shape = _shape_of_sent(value, read, is_open=has_part(converter, OPEN))
    if shape is not None:
        Reader(tell, keeps_types=False).restored(read, shape)
    return data, shape


def sent_to_job(value: object, bytes_max: int = VALUE_BYTES_MAX) -> tuple[bytes, Raw]:
    """Return the JSON and the shape of a signal or a message. Only its reader knows the annotation, and so
    whether a part is lost. Raises InvalidRecord and TypeError.
    """
    data = converter_for(value).encode(value)
    return data, shape_beside(data, _shape_of_sent(value, json.decode(data), is_open=True), bytes_max)


def shape_beside(data: bytes, shape: Shape | None, bytes_max: int, tell: Tell | None = None) -> Raw:
    """Encode the shape of a value that is sent as `data`. The two share the bound of a value's size."""
    if shape is None:
        return NULL
    encoded = encode(shape)
    if len(data) + len(encoded) <= bytes_max:
        return Raw(encoded)
    if tell is not None and len(data) <= bytes_max:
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
        if type(sent) is type(read) and type(sent) in SCALARS:
            return None
        sent = plain_time(sent)
        if is_numpy(type(sent)):
            return self._of_numpy(sent, read)
        is_nan_or_infinite = isinstance(sent, float) and not math.isfinite(sent)
        if self._is_open and is_nan_or_infinite and read is None:  # JSON has null for those
            return Shape("float", str(sent))

        name = differs = ""
        if self._is_open and _has_lost_type(sent, read):
            kind = kind_of(sent)
            name = type_name(kind, must_be_found=self._keeps_types)
            if kind in (tuple, set, frozenset):
                sent = list(sent)
            elif self._keeps_types and kind not in FROM_PLAIN and needs_pydantic(converter_of(kind)):
                raise Unstorable(f"only Pydantic can read a {kind.__name__}, and it needs an annotation")
            else:
                read = converted(read, kind)
        elif type(sent) is not type(read) and is_described_by_class(type(read)):
            self._converted_models += 1
            if self._keeps_types and isinstance(sent, type(read)):
                with suppress(Unstorable):
                    return Shape(copy=copy_of(sent))
            if isinstance(sent, type(read)) or is_other_model(sent, read):
                differs = arrives_as(type(sent).__name__, read)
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

    def _of_numpy(self, sent: Any, read: Any) -> Shape | None:
        """Return the shape of an array or a number, unless the annotation has converted it."""
        if not (self._is_open or is_numpy(type(read))):
            return None
        layout = layout_of(sent)
        is_kept = encode(to_plain(with_layout(read, layout))) == encode(to_plain(sent))
        return Shape(NUMPY, layout) if is_kept else None

    def _of_items(self, sent: Any, read: Any, name: str) -> Shape:
        """Return the shape of a container. `name` is its `Shape.type`."""
        keys: tuple[str, ...] = ()
        read_parts = parts_of(read)
        if not (isinstance(sent, Mapping) and isinstance(read, dict)):
            sent_parts = parts_of(sent)
        elif all(type(key) is str for key in sent):  # an annotation may have left some out
            sent_parts = dict(sent)
        elif len(sent) == len(read):  # JSON has changed the keys, so the items are paired by position
            sent_parts = dict(zip(read_parts, sent.values(), strict=True))
            if self._is_open and all(type(key) is str for key in read):
                keys = tuple(type_name(kind_of(key), must_be_found=self._keeps_types) for key in sent)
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
        sent_parts = parts_of(sent)
        has_hook = isinstance(sent, type(read)) and any(hasattr(read, hook) for hook in _HOOKS)
        parts: dict[str, Shape] = {}
        for field, part in parts_of(read).items():
            if field not in sent_parts:
                continue
            if not self._keeps_types and isinstance(sent_parts[field], Enum) and _uses_enum_values(read):
                continue
            converted_before = self._converted_models
            may_be_changed = has_hook and _differ(sent_parts[field], part)
            shape = self.shape_of(sent_parts[field], part)
            if may_be_changed and converted_before == self._converted_models:
                set_field(read, field, Reader(keeps_types=False).restored(part, shape))
                shape = _undoing_of_change(sent, read, field) or shape
            if shape is not None:
                parts[field] = shape
        if is_base_model(sent) and is_base_model(read):
            return Shape(
                name, parts=parts, unset=tuple(sorted(read.model_fields_set - sent.model_fields_set))
            )
        return Shape(name, parts=parts)


def _differ(sent: object, read: object) -> bool:
    try:
        return bool(sent != read and with_plain_times(sent) != read)
    except _ERRORS:  # the two cannot be compared, as arrays
        return True


def _undoing_of_change(sent: Any, read: Any, field: str) -> Shape | None:
    """Return the shape of a field that its class has changed when it was read, or None if it has not."""
    part = getattr(sent, field)
    if not is_base_model(sent) and type(part) is not type(getattr(read, field)):
        return None  # the annotation has converted it
    written = _json_of_field(sent, field)
    if written == _json_of_field(read, field):
        return None
    with suppress(Unstorable):
        copy = copy_of(part)
        if bytes(copy[0]) in written:  # what a serializer hides must not travel in the shape
            return Shape(copy=copy)
    return Shape(differs="its class converts it again; make the validator keep a value that it has converted")


def _json_of_field(model: Any, field: str) -> bytes:
    if not is_base_model(model):
        with suppress(*_ERRORS):
            return encode_any(getattr(model, field))
        return b""
    only = None if model.__pydantic_root_model__ else {field}
    text: str = model.model_dump_json(include=only, by_alias=True, round_trip=True, warnings=False)
    return text.encode()


def _has_lost_type(sent: Any, read: Any) -> bool:
    """Whether a value was read as plain JSON, and its shape has to name its type. A subclass of a JSON type
    comes back as that JSON type, unless this module knows how to make it.
    """
    if type(sent) is type(read) or type(read) not in PLAIN or is_string_like(sent):
        return False
    if type(sent) in FROM_PLAIN or is_described_by_class(type(sent)):
        return True
    return not isinstance(sent, PLAIN)


def _uses_enum_values(value: Any) -> bool:
    """Whether this is a model that asks for the values of enums, so that it loses no type by them."""
    return is_base_model(value) and bool(value.model_config.get("use_enum_values"))
