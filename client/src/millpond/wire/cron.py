"""Computes the next run of a cron expression (rule S3).

cronsim does what Debian's cron does when clocks change: a run at a time that is skipped comes right after the
gap, and one at a time that comes twice is not repeated. cronsim has no dependencies, and is maintained by the
makers of a service for cron jobs.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from millpond.wire.errors import InvalidRequest
from millpond.wire.schedules import AHEAD_MS_MAX, interval_ms_of

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
TEXT_MAX: Final = 200
"""The maximum length of an expression, and of the name of a time zone."""
INTERVAL_MS_MIN: Final = 1000
"""The shortest interval of a repeating schedule. A run takes several replicated writes and may be 200 ms
late, so shorter intervals could not be kept.
"""


def next_run(expression: str, timezone: str, after_ms: int) -> int:
    """Return the time of the first run after `after_ms`, in ms since 1970. Raises InvalidRequest."""
    if (interval_ms := interval_ms_of(expression)) is not None:
        if not INTERVAL_MS_MIN <= interval_ms <= AHEAD_MS_MAX:
            raise InvalidRequest(reason=f"an interval of {interval_ms} ms is not from a second to ten years")
        # Counted from 1970, so that a program that declares the schedule at every start does not postpone it.
        return (after_ms // interval_ms + 1) * interval_ms
    if len(expression) > TEXT_MAX or len(expression.split()) != 5:
        reason = "it needs five fields: minute, hour, day of the month, month, day of the week"
        raise InvalidRequest(reason=f"{expression[:TEXT_MAX]!r} is not a cron expression: {reason}")
    try:
        zone = ZoneInfo(timezone[:TEXT_MAX])
    except (ValueError, OSError, KeyError):  # KeyError: an unknown name
        raise InvalidRequest(
            reason=f"this broker does not know the time zone {timezone[:TEXT_MAX]!r}"
        ) from None
    after = _EPOCH + timedelta(milliseconds=after_ms)
    try:
        for run in CronSim(expression, after.astimezone(zone)):
            if run.astimezone(UTC) > after:  # a repeated hour can yield an earlier time
                return (run - _EPOCH) // timedelta(milliseconds=1)
    except CronSimError as error:
        raise InvalidRequest(reason=f"{expression!r} is not a cron expression: {error}") from None
    raise InvalidRequest(reason=f"{expression!r} never matches any time")
