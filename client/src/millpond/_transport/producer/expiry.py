"""Adds the header that says when a message expires, for the `ttl=` of producers, transactions and
requests.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

from millpond.wire.companions import EXPIRES
from millpond.wire.durations import Duration, ttl_ms
from millpond.wire.records.record import Headers, headers_of


def expiring(headers: Any, ttl: Duration) -> Headers:
    """Return the headers of a message that expires `ttl` seconds from now.

    Raises TypeError and ValueError for a time to live that is not valid.
    """
    return expiring_at(headers, time.time_ns() // 1_000_000 + ttl_ms(ttl))


def expiring_at(headers: Any, expires: int) -> Headers:
    """Return the headers of a message that expires at `expires`, in ms since 1970."""
    return Headers([*headers_of(headers).multi_items(), (EXPIRES, str(expires).encode())])


def expiring_column(headers: Iterable[Any] | None, ttl: Duration, count: int) -> list[Headers]:
    """Apply `expiring` to a column of headers. None stands for `count` messages without headers."""
    if headers is None:
        return [expiring(None, ttl)] * count
    return [expiring(record_headers, ttl) for record_headers in headers]
