"""Turns the options of a produce call (priority, time to live, due time) into a target log and headers.

`scheduled` reads the headers. `_places` numbers the logs.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from millpond._core.schedule_times import When
from millpond.embedded._places import SCHEDULED, place_of
from millpond.wire.companions import EXPIRES, companion
from millpond.wire.durations import Duration, ttl_ms
from millpond.wire.records.record import Headers
from millpond.wire.schedules import AHEAD_MS_MAX, ID_BYTES_MAX

DUE: Final = "due"
"""The header of a scheduled message: its due time in ms since 1970, a space, and its priority."""
ID: Final = "id"
"""The header of a scheduled message with the id that its sender chose."""
CRON: Final = "cron"
"""The header of a recurring message, as JSON: the expression, the time zone, and each run's time to live."""
DELAYED_AT: Final = "delayed-at"
"""The header of a message with a delay: when the delay began, in ms since 1970 (rule S5)."""
GIVEN: Final = "+"
"""The prefix of the names of the sender's headers in a scheduled message."""

HeadersLike = Mapping[str, bytes] | Iterable[tuple[str, bytes]]
"""Record headers, as a mapping or as `(name, value)` pairs."""


class SendOptions(NamedTuple):
    """The target log, headers and priority that all records of one produce call share."""

    place: int | None = None
    """The log for all records of the call; None: each goes to its partition."""
    headers: Headers | None = None
    priority: str = "normal"


PLAIN: Final = SendOptions()


def at_once(priority: str | None, ttl: Duration | None, headers: HeadersLike | None = None) -> SendOptions:
    """The options for records that are delivered at once. Raises TypeError and ValueError."""
    if priority is None and ttl is None and headers is None:
        return PLAIN
    priority = _check_priority(priority)
    items = [
        *Headers(headers or ()).multi_items(),
        *([] if ttl is None else [_expiry_header(_now_ms(), ttl)]),
    ]
    return SendOptions(place_of(priority), Headers(items) if items else None, priority)


def later(when: When, name: str | None, priority: str | None, headers: HeadersLike | None) -> SendOptions:
    """The options for a scheduled record with this id. Raises TypeError, ValueError and InvalidRequest."""
    now_ms = _now_ms()
    priority = _check_priority(priority)
    if name is not None and not (isinstance(name, str) and 0 < len(name.encode()) <= ID_BYTES_MAX):
        raise ValueError(f"id must be a str of 1 to {ID_BYTES_MAX} bytes, not {name!r}")
    items = [(GIVEN + key, value) for key, value in Headers(headers or ()).multi_items()]
    if when.cron:
        if name is None:
            raise TypeError("cron= and every= need an id=, so that declaring a schedule again replaces it")
        due_ms = next_run(when.cron, when.timezone, now_ms)
        items.append((CRON, json.dumps([when.cron, when.timezone, when.ttl_ms]).encode()))
    else:
        due_ms = max(when.at_ms or 0, now_ms + (when.delay_ms or 0))
    if due_ms > now_ms + AHEAD_MS_MAX:
        raise ValueError("the message would be due more than ten years ahead")
    if when.delay_ms and not when.at_ms:
        items.append((DELAYED_AT, b"%d" % now_ms))
    if (expires_ms := when.expires_ms(now_ms)) is not None:
        items.append((EXPIRES, b"%d" % expires_ms))
    if name is not None:
        items.append((ID, name.encode()))
    return SendOptions(SCHEDULED, Headers([(DUE, f"{due_ms} {priority}".encode()), *items]), priority)


def next_run(cron: str, timezone: str, after_ms: int) -> int:
    """Return the time of a schedule's first run after `after_ms`. Raises InvalidRequest."""
    from millpond.wire import cron as times  # noqa: PLC0415 - only cron schedules need its library

    return times.next_run(cron, timezone, after_ms)


def has_expired(headers: Headers) -> bool:
    """Whether a message with these headers is past its time to live."""
    text = headers.get(EXPIRES, b"")
    return text.isdigit() and int(text) <= _now_ms()


def _check_priority(priority: str | None) -> str:
    if priority is None:
        return "normal"
    companion("", priority)  # raises ValueError
    return priority


def _expiry_header(from_ms: int, ttl: Duration) -> tuple[str, bytes]:
    return EXPIRES, str(from_ms + ttl_ms(ttl)).encode()


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
