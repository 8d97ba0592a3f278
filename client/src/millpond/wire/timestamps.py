"""Conversion of timestamps, which arguments accept as int milliseconds UTC or as aware datetimes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from millpond.wire.time_subclasses import plain_time

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_OTHER_UNITS: Final = (
    (10**9, 10**10, "seconds"),
    (10**15, 10**16, "microseconds"),
    (10**18, 2**62, "nanoseconds"),
)
"""Ranges (from, below, unit) of numbers that are times since 2001 in another unit. As milliseconds they would
be in the first months of 1970, for which a datetime can be used, or after the year 30000. No record timestamp
reaches 2**62.
"""


def milliseconds(time: int | datetime, what: str = "timestamp") -> int:
    """Convert a time to milliseconds since 1970 UTC, rounded down.

    Raises ValueError for `NaT`, a datetime without a time zone, and an int that is evidently seconds,
    microseconds or nanoseconds, and TypeError for other types. The messages name the argument, `what`.
    """
    if isinstance(time, datetime):
        plain: datetime | None = time if type(time) is datetime else plain_time(time)
        if plain is None:
            raise ValueError(f"{what} is NaT, a missing value, but a time is required")
        if plain.tzinfo is None:
            raise ValueError(f"{what}={time!r} has no time zone; use an aware datetime, as datetime.now(UTC)")
        return (plain - _EPOCH) // timedelta(milliseconds=1)
    if isinstance(time, int) and not isinstance(time, bool):
        if (unit := other_unit(time)) is not None:
            raise ValueError(f"{what}={time} looks like {unit}; use milliseconds, or an aware datetime")
        return time
    raise TypeError(f"{what} must be int milliseconds or an aware datetime, not {type(time).__name__}")


def check_number(value: object, what: str) -> None:
    """Raise TypeError for a value that is not a number, such as a string from an environment variable."""
    if not isinstance(value, int | float):
        raise TypeError(f"{what} must be a number, not {type(value).__name__}")


def seconds(duration: float | timedelta, what: str) -> float:
    """The seconds of a duration. Raises TypeError, which names the argument, `what`."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not isinstance(duration, int | float) or isinstance(duration, bool):
        raise TypeError(f"{what} must be seconds or a timedelta, not {type(duration).__name__}")
    return duration


def other_unit(time: int) -> str | None:
    """The unit of an int that is evidently not in milliseconds; None for milliseconds."""
    return next((unit for start, end, unit in _OTHER_UNITS if start <= time < end), None)


def unambiguous(time: int) -> int | datetime:
    """Return milliseconds in a form that `milliseconds` accepts, even if the int looks like seconds."""
    is_early = other_unit(time) == "seconds"
    return _EPOCH + timedelta(milliseconds=time) if is_early else time
