"""The samples of when a replica's records have arrived (rule G8)."""

import math

from millpond_broker.core.storage.arrival_times import AGE_SHARE, SAMPLE_SECONDS, SAMPLES_MAX, ArrivalTimes


def test_bounded_samples_enclose_each_arrival_within_a_share_of_its_age():
    times = [1.5 * step for step in range(10_000)]
    arrivals = ArrivalTimes()
    for offset, time in enumerate(times):
        arrivals.note_new(offset, time)
    bounds = [arrivals.bounds(offset) for offset in range(len(times))]
    assert len(set(bounds)) <= SAMPLES_MAX
    for time, (earliest, latest) in zip(times, bounds, strict=True):
        assert earliest <= time <= latest
        assert time - earliest <= max(SAMPLE_SECONDS, AGE_SHARE * (times[-1] + SAMPLE_SECONDS - time))


def test_a_late_copy_does_not_make_records_younger():
    arrivals = ArrivalTimes()
    arrivals.note_copied(5, 100)
    arrivals.note_new(10, 200)
    arrivals.note_copied(20, 900)
    assert [arrivals.bounds(offset) for offset in (4, 5, 20)] == [None, (-math.inf, 100), (200, 900)]


def test_records_that_replace_truncated_ones_have_their_own_time():
    arrivals = ArrivalTimes()
    arrivals.note_new(0, 10)
    arrivals.note_new(8, 20)
    arrivals.truncate(5)
    arrivals.note_new(5, 20.5)
    assert [arrivals.bounds(offset) for offset in (4, 5, 8)] == [(10, 11), (20.5, 21.5), (20.5, 21.5)]
