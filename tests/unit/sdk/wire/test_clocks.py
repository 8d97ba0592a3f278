"""The clock that goes on from a time that was stored ahead (rule S5)."""

from millpond.wire.clocks import ClockAhead

HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS


def test_the_clock_ahead_goes_on_from_the_last_error_and_not_from_the_largest():
    clock = ClockAhead()
    assert clock.read(YEAR_MS, 0, 0.0) == YEAR_MS
    clock.read(YEAR_MS, 2 * HOUR_MS + 1000, 1.0)
    assert clock.read(YEAR_MS, 2000, 2.0) is None
    assert clock.read(YEAR_MS, 3000, 3.0) == 2 * HOUR_MS + 3000
