"""Waiting between attempts, and deadlines."""

from __future__ import annotations

import pytest

from millpond._core.backoff import Backoff, Deadline


def test_delays_double_up_to_the_cap_and_spread_over_their_upper_half() -> None:
    backoff = Backoff(first_s=0.1, factor=2.0, max_s=1.0)
    assert [backoff.delay_s(failures, 0.0) for failures in (1, 2, 3, 4, 5)] == [0.05, 0.1, 0.2, 0.4, 0.5]
    assert backoff.delay_s(10_000, 0.999) < 1.0
    assert backoff.delay_s(1, 0.5) == pytest.approx(0.075)


def test_a_deadline_runs_out() -> None:
    deadline = Deadline.after(10.0, 2.5)
    assert deadline.left_s(11.0) == 1.5
    assert not deadline.expired(12.4)
    assert deadline.expired(12.5)
    assert deadline.left_s(20.0) == 0.0
