"""How fast scheduled messages are produced of which many are due."""

from __future__ import annotations

import pytest

from millpond_broker.core.schedules.due_index import Pending, instant
from millpond_broker.schedules.throttle import BACKLOG_SECONDS, RATE_MIN, BacklogThrottle


def backlog(messages: int) -> Pending:
    """So many messages that are due."""
    pending = Pending()
    for number in range(messages):
        pending.add(instant(1, 0), number, number)
    while pending.mark_due(1, messages):
        pass
    return pending


def test_however_many_messages_are_due_they_take_about_the_same_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("millpond_broker.schedules.throttle.RATE_MIN", 10)
    throttle, parts = BacklogThrottle(), [backlog(3000), backlog(2000)]
    for pending in parts:
        throttle.join(pending)
    took = 0.0
    for pending in parts:
        while due := pending.due(0, 100):
            took += throttle.seconds(len(due))
            pending.pop_all([entry[:2] for entry in due])
    assert took == pytest.approx(BACKLOG_SECONDS, rel=0.01)


def test_a_few_messages_do_not_take_as_long() -> None:
    throttle, pending = BacklogThrottle(), backlog(200)
    throttle.join(pending)
    assert throttle.seconds(100) == 100 / RATE_MIN
