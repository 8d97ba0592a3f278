"""Keeps the class of a step's `defaultdict`, and of pandas' scalars.

A `defaultdict`, `Timestamp`, `Timedelta` or `NaT` is stored as the plain value that stands for it, with a
note that restores the rest. A reader that does not know the note gets the plain value. A `Period` has no such
value, so its shape names a type.
"""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from importlib import import_module
from typing import Any, Final, NoReturn

from millpond.wire.errors import InvalidRecord
from millpond.wire.time_subclasses import plain_time

PERIOD: Final = "pandas:Period"
"""The `Shape.type` of a period."""
_FACTORIES: Final[dict[str, Any]] = {
    kind.__name__: kind
    for kind in (
        list,
        dict,
        set,
        tuple,
        int,
        float,
        bool,
        str,
        Decimal,
        Fraction,
        Counter,
        OrderedDict,
        deque,
    )
} | {"None": None}
"""The values of `default_factory` that can be stored. Any other would be code that stored data chooses."""


def note_of(value: Any) -> str:
    """Return what `with_subclass` needs to make a value from its plain form, or "" for any other value."""
    kind = type(value)
    if kind is defaultdict:
        name = next((name for name, it in _FACTORIES.items() if it is value.default_factory), "")
        return f"defaultdict {name}"
    pandas = sys.modules.get("pandas")
    if kind is getattr(pandas, "Timestamp", None):
        return f"Timestamp {getattr(value, 'unit', 'ns')} {value.nanosecond}"
    if kind is getattr(pandas, "Timedelta", None):
        return f"Timedelta {getattr(value, 'unit', 'ns')} {(value - plain_time(value)).value}"
    return "NaT" if kind.__name__ == "NaTType" and value is getattr(pandas, "NaT", None) else ""


def with_subclass(plain: Any, note: str) -> Any:
    """Apply a result of `note_of`. A value that its annotation has converted to something else stays that."""
    name, _, detail = note.partition(" ")
    if name == "defaultdict" and type(plain) is dict:
        return defaultdict(_FACTORIES.get(detail, _lost_default), plain)
    bases = {"Timestamp": datetime, "Timedelta": timedelta, "NaT": type(None)}
    if not isinstance(plain, bases.get(name, ())):
        return plain
    pandas = import_module("pandas")
    if plain is None:
        return pandas.NaT
    unit, nanoseconds = detail.split()
    value = getattr(pandas, name)(plain)
    if nanoseconds != "0":
        value += pandas.Timedelta(int(nanoseconds), "ns")
    return value if getattr(value, "unit", unit) == unit else value.as_unit(unit)  # pandas 1 has no units


def _lost_default() -> NoReturn:
    raise InvalidRecord(
        reason="a step has returned a defaultdict whose default_factory cannot be stored, so it has no value "
        "for a missing key. Use a built-in class, as in defaultdict(list), or call get() or setdefault()"
    )


def is_period(kind: object) -> bool:
    return kind is getattr(sys.modules.get("pandas"), "Period", None)


def period_text(period: Any) -> str:
    """Return the JSON form of a period. It is a string, so that it can be a key."""
    return f"{period.ordinal} {period.freqstr}"


def period_from(text: str) -> Any:
    ordinal, frequency = text.split()
    return import_module("pandas").Period(ordinal=int(ordinal), freq=frequency)
