"""The time since a clock was corrected (rule S5)."""

from millpond.wire.clocks import LastCorrection

HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS


def test_the_time_counts_from_the_last_correction_and_only_while_a_stored_time_is_ahead():
    correction = LastCorrection()
    assert correction.waited_ms(YEAR_MS, 0, 0.0) == 0
    assert correction.waited_ms(YEAR_MS, 2 * HOUR_MS + 1000, 1.0) == 1000
    assert correction.waited_ms(YEAR_MS, 2000, 2.0) is None
    assert correction.waited_ms(YEAR_MS, 3000, 3.0) == 0
    assert correction.waited_ms(YEAR_MS, 5000, 5.0) == 2000
    assert correction.waited_ms(YEAR_MS, YEAR_MS, 6.0) is None
