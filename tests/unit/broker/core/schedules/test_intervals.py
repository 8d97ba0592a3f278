"""Intervals, and runs that expire."""

from __future__ import annotations

import pytest

from millpond.errors import InvalidRequest
from millpond.wire.cron import next_run
from millpond.wire.schedules import every
from millpond_broker.core.schedules.messages import RUN_TTL, Message
from millpond_broker.rpc.backup import _message_to_schedule
from millpond_broker.rpc.schedules import _new_message


@pytest.mark.parametrize("interval_ms", [1000, 1500, 1001, 10_000, 100_000, 86_400_000])
def test_runs_are_the_multiples_of_an_interval(interval_ms: int) -> None:
    for after_ms in (7 * interval_ms, 8 * interval_ms - 1):
        assert next_run(every(interval_ms), "UTC", after_ms) == 8 * interval_ms


@pytest.mark.parametrize("expression", ["@every 0s", "@every 0.5s", "@every 999999999999s", "@every s"])
def test_an_interval_out_of_bounds_is_refused(expression: str) -> None:
    with pytest.raises(InvalidRequest):
        next_run(expression, "UTC", 0)


def test_a_backup_has_the_time_to_live_of_runs() -> None:
    stored = Message(5000, b"t" * 16, b"", headers=((RUN_TTL, b"70"), ("a", b"b")), id="x", cron="@every 5s")
    assert stored.produced_headers == (("a", b"b"), ("millpond-due", b"5000"), ("millpond-expires", b"5070"))
    restored = _new_message(_message_to_schedule(stored), is_staged=False)
    assert (restored.cron, restored.ttl_ms, restored.headers) == ("@every 5s", 70, (("a", b"b"),))
