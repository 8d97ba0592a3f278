"""Applies a shape to what was read from JSON."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from itertools import cycle
from typing import Any, Final, NamedTuple, get_args, get_origin
from zoneinfo import ZoneInfo

from msgspec import Raw, json

from millpond._serde.arrays import is_numpy, with_layout
from millpond._serde.fields import is_base_model, parts_of
from millpond._serde.models import is_model
from millpond._serde.strings import URL_MODULES
from millpond._serde.typed_json import Json
from millpond.tasks._values.annotations import (
    OPEN,
    annotation_of,
    choices_of,
    choices_of_part,
    converter_of,
    has_part,
    needs_pydantic,
    older_value,
)
from millpond.tasks._values.classes import (
    BY_NAME,
    HANDLES,
    PLAIN,
    ClassMissing,
    Unstorable,
    class_named,
    encode_any,
    from_plain,
    is_from_plain,
    set_field,
    type_named,
)
from millpond.tasks._values.frames import FRAME, frame_from
from millpond.tasks._values.handles import restored_handle
from millpond.tasks._values.intact import forget_unset
from millpond.tasks._values.shape import NUMPY, Shape
from millpond.tasks._values.subclasses import with_subclass

_COLLECTIONS: Final = ("tuple", "set", "frozenset")


def restored_value(
    value: Raw, shape: Shape | None, converter: Json[Any] | None = None, *, is_strict: bool = False
) -> Any:
    """Return what `stored_value` has stored. Raises ClassMissing, and whatever its validators raise.

    With `is_strict`, it raises Unstorable for a part that differs from what was stored.
    """
    ignores_annotation = shape is not None and shape.ignores_annotation
    is_by_pydantic = shape is not None and shape.is_by_pydantic
    if converter is None or ignores_annotation:
        read = json.decode(value)
    elif needs_pydantic(converter) and not is_by_pydantic:
        older = None if shape is not None and shape.type else older_value(converter, bytes(value))
        read = json.decode(value) if older is None else older
    else:
        read = converter.decode(bytes(value))
    return own_value(read, shape, is_strict=is_strict)


def own_value(read: Any, shape: Shape | None, *, is_strict: bool = False, app: object = None) -> Any:
    """Apply the shape of a value that a task or a step has returned. It may name any imported class."""
    if shape is None or forget_unset(read, shape):
        return read
    return _Reader(is_strict=is_strict, app=app).restored(_Place(read), shape)


def received_value(
    read: Any,
    shape: Shape | None,
    converter: Json[Any],
    *,
    is_strict: bool = False,
    keeps_tuples: bool = False,
) -> Any:
    """Apply the shape of an argument, a signal or a message to what `converter` has read.

    A type that the annotation does not allow at its place is left out. With `is_strict`, that raises
    Unstorable instead, unless the annotation leaves nothing open and so converts every part. With
    `keeps_tuples`, such an open annotation also allows a tuple for a list.
    """
    if shape is None or forget_unset(read, shape):
        return read
    reader = _Reader(converter, is_strict=is_strict, allows_standard_types=annotation_of(converter) is Any)
    reader.keeps_tuples = keeps_tuples
    return reader.restored(_Place(read), shape)


def converted(read: Any, kind: Any) -> Any:
    """Convert what was read from JSON to a type."""
    if is_from_plain(kind):
        return from_plain(kind, read)
    return converter_of(kind).decode(encode_any(read))


def _is_read_as_other_class(read: object, shape: Shape) -> bool:
    """Whether a value was read as a base of the class that its shape names, or as a model of another name."""
    if ":" not in shape.type:
        return False
    with suppress(ClassMissing):
        if type(read) in class_named(shape.type).__mro__[1:]:
            return True
    name = shape.type.rpartition(":")[2].rpartition(".")[2]
    return is_model(type(read)) and all(kind.__name__ != name for kind in type(read).__mro__)


def arrives_as(name: str, read: object) -> str:
    return f"{name} arrives as {type(read).__name__}; annotate it with its type"


class _Place(NamedTuple):
    """A part that was read, and where it is in its value."""

    read: Any
    label: str = "$"
    holder: _Place | None = None

    @property
    def path(self) -> str:
        return self.label if self.holder is None else f"{self.holder.path}.{self.label}"

    def choices(self, annotation: Any) -> list[Any]:
        """Return the types that the annotation of the whole value allows here."""
        if self.holder is None:
            return choices_of(annotation)
        return choices_of_part(self.holder.choices(annotation), self.holder.read, self.label)


class _Reader:
    """Applies a shape to what was read from JSON."""

    def __init__(
        self,
        receiver: Json[Any] | None = None,
        *,
        is_strict: bool,
        allows_standard_types: bool = False,
        app: object = None,
    ) -> None:
        self._app = app
        """The app that reads a task's result, which may hold handles of its jobs."""
        self._receiver = receiver
        """The converter whose annotation limits the types that a sender may choose, if there is a limit."""
        self._is_strict = is_strict
        self._allows_standard_types = allows_standard_types
        """Whether that limit is only for classes."""
        self._is_open = receiver is None or allows_standard_types or has_part(receiver, OPEN)
        self.keeps_tuples = False

    def restored(self, place: _Place, shape: Shape | None) -> Any:
        if shape is None:
            return place.read
        value = self._as_base(place, shape)
        if self._receiver is not None:  # a sender chooses no subclass
            return value
        if (notes := shape.key_subclasses) and isinstance(value, dict):
            items = [(with_subclass(key, note), it) for (key, it), note in zip(value.items(), cycle(notes))]
            value.clear()
            value.update(dict(items))
        return with_subclass(value, shape.subclass) if shape.subclass else value

    def _as_base(self, place: _Place, shape: Shape) -> Any:
        read = place.read
        if shape.copy is not None:
            if shape.is_repeated or shape.is_untyped:
                return self.restored(place, shape.copy[1])
            is_strict = self._is_strict or self._receiver is not None  # no annotation has checked a copy
            reader = _Reader(self._receiver, is_strict=is_strict, allows_standard_types=True, app=self._app)
            return reader.restored(place._replace(read=json.decode(shape.copy[0])), shape.copy[1])
        if shape.differs:
            self._note(shape.differs, place)
        if shape.type == NUMPY:
            return self._as_numpy(place, shape)
        if shape.type and self._makes_type(place, shape):
            return self._with_type(place, shape)
        if shape.type not in ("", "tuple") and type(read) in PLAIN:
            return read  # the rest of its shape describes the type that it does not get
        return self._with_details(place, shape)

    def _note(self, difference: str, place: _Place) -> None:
        if self._is_strict:
            raise Unstorable(f"at `{place.path}`, {difference}")

    def _makes_type(self, place: _Place, shape: Shape) -> bool:
        """Whether a part is converted to the type that its shape names. If that type is lost, note it."""
        if self._receiver is None:
            return True
        if type(place.read) not in PLAIN:  # the annotation has converted it
            is_lost = _is_read_as_other_class(place.read, shape)
        elif not self._is_open and shape.type != "float":
            is_lost = False
        elif (shape.type == "tuple" and self.keeps_tuples) or self._allows(shape.type, place):
            return True
        else:
            is_lost = shape.type != "tuple"
        if is_lost:
            self._note(f"{arrives_as(shape.type.rpartition(':')[2], place.read)}: {place.read!r:.120}", place)
        return False

    def _allows(self, name: str, place: _Place, *, is_key: bool = False) -> bool:
        """Whether a sender may choose a type: a standard one that fits the annotation, or a class in it."""
        is_standard = name in BY_NAME or name == NUMPY or name.startswith(URL_MODULES)
        if self._receiver is None or (is_standard and self._allows_standard_types):
            return True
        choices = place.choices(annotation_of(self._receiver))
        if is_key:
            choices = [key for each in choices for key in _key_choices(each)]
        if is_standard and Any in choices:
            return True
        kinds = [get_origin(each) or each for each in choices]
        with suppress(ClassMissing):
            if name in BY_NAME:
                return any(_is_subclass(BY_NAME[name], kind) for kind in kinds)
            return name not in HANDLES and class_named(name) in kinds and class_named(name) is not Any
        return False

    def _with_type(self, place: _Place, shape: Shape) -> Any:
        if shape.type == "float":
            return float(shape.detail)
        if shape.type in HANDLES:
            return restored_handle(place.read, shape.type, self._app)
        if shape.type == FRAME:
            return frame_from(self._with_details(place, shape))
        if shape.type in _COLLECTIONS:  # a set can only take items that are hashable
            return BY_NAME[shape.type](self._with_details(place._replace(read=list(place.read)), shape))
        return self._with_details(place._replace(read=converted(place.read, type_named(shape.type))), shape)

    def _as_numpy(self, place: _Place, shape: Shape) -> Any:
        """A sender's number stays a Python number, so that its receiver needs no NumPy."""
        read = place.read
        is_array = self._is_open and isinstance(read, list)
        if self._receiver is None or is_numpy(type(read)) or (is_array and self._allows(NUMPY, place)):
            return with_layout(read, shape.detail)
        if is_array:
            self._note(arrives_as("ndarray", read), place)
        return read

    def _with_details(self, place: _Place, shape: Shape) -> Any:
        read = place.read
        if shape.detail and isinstance(read, datetime):  # a serializer may have left out the offset
            return read if read.tzinfo is None else read.astimezone(ZoneInfo(shape.detail))
        if shape.unset and is_base_model(read):
            read.model_fields_set.difference_update(shape.unset)
        if shape.each is None and not shape.parts and not shape.keys:
            return read
        parts = parts_of(read)
        restored = {
            label: self.restored(_Place(part, label, place), own)
            for label, part in parts.items()
            if (own := shape.each or shape.parts.get(label))
        }
        if isinstance(read, dict):
            items = dict(zip(self._keys(place, shape), (parts | restored).values(), strict=True))
            read.clear()  # a dict of another class, such as a defaultdict, stays that
            read.update(items)
            return read
        if isinstance(read, list | tuple):
            make = getattr(read, "_make", type(read))  # a named tuple has `_make`
            return make((parts | restored).values())
        for name, part in restored.items():
            if part is not parts[name]:
                set_field(read, name, part)
        return read

    def _keys(self, place: _Place, shape: Shape) -> list[Any]:
        keys = list(place.read)
        is_converted = self._receiver is not None and not (self._is_open and set(map(type, keys)) == {str})
        if shape.keys in ((), ("str",)) or is_converted:
            return keys
        if not all(self._allows(name, place, is_key=True) for name in set(shape.keys)):
            self._note("the keys arrive as str; annotate the dict with their type", place)
            return keys
        names = shape.keys * len(keys) if len(shape.keys) == 1 else shape.keys
        return [_restored_key(key, name) for key, name in zip(keys, names, strict=True)]


def _is_subclass(kind: type, base: Any) -> bool:
    with suppress(TypeError):  # `base` is no class, or a TypedDict
        return issubclass(kind, base)
    return False


def _key_choices(container: Any) -> list[Any]:
    origin = get_origin(container) or container
    is_mapping = _is_subclass(origin, Mapping) and not hasattr(origin, "__total__")
    return choices_of((*get_args(container), Any)[0]) if is_mapping or origin is Any else []


def _restored_key(key: Any, name: str) -> Any:
    kind = type_named(name)
    if is_from_plain(kind):
        return from_plain(kind, key)
    # A key's JSON form differs from that of a value, so it is decoded as the key of a dict.
    (restored,) = converter_of(dict[kind, None]).decode(encode_any({key: None}))  # type: ignore[valid-type] # made at run time
    return restored
