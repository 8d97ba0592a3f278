"""When a broker that ended is started again."""

from __future__ import annotations

from millpond._local.up import restarts
from millpond._local.up.restarts import Restarts


def test_restarts_of_a_broker_have_growing_pauses_and_a_limit() -> None:
    one = Restarts()
    waits = [one.after(0.0) for _ in range(restarts.STARTS_MAX)]
    assert waits[:4] == [0.5, 1.0, 2.0, 4.0]
    assert max(filter(None, waits)) == restarts.LONGEST_SECONDS
    assert None not in waits
    assert one.after(restarts.STEADY_SECONDS - 1) is None


def test_a_broker_that_was_ready_for_a_minute_gets_the_first_pause_again() -> None:
    one = Restarts()
    for _ in range(5):
        one.after(0.0)
    assert one.after(restarts.STEADY_SECONDS) == restarts.FIRST_SECONDS


def test_no_broker_is_restarted_if_restarts_are_disabled() -> None:
    assert Restarts(enabled=False).after(1000.0) is None
