"""The history turns totals into rates, keeps levels, and forgets after an hour."""

from millpond.wire.activity import STEP_MS, STEPS
from millpond_broker.core.activity.history import History, Series

RECORDS, BACKLOG = Series("t", "", "records_in"), Series("t", "g", "backlog")


def sums(history, now_ms):
    return history.sums(history.steps(now_ms), lambda _: True)


def test_samples_of_one_step_give_one_rate_and_the_last_level():
    history = History(0)
    history.record(1000, {RECORDS: 10, BACKLOG: 7})
    history.record(5000, {RECORDS: 50, BACKLOG: 3})
    history.record(STEP_MS, {RECORDS: 20})  # the total has begun again
    assert sums(history, STEP_MS) == {"records_in": [10, 2], "backlog": [3, 0]}


def test_steps_without_a_sample_are_left_out_and_old_ones_do_not_come_back():
    history = History(0)
    for step in (1, 2, STEPS + 2):
        history.record(step * STEP_MS, {BACKLOG: step})
    assert history.steps((STEPS + 2) * STEP_MS) == [STEPS + 2]
    assert sums(history, (STEPS + 2) * STEP_MS) == {"backlog": [STEPS + 2]}


def test_a_series_without_room_is_admitted_once_another_was_idle_for_an_hour():
    history = History(0, series_max=1)
    history.record(1000, {RECORDS: 1, BACKLOG: 1})
    assert (list(sums(history, 1000)), history.is_complete(1000)) == (["records_in"], False)
    for step in range(1, 2 * STEPS + 1):
        history.record(now_ms := step * STEP_MS, {RECORDS: 1, BACKLOG: 1})
    assert (sums(history, now_ms), history.is_complete(now_ms)) == ({"backlog": [1] * STEPS}, True)
