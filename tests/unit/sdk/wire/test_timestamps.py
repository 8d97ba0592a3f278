"""The two ways to write a time."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone

import pytest

from millpond.wire.timestamps import milliseconds


def test_a_time_is_milliseconds_or_an_aware_datetime() -> None:
    assert milliseconds(17) == 17
    assert milliseconds(datetime(1970, 1, 1, 0, 0, 1, 999, tzinfo=UTC)) == 1000
    assert milliseconds(datetime(1970, 1, 1, 1, tzinfo=timezone(timedelta(hours=1)))) == 0
    assert milliseconds(datetime(1969, 12, 31, 23, 59, 59, 999_999, tzinfo=UTC)) == -1


def test_a_datetime_without_a_zone_and_other_types_are_refused_by_the_arguments_name() -> None:
    with pytest.raises(ValueError, match=r"since=.*no time zone"):
        milliseconds(datetime(2026, 1, 1), "since")  # noqa: DTZ001 - what is refused
    for wrong in ("now", 1.5, True):
        with pytest.raises(TypeError, match="timestamp must be"):
            milliseconds(wrong)  # type: ignore[arg-type]  # what is refused


@pytest.mark.parametrize(
    ("time", "unit"),
    [
        (10**9, "seconds"),
        (1_700_000_000, "seconds"),
        (10**10 - 1, "seconds"),
        (1_700_000_000_000_000, "microseconds"),
        (1_700_000_000_000_000_000, "nanoseconds"),
    ],
)
def test_an_int_that_is_evidently_of_another_unit_is_refused_by_the_units_name(time: int, unit: str) -> None:
    """`int(time.time())` as milliseconds is a day in January 1970."""
    with pytest.raises(ValueError, match=f"since={time} looks like {unit}; use milliseconds"):
        milliseconds(time, "since")


@pytest.mark.parametrize("time", [0, 10**9 - 1, 10**10, 1_700_000_000_000, 10**15 - 1])
def test_other_ints_are_milliseconds(time: int) -> None:
    assert milliseconds(time) == time
