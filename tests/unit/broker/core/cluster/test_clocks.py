"""The cluster's time, and what one broker adds to its clock (rule 45)."""

import pytest

from millpond_broker.core.cluster.clocks import (
    FLOOR_STEP_MS,
    JUMP_HOLD_MS,
    SKEW_MS_MAX,
    ClockReport,
    ClusterTime,
    Correction,
    agreed_time,
    cluster_time,
)
from millpond_broker.core.cluster.sessions import BrokerSession, time_to_store
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.metadata.snapshot import from_snapshot, to_snapshot
from millpond_broker.core.metadata.stored_levels import CLOCKS_LEVEL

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


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ([ClockReport(NOW - WEEK), ClockReport(NOW + 5)], (NOW + 5, False)),
        ([ClockReport(NOW - SKEW_MS_MAX), ClockReport(NOW + WEEK)], (NOW - SKEW_MS_MAX, False)),
        ([ClockReport(NOW - WEEK)], (NOW, False)),
        ([ClockReport(NOW - WEEK, WEEK + 5)], (NOW + 5, False)),
        ([ClockReport(NOW - WEEK), ClockReport(NOW - WEEK)], (NOW - WEEK, True)),
    ],
)
def test_a_clock_that_is_behind_the_floor_counts_only_in_a_majority(reports, expected):
    assert cluster_time(reports, 3, NOW)[:2] == expected


RIGHT, AHEAD = ClockReport(NOW, is_confirmed=True), ClockReport(NOW + WEEK, is_confirmed=True)


@pytest.mark.parametrize(
    ("reports", "brokers", "expected"),
    [
        ([RIGHT, RIGHT, AHEAD], 3, NOW),
        ([RIGHT, AHEAD], 3, None),
        ([AHEAD], 1, None),
        ([AHEAD, AHEAD], 4, None),
        ([AHEAD._replace(is_confirmed=False)] * 3, 3, None),
        ([AHEAD._replace(correction_ms=-WEEK)] * 3, 3, None),
        ([AHEAD._replace(held_ms=1)] * 3, 3, None),
    ],
)
def test_only_a_majority_of_clocks_that_have_not_jumped_sets_the_floor(reports, brokers, expected):
    assert agreed_time(reports, brokers) == expected


@pytest.mark.parametrize(
    ("level", "stored_ms", "expected"),
    [
        (CLOCKS_LEVEL, NOW - FLOOR_STEP_MS, NOW),
        (CLOCKS_LEVEL, NOW - FLOOR_STEP_MS + 1, None),
        (CLOCKS_LEVEL, NOW + SKEW_MS_MAX, None),
        (CLOCKS_LEVEL, NOW + SKEW_MS_MAX + 1, NOW),
    ],
)
def test_the_floor_rises_in_steps_and_falls_when_most_clocks_are_set_back(level, stored_ms, expected):
    live = dict.fromkeys((1, 2), BrokerSession(1, 0, clock=RIGHT))
    assert time_to_store(live, MetadataImage(feature_level=level, agreed_at_ms=stored_ms), 0) == expected


def test_a_snapshot_has_the_floor_only_if_there_is_one():
    assert from_snapshot(to_snapshot(MetadataImage(agreed_at_ms=NOW))).agreed_at_ms == NOW
    assert "agreed_at_ms" not in to_snapshot(MetadataImage()), "older versions must get the same digest"


def test_a_jump_has_no_effect_before_the_controller_has_answered():
    correction = Correction(NOW, 0, is_alone=False)
    correction.adjust(ClusterTime(NOW, is_confirmed=True), NOW, 0)
    assert correction.read(NOW + WEEK + 100, 100) == NOW + 100


def test_a_clock_near_the_limit_is_not_right_and_wrong_by_turns():
    correction = Correction(NOW, 0, is_alone=False)
    for skew_ms, is_corrected in [
        (SKEW_MS_MAX, False),
        (SKEW_MS_MAX + 1, True),
        (SKEW_MS_MAX - 1, True),
        (9, False),
    ]:
        correction.adjust(ClusterTime(NOW + skew_ms, is_confirmed=True), NOW, 0)
        assert bool(correction.ms) == is_corrected


def test_a_single_broker_follows_a_jump_and_holds_deletions_until_it_is_taken_back():
    correction = Correction(NOW, 0, is_alone=True)
    assert correction.read(NOW + WEEK, 0) == NOW + WEEK
    assert (correction.held_ms(0), correction.held_ms(JUMP_HOLD_MS)) == (JUMP_HOLD_MS, 0)
    assert correction.read(NOW + 10, 10) == NOW + 10
    assert correction.held_ms(10) == 0
