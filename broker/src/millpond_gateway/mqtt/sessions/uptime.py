"""When clients could connect: the time in which some session pool was in touch with the cluster (rule 45).

A pool begins with the spans that it finds in the table of sessions, adds its own, and stores them now and
then. Whatever it has missed makes it keep sessions longer.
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
        return []  # the count begins again, which ends no session
