"""Makes the JSON and the shape of a value."""

from __future__ import annotations

import marshal
import math
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from enum import Enum
from typing import Any, Final
from zoneinfo import ZoneInfo

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from millpond._jobs.call import NULL, encode
from millpond._jobs.sizes import VALUE_BYTES_CEILING, VALUE_BYTES_MAX
from millpond._serde.arrays import is_numpy, layout_of, to_plain, with_layout
from millpond._serde.core_schemas import serialized_fields, written_field
from millpond._serde.fields import MISSING, has_fields, is_base_model, parts_of
from millpond._serde.nested_times import with_plain_times
from millpond._serde.pairs import paired_parts, read_back, with_sorted_sets
from millpond._serde.strings import is_string_like
from millpond._serde.typed_json import Json
from millpond._serde.value_changes import both_values, is_other_model
from millpond.tasks._values.annotations import (
    BEYOND_EQUALITY,
    OPEN,
    annotation_of,
    converter_for,
    converter_of,
    has_part,
    is_plain_json,
    needs_pydantic,
)
from millpond.tasks._values.classes import (
    HANDLES,
    PLAIN,
    SCALARS,
    ClassMissing,
    TooLarge,
    Unstorable,
    encode_any,
    encode_within,
    is_described_by_class,
    is_from_plain,
    kind_of,
    name_of_class,
    set_field,
    type_name,
)
from millpond.tasks._values.frames import FRAME, check_parts, frame_parts, is_frame
from millpond.tasks._values.intact import NotIntact, shape_of_intact, shape_of_plain
from millpond.tasks._values.restoring import arrives_as, converted, own_value, received_value, restored_value
from millpond.tasks._values.shape import NUMPY, Shape, StoredValue, type_names
from millpond.tasks._values.subclasses import PERIOD, note_of
from millpond.wire.errors import InvalidRecord
from millpond.wire.time_subclasses import plain_time

_HOOKS: Final = ("__pydantic_validator__", "__post_init__", "__attrs_attrs__")
"""A class with one of these attributes may change its fields when it is read."""
_SAME: Final = Shape()
TOO_LARGE: Final = "it is too large to be sent with its type information; send less, or raise value_bytes_max"
_SETS: Final = frozenset(("set", "frozenset"))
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
            return _stored_without_annotation(value, bytes_max)
        except TooLarge:
            raise
        except Unstorable:
            return _stored_by_pydantic(value, converter)
    if converter is not None:
        with suppress(Unstorable, *_ERRORS):
            written = _write(value, converter, keeps_floats=False)
            data, shape = written.data, written.shape
            if not written.is_intact:
                comparison = _Comparison(is_open=has_part(converter, OPEN), keeps_types=True)
                shape = comparison.shape_of(value, written.read)
            encoded = encode(shape)
            if len(data) + len(encoded) <= bytes_max:
                return StoredValue(Raw(data), Raw(encoded))
        return _stored_without_annotation(value, bytes_max)
    plain, shape = copy_of(value, bytes_max)
    return StoredValue(plain, Raw(encode(shape)))


class _Written(Struct):
    """The JSON of a value, and what is read from it. Only an intact value has its shape already."""

    data: bytes
    read: Any
    is_equal: bool = True
    is_intact: bool = True
    shape: Shape | None = None


def _write(value: object, converter: Json[Any], *, keeps_floats: bool) -> _Written:
    """Raises InvalidRecord."""
    incomplete: list[object] = []
    if data := converter._encode_plain(value, incomplete):  # noqa: SLF001 - not for users
        return _Written(data, value, shape=shape_of_plain(value, incomplete))
    data, read, is_equal = converter._round_trip(value, keeps_floats=keeps_floats)  # noqa: SLF001 - as above
    if is_equal and (type(read) is type(value) in SCALARS or _is_same_json(value, read)):
        return _Written(data, read)
    try:
        return _Written(data, read, is_equal, shape=shape_of_intact(value, read))
    except (NotIntact, *_ERRORS):
        return _Written(data, read, is_equal, is_intact=False)


def _stored_without_annotation(value: object, bytes_max: int) -> StoredValue:
    plain, shape = copy_of(value, bytes_max)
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


def copy_of(value: object, bytes_max: int = VALUE_BYTES_CEILING) -> tuple[Raw, Shape | None]:
    """Return the JSON and the shape from which a value is made without an annotation. Raises Unstorable."""
    try:
        data, shape = _Comparison(is_open=True, keeps_types=True).of_json(
            value, encode_within(value, bytes_max)
        )
    except _ERRORS as error:
        raise Unstorable(str(error)) from None
    return Raw(data), shape


def lost_value(value: object, reason: str) -> Shape:
    """Return the shape of a value that is not stored."""
    return Shape(name_of_class(type(value)), lost=reason)


def sent_value(
    value: object, converter: Json[Any], *, keeps_enums: bool = False
) -> tuple[bytes, Shape | None, bool]:
    """Return the JSON and the shape of an argument, and whether it is intact. Raises InvalidRecord for one
    that does not fit its annotation, and Unstorable for one that would not arrive as it is.
    """
    is_open = has_part(converter, OPEN)
    written = _write(value, converter, keeps_floats=is_open)
    if written.is_intact:
        return written.data, written.shape, True
    data, read, is_equal = written.data, written.read, written.is_equal
    converts_all = type(read) in SCALARS or not has_part(converter, BEYOND_EQUALITY)
    if is_equal and converts_all and not is_plain_json(converter):
        return data, None, False
    comparison = _Comparison(is_open=is_open, keeps_types=False, keeps_enums=keeps_enums)
    try:
        shape = comparison.shape_of(value, read)
        names = comparison.names
        if comparison.may_be_rejected or (names - {"tuple"} and annotation_of(converter) is not Any):
            received_value(converter.decode(data), shape, converter, is_strict=True)
        if shape is None or is_equal or names.isdisjoint(_SETS):
            return data, shape, False
        # A unique key and a digest must not depend on the order of hashes.
        return with_sorted_sets(value, data), _for_sorted_sets(converter.decode(data), shape), False
    except Exception as error:  # the validators of the program's models may raise anything
        raise Unstorable(f"{error!s:.400}") from None


def _for_sorted_sets(read: Any, shape: Shape) -> Shape:
    """Return a shape that still fits once the JSON's sets are sorted. A set whose items have different shapes
    gets a copy, since those shapes are stored by position.
    """
    if not _has_mixed_set(shape):
        return shape
    if shape.keys or shape.type not in ("", "tuple"):
        return Shape(copy=(Raw(encode(read)), shape) if is_plain(read) else copy_of(own_value(read, shape)))
    shapes = ((label, part, shape.each or shape.parts.get(label)) for label, part in parts_of(read).items())
    return replace(
        shape, each=None, parts={label: _for_sorted_sets(part, it) for label, part, it in shapes if it}
    )


def _has_mixed_set(shape: Shape) -> bool:
    is_mixed = shape.type in _SETS and bool(shape.parts)
    return is_mixed or any(_has_mixed_set(it) for it in (shape.each, *shape.parts.values()) if it)


def is_plain(value: Any) -> bool:
    """Whether a value is plain JSON, if a tuple counts as an array."""
    if isinstance(value, dict):
        return all(type(key) is str for key in value) and all(map(is_plain, value.values()))
    if isinstance(value, list | tuple):
        return all(map(is_plain, value))
    return type(value) in SCALARS and (type(value) is not float or math.isfinite(value))


def returned_value(value: object, converter: Json[Any], bytes_max: int) -> tuple[bytes, Raw]:
    """Return the JSON and the shape of a task's result. Raises InvalidRecord.

    The job's work is done, and nobody may read its result. So one that its annotation cannot restore gets a
    copy with its types, and if that is impossible too, only its readers get an error.
    """
    reason = TOO_LARGE
    try:
        data, shape, _ = sent_value(value, converter, keeps_enums=True)
        encoded = shape_beside(data, shape, bytes_max)
    except InvalidRecord:
        if (own := _with_handles_or_frames(value, converter, bytes_max)) is None:
            raise
        data, shape = own
        if (encoded := shape_beside(data, shape, bytes_max)) is None:
            raise InvalidRecord(reason=TOO_LARGE) from None
    except Unstorable as error:
        data, _, _ = converter._round_trip(value, keeps_floats=True)  # noqa: SLF001 - not for users
        try:
            encoded = shape_beside(data, Shape(copy=copy_of(value)), bytes_max)
        except Unstorable:
            encoded, reason = None, str(error)
    if encoded is None:
        is_equal = not _differ(value, converter.decode(data)) and is_plain_json(converter)
        encoded = NULL if is_equal else Raw(encode(lost_value(value, reason)))
    return data, encoded


def _with_handles_or_frames(
    value: object, converter: Json[Any], bytes_max: int
) -> tuple[bytes, Shape | None] | None:
    """Return the JSON and the shape of a result that has such parts, which no sender can pass, at places that
    its annotation leaves open. For any other result, return None. Raises InvalidRecord if an open annotation
    gets a value that cannot be stored, with the reason.
    """
    if not is_plain_json(converter):
        return None
    try:
        data, shape = copy_of(value, bytes_max)
    except Unstorable as error:
        raise InvalidRecord(reason=str(error)) from None
    if not type_names(shape).isdisjoint((*HANDLES, FRAME, PERIOD)):
        with suppress(*_ERRORS):
            converter.decode(bytes(data))
            return bytes(data), shape
    return None


def sent_to_job(value: object, bytes_max: int = VALUE_BYTES_MAX) -> tuple[bytes, Raw]:
    """Return the JSON and the shape of a signal or a message. Only its reader knows the annotation, and so
    whether a part is lost. Raises InvalidRecord and TypeError.
    """
    data, _, _ = converter_for(value)._round_trip(value, keeps_floats=True)  # noqa: SLF001 - not for users
    try:
        data, shape = _Comparison(is_open=True, keeps_types=False).of_json(value, data)
    except Exception as error:  # the validators of the program's models may raise anything
        shape = Shape(differs=f"{error!s:.200}")
    encoded = shape_beside(data, shape, bytes_max)
    return data, Raw(encode(Shape(differs=TOO_LARGE))) if encoded is None else encoded


def shape_beside(data: bytes, shape: Shape | None, bytes_max: int) -> Raw | None:
    """Encode the shape of a value that is sent as `data`. None: the shape makes the value too large."""
    if shape is None or len(data) > bytes_max:  # the caller rejects such a value
        return NULL
    encoded = encode(shape)
    return Raw(encoded) if len(data) + len(encoded) <= bytes_max else None


class _Comparison:
    """Compares a value with what was read from its JSON."""

    def __init__(self, *, is_open: bool, keeps_types: bool, keeps_enums: bool = False) -> None:
        self._is_open = is_open
        """Whether a part may have been read without a type. Otherwise the annotation converts all parts."""
        self._keeps_types = keeps_types
        """Whether the reader makes any class that the shape names."""
        self._keeps_enums = keeps_enums or keeps_types
        """Otherwise a member of a string or integer enum, such as a Django choice, stands for its value."""
        self._converted_models = 0
        """How many parts the annotation has turned into a model of another class."""
        self.names: set[str] = set()
        """The types that the shapes name, as `type_names` finds them."""
        self.may_be_rejected = False
        """Whether the shapes have more than standard types and details, which any open annotation allows."""

    def of_json(self, sent: object, data: bytes) -> tuple[bytes, Shape | None]:
        """Return the JSON and the shape of a value that is read without an annotation."""
        return read_back(sent, data, lambda data: self.shape_of(sent, json.decode(data)))

    def _named(self, name: str) -> str:
        if name != "str":
            self.names.add(name)
        self.may_be_rejected |= ":" in name
        return name

    def _name_of(self, kind: type) -> str:
        return self._named(type_name(kind, must_be_found=self._keeps_types))

    def _plain(self, sent: Any) -> object:
        is_choice = not self._keeps_enums and isinstance(sent, Enum) and isinstance(sent, str | int)
        return sent.value if is_choice else plain_time(sent)

    def shape_of(self, sent: Any, read: Any) -> Shape | None:
        """Return the difference of the two, or None if there is none. It changes `read`."""
        if type(sent) is type(read) and (type(sent) in SCALARS or _is_same_json(sent, read)):
            return None
        shape = self._of_base(sent, read)
        if not self._keeps_types:
            return shape
        notes = tuple(map(note_of, sent)) if isinstance(sent, dict) and set(map(type, sent)) != {str} else ()
        if any(notes):
            shape = replace(shape or _SAME, key_subclasses=notes[:1] if len(set(notes)) == 1 else notes)
        return replace(shape or _SAME, subclass=note) if (note := note_of(sent)) else shape

    def _of_base(self, sent: Any, read: Any) -> Shape | None:
        sent = self._plain(sent) if type(read) in SCALARS else plain_time(sent)
        if is_numpy(type(sent)):
            return self._of_numpy(sent, read)
        if self._keeps_types and type(read) is dict and is_frame(type(sent)):
            return self._of_frame(sent, read)
        is_nan_or_infinite = isinstance(sent, float) and not math.isfinite(sent)
        if self._is_open and is_nan_or_infinite and read is None:  # JSON has null for those
            return Shape(self._named("float"), str(sent))

        name = differs = ""
        if self._is_open and _has_lost_type(sent, read):
            kind = kind_of(sent)
            name = self._name_of(kind)
            if name in HANDLES:
                return Shape(name)
            if kind in (tuple, set, frozenset):
                sent = list(sent)
            else:
                read = self._converted(read, kind)
                if has_fields(kind):
                    with suppress(NotIntact, *_ERRORS):
                        return replace(shape_of_intact(sent, read) or _SAME, type=name)
        elif type(sent) is not type(read) and is_described_by_class(type(read)):
            self._converted_models += 1
            if isinstance(sent, type(read)) or is_other_model(sent, read):
                self.may_be_rejected = True
                differs = arrives_as(type(sent).__name__, read)
        if differs and self._keeps_types:
            with suppress(Unstorable):
                return Shape(copy=copy_of(sent))
        # JSON keeps a time's offset, but not the name of its zone.
        if isinstance(sent, datetime) and isinstance(sent.tzinfo, ZoneInfo) and isinstance(read, datetime):
            return Shape(name, sent.tzinfo.key or "")
        if self._is_open and isinstance(read, set | frozenset) and read != set(sent):
            self.may_be_rejected = True  # the items of a set have no labels, so only a copy keeps their types
            return Shape(copy=copy_of(sent))

        of_parts = self._of_items if isinstance(read, dict | list | tuple) else self._of_fields
        shape = of_parts(sent, read, name)
        if differs:
            return replace(shape, differs=differs)
        return None if shape == _SAME else shape

    def _converted(self, read: Any, kind: type) -> Any:
        if self._keeps_types and not is_from_plain(kind) and needs_pydantic(converter_of(kind)):
            raise Unstorable(f"only Pydantic can read a {kind.__name__}, and it needs an annotation")
        return converted(read, kind)

    def _of_numpy(self, sent: Any, read: Any) -> Shape | None:
        """Return the shape of an array or a number, unless the annotation has converted it."""
        if not (self._is_open or is_numpy(type(read))):
            return None
        layout = layout_of(sent)
        is_kept = encode(to_plain(with_layout(read, layout))) == encode(to_plain(sent))
        return Shape(self._named(NUMPY) if type(read) is list else NUMPY, layout) if is_kept else None

    def _of_frame(self, sent: Any, read: dict[str, Any]) -> Shape:
        parts = frame_parts(sent)
        if parts.keys() != read.keys():  # a serializer of the program has written it
            raise Unstorable(arrives_as(type(sent).__name__, read))
        check_parts(sent, parts)
        return self._of_items(parts, read, self._named(FRAME))

    def _of_items(self, sent: Any, read: Any, name: str) -> Shape:
        """Return the shape of a container. `name` is its `Shape.type`."""
        keys: tuple[str, ...] = ()
        if isinstance(sent, Mapping) and isinstance(read, dict) and not all(type(key) is str for key in sent):
            if len(sent) != len(read):
                raise Unstorable("two keys of a dict have the same JSON form")
            if self._is_open and all(type(key) is str for key in read):
                keys = tuple(self._name_of(kind_of(self._plain(key))) for key in sent)
                keys = keys[:1] if len(set(keys)) == 1 else keys
        pairs = paired_parts(sent, read).items()
        shapes = {label: self.shape_of(*pair) for label, pair in pairs if pair[1] is not MISSING}
        first = next(iter(shapes.values()), None)
        is_uniform = len(shapes) == len(read) > 1 and all(shape == first for shape in shapes.values())
        if is_uniform:
            return Shape(name, each=first, keys=keys)
        return Shape(name, parts={label: shape for label, shape in shapes.items() if shape}, keys=keys)

    def _of_fields(self, sent: Any, read: Any, name: str) -> Shape:
        """Return the shape of a model, or of a value without parts. `name` is its `Shape.type`."""
        if not has_fields(type(read)):
            return Shape(name)
        has_hook = isinstance(sent, type(read)) and any(hasattr(read, hook) for hook in _HOOKS)
        parts: dict[str, Shape] = {}
        for field, (sent_part, part) in paired_parts(sent, read).items():
            is_value = not self._keeps_types and isinstance(sent_part, Enum) and _uses_enum_values(read)
            if part is MISSING or is_value:
                continue
            converted_before = self._converted_models
            may_be_changed = has_hook and _differ(sent_part, part)
            shape = self.shape_of(sent_part, part)
            if shape is not None and field in serialized_fields(sent.__class__) and _has_copy(shape):
                shape = None  # what a serializer hides must not travel in the shape
            if may_be_changed and converted_before == self._converted_models:
                with suppress(ClassMissing):  # a sender's class need not be found
                    set_field(read, field, own_value(part, shape))
                if undoing := _undoing_of_change(sent, read, field):
                    shape, self.may_be_rejected = undoing, True
            if shape is not None:
                parts[field] = shape
        if is_base_model(sent) and is_base_model(read):
            return Shape(
                name, parts=parts, unset=tuple(sorted(read.model_fields_set - sent.model_fields_set))
            )
        return Shape(name, parts=parts)


def _has_copy(shape: Shape) -> bool:
    return shape.copy is not None or any(_has_copy(it) for it in (shape.each, *shape.parts.values()) if it)


def _is_same_json(sent: Any, read: Any) -> bool:
    """Whether two dicts or lists are certain to have the same parts, of the same built-in types."""
    try:  # far faster than a walk in Python; version 2 does not depend on which objects are shared
        return type(sent) in (dict, list) and marshal.dumps(sent, 2) == marshal.dumps(read, 2)
    except ValueError:
        return False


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
    written, again = _json_of_field(sent, field), _json_of_field(read, field)
    if written == again:
        return None
    with suppress(Unstorable):
        copy = copy_of(part)
        if bytes(copy[0]) in written:  # what a serializer hides must not travel in the shape
            return Shape(copy=copy)
    remedy = "its class converts it again; make the validator keep a value that it has converted"
    return Shape(differs=f"{both_values(written.decode(), again.decode())}: {remedy}")


def _json_of_field(model: Any, field: str) -> bytes:
    if is_base_model(model):
        return written_field(type(model), model, field)
    with suppress(*_ERRORS):
        return encode_any(getattr(model, field))
    return b""


def _has_lost_type(sent: Any, read: Any) -> bool:
    """Whether a value was read as plain JSON, and its shape has to name its type. A subclass of a JSON type
    comes back as that JSON type, unless this module knows how to make it.
    """
    if type(sent) is type(read) or type(read) not in PLAIN or is_string_like(sent):
        return False
    if is_from_plain(type(sent)) or is_described_by_class(type(sent)):
        return True
    return not isinstance(sent, PLAIN)


def _uses_enum_values(value: Any) -> bool:
    """Whether this is a model that asks for the values of enums, so that it loses no type by them."""
    return is_base_model(value) and bool(value.model_config.get("use_enum_values"))
