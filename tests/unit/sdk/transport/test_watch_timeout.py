"""How long a client waits for a broker whose metadata it watches."""

from __future__ import annotations

import pytest

from millpond._transport.connection.watch import IDLE_MS, silence_timeout_s


@pytest.mark.parametrize(
    ("idle_s", "timeout_s"), [(0.1, 0.3), (1.0, 3.0), (IDLE_MS / 1000, 4.0), (10.0, 12.0)]
)
def test_a_broker_hangs_that_sends_nothing_for_three_times_or_is_two_seconds_late(
    idle_s: float, timeout_s: float
) -> None:
    assert silence_timeout_s(idle_s) == pytest.approx(timeout_s)


def test_a_broker_that_sends_changes_alone_is_waited_for() -> None:
    assert silence_timeout_s(0.0) is None
