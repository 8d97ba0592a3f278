"""Limits the log events of links and streams, which are retried several times a second while a peer is down.

A *kind* is an event's name with its reason and its peer. Each kind is logged at most once a minute, with the
number of events that were left out. `server.py` has the one `PeerLog` of the port.
"""

from __future__ import annotations

import logging
import threading
import time
from typing import Final

from millpond_broker.observe.logs import event

_log: Final = logging.getLogger(__name__)

SECONDS_BETWEEN: Final = 60.0
KINDS_MAX: Final = 256
"""How many kinds are remembered: a few reasons for each peer. A kind never contains data from an
unauthenticated peer. Beyond this number, the oldest is dropped."""


class PeerLog:
    """Logs the events of links at a limited rate. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._kinds: dict[tuple[str, str, int], tuple[float, int]] = {}
        """For each kind, when it was last logged, and how often it has occurred since."""

    def tell(self, level: int, name: str, /, peer: int, reason: str = "", **fields: object) -> None:
        """Log an event, unless one of its kind was logged within a minute. `peer` is the other broker's id,
        or 0 if it is not authenticated.
        """
        now = time.monotonic()
        with self._lock:
            told_at, left_out = self._kinds.get((name, reason, peer), (float("-inf"), 0))
            if now - told_at < SECONDS_BETWEEN:
                self._kinds[name, reason, peer] = told_at, left_out + 1
                return
            self._kinds.pop((name, reason, peer), None)
            while len(self._kinds) >= KINDS_MAX:
                del self._kinds[next(iter(self._kinds))]
            self._kinds[name, reason, peer] = now, 0
        if peer:
            fields["peer"] = peer
        if reason:
            fields["reason"] = reason
        if left_out:
            fields["left_out"] = left_out
        event(_log, level, name, **fields)
