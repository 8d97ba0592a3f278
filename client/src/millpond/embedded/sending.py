"""The options of a produce call: priority, time to live and due time. See `lanes` for places."""

from __future__ import annotations

import time
from datetime import datetime
from typing import Final, NamedTuple

from millpond._core.durations import Duration, delay_ms, ttl_ms
from millpond._core.timestamps import milliseconds
from millpond.embedded.lanes import SCHEDULED, place_of
from millpond.wire.companions import EXPIRES, companion
from millpond.wire.record import Headers
from millpond.wire.schedules import AHEAD_MS_MAX

DUE: Final = "due"
"""The header of a scheduled message: its due time in ms since 1970, a space, and its priority."""


class SendOptions(NamedTuple):
    """The target log, headers and priority that all records of one produce call share."""

    place: int | None = None
    """The log for all records of the call; None: each goes to its partition."""
    headers: Headers | None = None
    priority: str = "normal"


PLAIN: Final = SendOptions()


def at_once(priority: str | None, ttl: Duration | None) -> SendOptions:
    """The options for records that are delivered at once. Raises TypeError and ValueError."""
    if priority is None and ttl is None:
        return PLAIN
    priority = _check_priority(priority)
    return SendOptions(
        place_of(priority), None if ttl is None else Headers([_expiry_header(_now_ms(), ttl)]), priority
    )


def later(
    delay: Duration | None, at: int | datetime | None, priority: str | None, ttl: Duration | None
) -> SendOptions:
    """The options for a scheduled record. Raises TypeError and ValueError."""
    now_ms = _now_ms()
    if delay is not None and at is None:
        due_ms = now_ms + delay_ms(delay)
    elif at is not None and delay is None:
        due_ms = max(now_ms, milliseconds(at, "at"))
    else:
        raise TypeError("schedule() takes exactly one of delay= and at=")
    if due_ms > now_ms + AHEAD_MS_MAX:
        raise ValueError(f"{at if delay is None else delay} is more than ten years ahead")
    priority = _check_priority(priority)
    due = DUE, f"{due_ms} {priority}".encode()
    return SendOptions(
        SCHEDULED, Headers([due] if ttl is None else [due, _expiry_header(due_ms, ttl)]), priority
    )


def has_expired(headers: Headers) -> bool:
    """Whether a message with these headers is past its time to live."""
    text = headers.get(EXPIRES)
    return text is not None and int(text) <= _now_ms()


def _check_priority(priority: str | None) -> str:
    if priority is None:
        return "normal"
    companion("", priority)  # raises ValueError
    return priority


def _expiry_header(from_ms: int, ttl: Duration) -> tuple[str, bytes]:
    return EXPIRES, str(from_ms + ttl_ms(ttl)).encode()


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
