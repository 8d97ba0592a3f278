"""How long a broker may take to answer an administrator."""

from __future__ import annotations

import pytest

from millpond._core.retry import Deadline
from millpond._transport.admin.offsets import ATTEMPT_SECONDS, Attempts
from millpond.wire.errors import NotLeader, OperationTimeout

LATE = OperationTimeout(what="it", timeout=1.0)


class Clock:
    """Of a connection."""

    def left_s(self, deadline: Deadline) -> float:
        return deadline.left_s(0.0)


@pytest.mark.parametrize(
    ("left_s", "found"),
    [
        (1000.0, [ATTEMPT_SECONDS, 2 * ATTEMPT_SECONDS, 4 * ATTEMPT_SECONDS]),
        (ATTEMPT_SECONDS + 1, [ATTEMPT_SECONDS, ATTEMPT_SECONDS + 1, ATTEMPT_SECONDS + 1]),
    ],
)
def test_a_slow_broker_gets_more_time_with_each_attempt_but_not_more_than_is_left(
    left_s: float, found: list[float]
) -> None:
    attempts = Attempts(Clock(), Deadline.after(0.0, left_s))
    for seconds in found:
        assert attempts.seconds == seconds
        attempts.failed(LATE)
    for _ in range(100):
        attempts.failed(LATE)
    assert attempts.seconds < 60, "however many there were"


def test_after_quick_refusals_a_broker_that_hangs_costs_no_more_time_than_at_first() -> None:
    """As during a fail-over, when brokers say that they do not lead."""
    attempts = Attempts(Clock(), Deadline.after(0.0, 1000.0))
    for _ in range(5):
        attempts.failed(NotLeader(topic="t", partition=0))
    assert attempts.seconds == ATTEMPT_SECONDS
