"""Converts subclasses of the `datetime` module's classes, such as pendulum's and pandas', to their bases.

They override arithmetic and attributes, and msgspec encodes only the exact classes.

freezegun replaces those classes with subclasses in every module's globals. So code that needs the exact
classes takes them from `TIME_CLASSES`.
"""

from __future__ import annotations

from datetime import date, datetime, time, timedelta
from typing import Any, Final


def time_base(kind: type) -> Any:
    """Return the class of the `datetime` module from which a time class derives."""
    return next(base for base in kind.__mro__ if base.__module__ == "datetime")


TIME_CLASSES: Final = tuple(map(time_base, (datetime, date, time, timedelta)))


def stands_for_base(kind: object) -> bool:
    """Whether this is a time class that counts the instances of its base as its own, as freezegun's do."""
    return isinstance(kind, type) and issubclass(kind, TIME_CLASSES) and isinstance(time_base(kind).min, kind)


def plain_time(value: Any) -> Any:
    """Return a time as an instance of its base class, `NaT` as None, and any other value unchanged.

    Raises ValueError or OverflowError if the base class cannot represent the time.
    """
    if not isinstance(value, TIME_CLASSES) or type(value) in TIME_CLASSES:
        return value
    if value != value:  # noqa: PLR0124 - true only for pandas' NaT
        return None
    datetime, date, time, timedelta = TIME_CLASSES
    if isinstance(value, timedelta):
        return timedelta(seconds=value.total_seconds())
    if isinstance(value, datetime):
        return datetime.combine(date(value.year, value.month, value.day), datetime.timetz(value))
    if isinstance(value, date):
        return date(value.year, value.month, value.day)
    return time(value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold)
