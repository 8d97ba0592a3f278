"""Applies `plain_time` throughout a value, for libraries that have no hook for subclasses."""

from __future__ import annotations

from copy import copy
from typing import Any

from millpond._serde.models import is_model
from millpond.wire.time_subclasses import plain_time


def with_plain_times(value: Any) -> Any:
    """Return a copy of a value in which times have their base classes, and `NaT` is None."""
    if isinstance(value, dict):
        return {key: with_plain_times(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(with_plain_times, value))
    if not is_model(type(value)):
        return plain_time(value)
    model = copy(value)
    for name in getattr(value, "__dict__", None) or getattr(value, "__dataclass_fields__", ()):
        object.__setattr__(model, name, with_plain_times(getattr(value, name)))  # it may be frozen
    return model
