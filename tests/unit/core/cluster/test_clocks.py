"""The cluster's time, and what one broker adds to its clock (rule 45)."""

import pytest

from millpond_broker.core.cluster.clocks import (
    JUMP_HOLD_MS,
    SKEW_MS_MAX,
    ClockReport,
    ClusterTime,
    Correction,
    cluster_time,
)

NOW, WEEK = 1_800_000_000_000, 7 * 86_400_000


@pytest.mark.parametrize(
    ("reports", "voters", "expected"),
    [
        ([ClockReport(NOW), ClockReport(NOW + WEEK), ClockReport(NOW + 5)], 3, (NOW + 5, True)),
        ([ClockReport(NOW - WEEK), ClockReport(NOW), ClockReport(NOW + 5)], 3, (NOW, True)),
        ([ClockReport(NOW)], 1, (NOW, True)),
        ([ClockReport(NOW + WEEK)], 3, (NOW + WEEK, False)),
        ([ClockReport(NOW + WEEK), ClockReport(NOW)], 3, (NOW, False)),
        ([ClockReport(NOW - WEEK), ClockReport(NOW, is_confirmed=True)], 3, (NOW, True)),
        ([ClockReport(NOW + WEEK, -WEEK, is_confirmed=True)], 3, (NOW, True)),
    ],
)
def test_the_time_is_that_of_a_majority_or_the_last_confirmed_or_the_earliest(reports, voters, expected):
    assert cluster_time(reports, voters)[:2] == expected


def test_a_jump_has_no_effect_before_the_controller_has_answered():
    correction = Correction(NOW, 0, is_alone=False)
    correction.told(ClusterTime(NOW, is_confirmed=True), NOW, 0)
    assert correction.read(NOW + WEEK + 100, 100) == NOW + 100


def test_a_clock_near_the_limit_is_not_right_and_wrong_by_turns():
    correction = Correction(NOW, 0, is_alone=False)
    for skew_ms, is_corrected in [
        (SKEW_MS_MAX, False),
        (SKEW_MS_MAX + 1, True),
        (SKEW_MS_MAX - 1, True),
        (9, False),
    ]:
        correction.told(ClusterTime(NOW + skew_ms, is_confirmed=True), NOW, 0)
        assert bool(correction.ms) == is_corrected


def test_a_single_broker_follows_a_jump_and_holds_deletions_until_it_is_taken_back():
    correction = Correction(NOW, 0, is_alone=True)
    assert correction.read(NOW + WEEK, 0) == NOW + WEEK
    assert (correction.held_ms(0), correction.held_ms(JUMP_HOLD_MS)) == (JUMP_HOLD_MS, 0)
    assert correction.read(NOW + 10, 10) == NOW + 10
    assert correction.held_ms(10) == 0
