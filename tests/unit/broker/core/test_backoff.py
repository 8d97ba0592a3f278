"""A back-off gives the pauses that it was declared with."""

import math

import pytest

from millpond_broker.core.backoff import Backoff


def test_pauses_double_up_to_the_longest_which_repeats():
    backoff = Backoff.doubling(0.05, 0.5)
    assert [backoff.pause_s(retries) for retries in range(6)] == [0.05, 0.1, 0.2, 0.4, 0.5, 0.5]
    assert backoff.pause_s(10**9) == 0.5


def test_only_a_fixed_pause_can_be_read_without_a_count():
    assert Backoff.fixed(0.3).fixed_s == 0.3
    assert Backoff.fixed(0.3).pause_s(7) == 0.3
    with pytest.raises(AssertionError, match="count of retries"):
        _ = Backoff.doubling(0.1, 0.2).fixed_s


def test_a_wanted_pause_is_kept_within_the_bounds():
    backoff = Backoff.between(1.0, 5.0)
    assert [backoff.clamp_s(wanted_s) for wanted_s in (0.0, 2.5, math.inf)] == [1.0, 2.5, 5.0]


@pytest.mark.parametrize("pauses_s", [(), (0.0,), (0.2, 0.1)], ids=["none", "zero", "shrinking"])
def test_pauses_are_positive_and_never_shrink(pauses_s):
    with pytest.raises(AssertionError):
        Backoff(pauses_s)
