"""Converts subclasses of the `datetime` module's classes, such as pendulum's and pandas', to their bases.

They override arithmetic and attributes, and msgspec encodes only the exact classes.
"""

from __future__ import annotations

from datetime import date, datetime, time, timedelta
from typing import Any, Final

TIME_CLASSES: Final = (datetime, date, time, timedelta)


def plain_time(value: Any) -> Any:
    """Return a time as an instance of its base class, `NaT` as None, and any other value unchanged.

    Raises ValueError or OverflowError if the base class cannot represent the time.
    """
    if not isinstance(value, TIME_CLASSES) or type(value) in TIME_CLASSES:
        return value
    if value != value:  # noqa: PLR0124 - true only for pandas' NaT
        return None
    if isinstance(value, timedelta):
        return timedelta(seconds=value.total_seconds())
    if isinstance(value, datetime):
        return datetime.combine(date(value.year, value.month, value.day), datetime.timetz(value))
    if isinstance(value, date):
        return date(value.year, value.month, value.day)
    return time(value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold)
