"""The uptime of the gateways: the time in which some session pool was in touch with the cluster, so that
clients could connect (rule 45).

A pool begins with the spans of time that it finds in the table of sessions, adds its own, and stores them now
and then. If a pool misses some uptime, sessions only expire later, and never too early. `table` is the only
caller.
"""

from __future__ import annotations

import json
from typing import Final

from millpond.gateways import Span, Uptime

STORE_SECONDS: Final = 3600.0
"""How often a pool stores the uptime, and so how much of it a restart may forget."""


class PoolUptime:
    """One pool's view of the uptime. It does no I/O. Each `contact_s` is `Peers.contact_s`."""

    def __init__(self, stored: bytes | None) -> None:
        self._uptime = Uptime()
        self._uptime.restore(_decode(stored))
        self._noted_s: float | None = None
        self._stored_s = 0.0

    def note(self, now_ms: int, contact_s: float) -> None:
        """Count the time in touch with the cluster since the last note."""
        if contact_s != self._noted_s:
            self._noted_s = contact_s
            self._uptime.note(now_ms, int(contact_s * 1000), is_serving=True)

    def since_ms(self, time_ms: int) -> int:
        """Return for how long clients could connect since a time of day."""
        return self._uptime.since_ms(time_ms)

    def take_value_to_store(self, contact_s: float) -> bytes | None:
        """Return the value for the table if it is time to store one."""
        if contact_s - self._stored_s < STORE_SECONDS:
            return None
        self._stored_s = contact_s
        return json.dumps(self._uptime.spans, separators=(",", ":")).encode()


def _decode(value: bytes | None) -> list[Span]:
    try:
        return [Span(int(start_ms), int(end_ms)) for start_ms, end_ms in json.loads(value or b"[]")]
    except (ValueError, TypeError, OverflowError):
        return []  # the count starts again, which can only make sessions expire later
