"""Recognises a time that was given where an offset is expected, or that is in the future."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from numbers import Real
from typing import Final, cast

from millpond.wire.errors import InvalidRequest

_SECONDS: Final = range(1_100_000_000, 2**31 - 1)
"""The years 2004 to 2038. This leaves out the numbers that programs use for "the end": 10**9, 2**31 - 1."""
_CLOCK_SKEW_SECONDS: Final = 60
_DATES: Final = range(2004_01_01, 2100_01_01)


def checked_offset(value: object, name: str) -> int:
    """Return a whole number of any numeric type as an int, so that the checks for offsets apply to it.

    Raises TypeError for anything else, such as the result of `time.time()`.
    """
    with suppress(TypeError, ValueError, OverflowError):
        if isinstance(value, Real) and (offset := int(cast("float", value))) == value:
            return offset
    raise TypeError(f"{name}={value!r} is not an offset, which is a whole number")


def stop_warning(stop: int, ends: Iterable[int]) -> str | None:
    """Return a warning if the offset `stop` is past all the end offsets and looks like a time."""
    if stop <= max(ends, default=0) or (time := time_resembling(stop)) is None:
        return None
    return f"stop={stop} is an offset past the end, so everything is read; to stop at {time}, use a datetime"


def time_resembling(offset: int) -> str | None:
    """Return the ISO 8601 form of a number that looks like a Unix time (s, ms, µs or ns) or like YYYYMMDD."""
    for per_second in (1, 10**3, 10**6, 10**9):
        if offset // per_second in _SECONDS:
            return f"{datetime.fromtimestamp(offset // per_second, UTC):%Y-%m-%dT%H:%M:%SZ}"
    if offset in _DATES:
        with suppress(ValueError):
            return f"{datetime.fromisoformat(str(offset)):%Y-%m-%d}"
    return None


def is_future(position: object, now: datetime) -> bool:
    """Whether a position is a time that is further ahead than clock skew explains."""
    return isinstance(position, datetime) and position.timestamp() > now.timestamp() + _CLOCK_SKEW_SECONDS


def check_not_future(time_ms: int, now_s: float) -> None:
    """Raise InvalidRequest for a time in the future: a group that moved there would skip its backlog."""
    if (ahead_s := time_ms / 1000 - now_s) > _CLOCK_SKEW_SECONDS:
        raise InvalidRequest(
            reason=f"the time is {ahead_s / 60:,.0f} minutes in the future, so the group was not moved; check"
            " its time zone, or move to 'end' to skip all records"
        )
