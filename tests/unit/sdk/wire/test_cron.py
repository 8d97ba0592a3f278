"""When cron expressions run (rule S3)."""

from __future__ import annotations

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from millpond.wire.cron import next_run
from millpond.wire.errors import InvalidRequest

BERLIN = ZoneInfo("Europe/Berlin")


def runs(expression, begin, days):
    """The runs in so many days from a time in Berlin on, as text."""
    after, found = int(begin.timestamp() * 1000), []
    while (after := next_run(expression, "Europe/Berlin", after)) < (
        begin + timedelta(days=days)
    ).timestamp() * 1000:
        found.append(datetime.fromtimestamp(after / 1000, BERLIN).strftime("%d %H:%M %Z"))
    return found


def test_a_run_is_at_the_same_time_of_day_in_summer_and_winter():
    assert runs("0 2 * * *", datetime(2027, 3, 27, tzinfo=BERLIN), 3) == [
        "27 02:00 CET",
        "28 03:00 CEST",  # there is no 02:00 on that day
        "29 02:00 CEST",
    ]


@pytest.mark.parametrize("minute", [0, 15, 30, 45])
def test_an_hour_that_comes_twice_has_one_run(minute):
    """Also if the last one was in its second half."""
    begin = datetime(2027, 10, 31, tzinfo=BERLIN)
    assert runs("30 2 * * *", begin, 2) == ["31 02:30 CEST", "01 02:30 CET"]
    second = datetime(2027, 10, 31, 2, minute, tzinfo=BERLIN, fold=1)
    found = next_run("30 2 * * *", "Europe/Berlin", int(second.timestamp() * 1000))
    assert found == datetime(2027, 11, 1, 2, 30, tzinfo=BERLIN).timestamp() * 1000


@pytest.mark.parametrize(
    ("expression", "timezone", "reason"),
    [
        ("", "UTC", "five fields"),
        ("* * * * * *", "UTC", "five fields"),
        ("60 * * * *", "UTC", "minute"),
        ("0 0 30 2 *", "UTC", "day"),
        ("* * * * *", "", "time zone"),
        ("* * * * *", "Europe", "time zone"),
        ("* * * * *", "Mars/Base", "time zone"),
        ("* * * * *", "../../etc/passwd", "time zone"),
    ],
)
def test_what_makes_no_sense_is_refused_with_its_reason(expression, timezone, reason):
    with pytest.raises(InvalidRequest, match=f"(?i){reason}"):
        next_run(expression, timezone, 0)


def test_a_range_of_one_value_with_a_step_is_that_value():
    assert runs("0 5-5/2 * * *", datetime(2027, 1, 4, tzinfo=BERLIN), 1) == ["04 05:00 CET"]


def test_a_day_that_never_comes_leaves_the_day_of_the_week():
    assert runs("0 5 30 2 MON", datetime(2027, 2, 1, tzinfo=BERLIN), 8) == ["01 05:00 CET", "08 05:00 CET"]
