"""Converts the arguments that say when a scheduled message is due to the form that brokers accept."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, tzinfo
from typing import Final, NamedTuple

from millpond.wire import schedules
from millpond.wire.durations import Duration, delay_ms, ttl_ms
from millpond.wire.timestamps import milliseconds, seconds

_NAMED: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_TO_SUNDAY: Final = re.compile(r"\b(MON|TUE|WED|THU|FRI|SAT|[1-6])-(?:SUN|0)\b", re.IGNORECASE)
"""Matches a range of weekdays that ends on Sunday. Sunday is both 0 and 7, but a range must end at 7."""
_FIELDS: Final = 5


class When(NamedTuple):
    """When a message is due: one of a time, a delay and a cron expression, which may be an interval."""

    at_ms: int | None = None
    delay_ms: int | None = None
    cron: str = ""
    timezone: str = ""
    ttl_ms: int | None = None
    """The message's time to live, counted from when it is due."""

    def expires_ms(self, now_ms: int) -> int | None:
        """When a one-off message expires; None without a time to live. For a recurring message it is None
        too, because brokers decide that at each run.
        """
        if self.ttl_ms is None or self.cron:
            return None
        return max(self.at_ms or 0, now_ms + (self.delay_ms or 0)) + self.ttl_ms


def when_of(
    *,
    delay: Duration | None,
    at: int | datetime | None,
    cron: str | None,
    every: Duration | None,
    timezone: str | tzinfo,
    ttl: Duration | None,
) -> When:
    """Convert the arguments of `Producer.schedule`. Raises TypeError and ValueError."""
    if sum(each is not None for each in (delay, at, cron, every)) != 1:
        raise TypeError("schedule() takes exactly one of delay=, at=, cron= and every=")
    lives_ms = None if ttl is None else ttl_ms(ttl)
    if cron is not None:
        return When(cron=_normalize_cron(cron), timezone=_zone_name(timezone), ttl_ms=lives_ms)
    if every is not None:
        if _zone_name(timezone) != "UTC":
            raise ValueError("timezone is for cron; every counts in UTC")
        if not 1 <= (every_s := seconds(every, "every")) < math.inf:
            raise ValueError(f"every must be at least a second, not {every}")
        return When(cron=schedules.every(round(1000 * every_s)), timezone="UTC", ttl_ms=lives_ms)
    if at is not None:
        return When(at_ms=milliseconds(at, "at"), ttl_ms=lives_ms)
    assert delay is not None, "one of them is there"
    return When(delay_ms=delay_ms(delay), ttl_ms=lives_ms)


def _normalize_cron(cron: str) -> str:
    if not isinstance(cron, str):
        raise TypeError(f"cron must be a str, not {type(cron).__name__}; every= takes an interval")
    fields = cron.split()
    if len(fields) == _FIELDS and _TO_SUNDAY.search(fields[-1]):
        return " ".join((*fields[:-1], _TO_SUNDAY.sub(r"\1-7", fields[-1])))
    return _NAMED.get(cron.strip().lower(), cron)


def _zone_name(timezone: str | tzinfo) -> str:
    name = "UTC" if timezone == UTC else getattr(timezone, "key", timezone)
    if not isinstance(name, str):
        raise TypeError(f"timezone must be a name such as 'Europe/Paris', or its ZoneInfo, not {timezone!r}")
    return name
