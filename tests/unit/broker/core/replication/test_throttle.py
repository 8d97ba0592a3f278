"""A rate that is not exceeded for long."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from millpond_broker.core.replication.throttle import TREND_MS, Copy, Throttle


def test_the_throttle_waits_after_too_many_bytes() -> None:
    throttle = Throttle(1000)
    assert throttle.wait_ms(5) == 0
    throttle.took(500, 5)
    assert throttle.wait_ms(5) == 500
    assert throttle.wait_ms(505) == 0


def test_the_rate_is_unused_from_the_end_of_a_wait() -> None:
    throttle = Throttle(1000)
    throttle.took(500, 0)
    assert [throttle.unused_bytes(now_ms) for now_ms in (100, 500, 700)] == [0, 0, 200]


@given(st.lists(st.tuples(st.integers(0, 5000), st.integers(0, 3000)), max_size=60))
def test_the_rate_holds_but_for_the_last(takes: list[tuple[int, int]]) -> None:
    throttle, now_ms, taken = Throttle(1000), 0.0, 0
    for size, later_ms in takes:
        now_ms += later_ms
        if throttle.wait_ms(now_ms) == 0:
            assert taken <= now_ms, "a byte a millisecond, before this one"
            throttle.took(size, now_ms)
            taken += size


def test_a_new_rate_also_applies_to_the_current_wait() -> None:
    throttle = Throttle(1000)
    throttle.took(1000, 0)
    throttle.set_rate(2000, 200)
    assert throttle.wait_ms(200) == 400


@given(st.lists(st.tuples(st.integers(0, 3000), st.integers(1, 5000), st.integers(0, 2000)), max_size=60))
def test_a_copy_waits_only_while_it_is_ahead_of_new_writes_and_exceeds_them_only_by_its_rate(steps) -> None:
    copy = Copy(Throttle(1000), 0, 0)
    now_ms = written = pushed = 0
    for new_bytes, batch_bytes, later_ms in steps:
        now_ms += later_ms
        written += new_bytes
        copy.note_written(written)
        if copy.wait_ms(now_ms):
            assert pushed >= written
        else:
            assert copy.push_bytes(now_ms) > 0
            copy.pushed(batch_bytes, now_ms)
            pushed += batch_bytes
        assert pushed <= written + now_ms + 2 * 5000, "one batch each for the rate and the new writes"


def test_a_copy_loses_ground_only_while_its_backlog_keeps_growing() -> None:
    copy = Copy(Throttle(1000), 0, 0)
    verdicts = []
    for interval, pushed_bytes in enumerate([50, 50, 100, 99, 99, 99, 99, 101], start=1):
        copy.note_written(100 * interval)
        copy.pushed(pushed_bytes, interval * TREND_MS)
        verdicts.append(copy.check_trend(interval * TREND_MS))
    assert verdicts == [False, False, False, False, False, True, True, False]
