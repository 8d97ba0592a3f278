"""Applies a shape to what was read from JSON."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

from msgspec import Raw, json

from millpond._serde.arrays import is_numpy, with_layout
from millpond._serde.models import is_model
from millpond._serde.typed_json import Json
from millpond.tasks._values.annotations import OPEN, converter_of, has_part, needs_pydantic, older_value
from millpond.tasks._values.classes import (
    BY_NAME,
    FROM_PLAIN,
    PLAIN,
    ClassMissing,
    class_named,
    encode_any,
    is_base_model,
    parts_of,
    set_field,
    type_named,
)
from millpond.tasks._values.shape import NUMPY, Shape, Tell


def restored_value(
    value: Raw, shape: Shape | None, converter: Json[Any] | None = None, tell: Tell | None = None
) -> Any:
    """Return what `stored_value` has stored. Raises ClassMissing, and whatever its validators raise."""
    ignores_annotation = shape is not None and shape.ignores_annotation
    is_by_pydantic = shape is not None and shape.is_by_pydantic
    if converter is None or ignores_annotation:
        read = json.decode(value)
    elif needs_pydantic(converter) and not is_by_pydantic:
        older = None if shape is not None and shape.type else older_value(converter, bytes(value))
        read = json.decode(value) if older is None else older
    else:
        read = converter.decode(bytes(value))
    return read if shape is None else Reader(tell, keeps_types=True).restored(read, shape)


def received_value(
    read: Any,
    shape: Shape | None,
    converter: Json[Any],
    tell: Tell | None = None,
    *,
    keeps_tuples: bool = False,
) -> Any:
    """Return what was sent, given what `converter` has read. Raises as `restored_value` does."""
    if shape is None:
        return read
    return Reader(
        tell, keeps_types=False, is_open=has_part(converter, OPEN), keeps_tuples=keeps_tuples
    ).restored(read, shape)


def converted(read: Any, kind: Any) -> Any:
    """Convert what was read from JSON to a type."""
    if kind in FROM_PLAIN:
        return kind(read)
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


class Reader:
    """Applies a shape to what was read from JSON."""

    def __init__(
        self, tell: Tell | None = None, *, keeps_types: bool, is_open: bool = True, keeps_tuples: bool = False
    ) -> None:
        self._tell = tell
        self._keeps_tuples = keeps_tuples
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
        if shape.type == NUMPY:
            return self._as_numpy(read, shape, path)
        if shape.differs:
            self._note(shape.differs, path)
        if not self._keeps_types:
            is_plain = shape.type not in ("", "tuple") and type(read) in PLAIN
            is_lost = self._is_open if is_plain else _is_read_as_other_class(read, shape)
            if is_lost:
                self._note(arrives_as(shape.type.rpartition(":")[2], read), path)
            if is_plain:
                return read
            if shape.type == "tuple" and type(read) is list and self._is_open and self._keeps_tuples:
                return tuple(self._with_parts(read, shape, path))
        elif shape.type == "float":
            return float(shape.detail)
        elif shape.type in ("tuple", "set", "frozenset"):  # a set can only take items that are hashable
            return BY_NAME[shape.type](self._with_parts(list(read), shape, path))
        elif shape.type:
            read = converted(read, type_named(shape.type))
        if shape.detail and isinstance(read, datetime):
            return read.astimezone(ZoneInfo(shape.detail))
        if shape.unset and is_base_model(read):
            read.model_fields_set.difference_update(shape.unset)
        return self._with_parts(read, shape, path)

    def _as_numpy(self, read: Any, shape: Shape, path: str) -> Any:
        if self._keeps_types or is_numpy(type(read)):
            return with_layout(read, shape.detail)
        if self._is_open and isinstance(read, list):
            self._note(arrives_as("ndarray", read), path)
        return read

    def _with_parts(self, read: Any, shape: Shape, path: str) -> Any:
        has_parts_to_restore = shape.each is not None or shape.parts or shape.keys
        if not has_parts_to_restore:
            return read
        read_parts = parts_of(read)
        parts = {
            label: self.restored(part, shape.each or shape.parts.get(label), f"{path}.{label}")
            for label, part in read_parts.items()
        }
        if isinstance(read, dict):
            keys = _restored_keys(read, shape) if self._keeps_types else list(read)
            had_other_keys = shape.keys not in ((), ("str",))
            if had_other_keys and self._is_open and not self._keeps_types and set(map(type, keys)) == {str}:
                self._note("the keys arrive as str; annotate the dict with their type", path)
            read.clear()  # a dict of another class, such as a defaultdict, stays that
            read.update(dict(zip(keys, parts.values(), strict=True)))
            return read
        if isinstance(read, list | tuple):
            make = getattr(read, "_make", type(read))  # a named tuple has `_make`
            return make(parts.values())
        for name, part in parts.items():
            if part is not read_parts[name]:
                set_field(read, name, part)
        return read


def _restored_keys(read: dict[Any, Any], shape: Shape) -> list[Any]:
    if not shape.keys:
        return list(read)
    names = shape.keys * len(read) if len(shape.keys) == 1 else shape.keys
    return [_restored_key(key, name) for key, name in zip(read, names, strict=True)]


def _restored_key(key: Any, name: str) -> Any:
    kind = type_named(name)
    if kind in FROM_PLAIN:
        return kind(key)
    # A key's JSON form differs from that of a value, so it is decoded as the key of a dict.
    (restored,) = converter_of(dict[kind, None]).decode(encode_any({key: None}))  # type: ignore[valid-type] # made at run time
    return restored
