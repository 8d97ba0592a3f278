"""The pace at which jobs return to a pool that is full."""

from heapq import heappop, heappush
from itertools import pairwise
from statistics import mean

import pytest

from millpond.tasks._working.overflow import DELAY_SECONDS_MAX, OFFERS_MIN, Overflow


def congested(jobs, seconds):
    """Turn jobs away whenever they return. Returns the times of all offers, too."""
    overflow, due, offers = Overflow(), [number / 10_000 for number in range(jobs)], []
    while (now := heappop(due)) < seconds:
        offers.append(now)
        heappush(due, now + overflow.delay("normal", "aa", 60.0, now))
    return overflow, offers


@pytest.mark.parametrize("jobs", [50, 1000, 4000])
def test_the_pace_does_not_grow_with_the_backlog(jobs):
    overflow, offers = congested(jobs, 900)
    assert OFFERS_MIN / 2 < sum(at >= 600 for at in offers) / 300 < OFFERS_MIN * 2
    assert overflow.until <= 900 + DELAY_SECONDS_MAX


def test_a_short_stall_sends_no_job_away_for_long():
    assert congested(5000, 1)[0].until < 4


def test_an_urgent_job_and_that_of_a_small_tenant_return_first():
    overflow, _ = congested(1000, 200)
    assert overflow.delay("high", "aa", 60.0, 200) < overflow.delay("normal", "bb", 60.0, 200) < 1
    for behind in ("normal", "aa"), ("low", "cc"):
        assert mean(overflow.delay(*behind, 60.0, 200) for _ in range(20)) > 30


def test_jobs_do_not_return_in_waves():
    assert max(later - at for at, later in pairwise(congested(3000, 120)[1])) < 0.5
