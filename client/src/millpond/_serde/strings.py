"""Recognizes values that stand for a string: subclasses of `str`, and Django's lazy text."""

from __future__ import annotations

import sys
from enum import Enum

URL_MODULES = ("pydantic.networks", "pydantic_core.")


def is_string_like(value: object) -> bool:
    """Whether a value is serialized as a plain string. Enums are not, since they can keep their types."""
    if isinstance(value, str):
        return not isinstance(value, Enum)
    lazy = getattr(sys.modules.get("django.utils.functional"), "Promise", ())
    return isinstance(value, lazy) and hasattr(value, "casefold")  # a lazy list is no string


def plain_string(value: object) -> str:
    """Return an exact `str`. `str(value)` is not enough, because a subclass may return itself."""
    return str.__str__(value if isinstance(value, str) else str(value))


def is_url(kind: type) -> bool:
    """Whether this is one of Pydantic's URL classes, which are made from their text."""
    return kind.__module__.startswith(URL_MODULES) and hasattr(kind, "unicode_string")
