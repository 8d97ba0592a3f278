"""Computes a cron schedule's next run, also if a wrong clock has produced its last run (rule S3).

The modules in `schedules` and `millpond.embedded.scheduled` share these functions.
"""

from __future__ import annotations

from typing import Final

from millpond.wire.cron import next_run
from millpond_broker.core.cluster.clocks import FLOOR_STEP_MS, SKEW_MS_MAX

CLOCKS_DIFFER_MS: Final = FLOOR_STEP_MS + 2 * SKEW_MS_MAX
"""How far the time of one leader may be behind that of an earlier one, unless most clocks were wrong."""


def run_after(cron: str, timezone: str, last_run_ms: int, now_ms: int) -> int:
    """Return the time of the run that follows the one at `last_run_ms`. Raises InvalidRequest.

    If that last run lies far in the future, a wrong clock has produced it, and the runs before it still take
    place. Only the last run itself is not repeated.
    """
    next_ms = next_run(cron, timezone, now_ms)
    is_far_ahead = last_run_ms > now_ms + CLOCKS_DIFFER_MS
    if next_ms > last_run_ms or (is_far_ahead and next_ms < last_run_ms):
        return next_ms
    return next_run(cron, timezone, last_run_ms)


def corrected_run(cron: str, timezone: str, last_run_ms: int, due_ms: int, now_ms: int) -> int | None:
    """Return an earlier time for the next run, if `due_ms` is later than any clock within CLOCKS_DIFFER_MS
    would have chosen. Otherwise return None. Raises InvalidRequest.
    """
    next_ms = run_after(cron, timezone, last_run_ms, now_ms)
    return next_ms if due_ms > max(next_ms, next_run(cron, timezone, now_ms + CLOCKS_DIFFER_MS)) else None
