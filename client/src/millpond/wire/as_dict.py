"""Turns the data classes of the public API into the objects that the command line prints as JSON."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from datetime import datetime
from typing import Any


class AsDict:
    """Gives a data class `as_dict`. A class whose JSON differs from its fields overrides the method."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self)


def dict_of(data: Any, *, without: tuple[str, ...] = ()) -> dict[str, Any]:
    """Return the fields of a data class by name, in their order, as values for JSON. Bytes stay bytes."""
    names = (field.name for field in dataclasses.fields(data))
    return {name: _to_json_value(getattr(data, name)) for name in names if name not in without}


def _to_json_value(value: Any) -> Any:
    if hasattr(value, "as_dict"):
        return value.as_dict()
    if dataclasses.is_dataclass(value):
        return dict_of(value)
    if hasattr(value, "_asdict"):  # a named tuple
        value = value._asdict()
    if isinstance(value, Mapping):
        return {key: _to_json_value(each) for key, each in value.items()}
    if isinstance(value, tuple | list):
        return [_to_json_value(each) for each in value]
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds")
    return value
