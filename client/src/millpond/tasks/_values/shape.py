"""What is stored beside the JSON of a value."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec import Raw, Struct, json

from millpond._jobs.call import NULL

NUMPY: Final = "numpy"
"""The `Shape.type` of NumPy's arrays and numbers."""


class Shape(Struct, frozen=True, omit_defaults=True):
    """How a value differs from what its JSON is read as."""

    type: str = ""
    """The name of a type that this module knows, or `module:qualified name` of a class."""
    detail: str = ""
    """The time zone of a datetime, the text of a float that is not finite, or the layout of an array."""
    each: Shape | None = None
    """The shape of all items of a list or a dict, if they have the same."""
    parts: dict[str, Shape] = {}
    """Otherwise the shapes of those parts that have one, by index, key or field."""
    keys: tuple[str, ...] = ()
    """The type of each key of a dict, or the one type of all."""
    subclass: str = ""
    """What restores a subclass of the type, such as a `defaultdict`. See `subclasses`."""
    key_subclasses: tuple[str, ...] = ()
    """The same for each key of a dict, or one for all."""
    ignores_annotation: bool = False
    """Whether the value did not fit its function's annotation."""
    is_repeated: bool = False
    """Whether `copy` repeats the value's own JSON, so that only its shape is needed. Only values that were
    stored up to feature level 28 have it.
    """
    is_untyped: bool = False
    """As `is_repeated`, for a parameter without an annotation."""
    is_by_pydantic: bool = False
    """Whether a step's result was written by an annotation that only Pydantic can follow."""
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


decode_shape: Final[Callable[[Raw], Shape | None]] = json.Decoder(Shape | None).decode


def type_names(shape: Shape | None) -> set[str]:
    """Return the types that a shape names at any depth, except in copies. JSON loses no `str`."""
    if shape is None:
        return set()
    parts = map(type_names, (shape.each, *shape.parts.values()))
    return {shape.type, *shape.keys}.union(*parts) - {"", "str"}
