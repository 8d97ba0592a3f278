"""Limits the handshakes on the port for other brokers, in number and in time.

Peers are not authenticated before the handshake ends. If the first ones were preferred, a few strangers who
open streams and send nothing could keep all brokers out. Therefore the newest handshake is accepted, and the
oldest is ended: a genuine peer needs only milliseconds. `server.py` enters each handshake here.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

from millpond_broker.rpc.peers.handshake import Reason
from millpond_broker.rpc.peers.round_trips import RoundTrips

HANDSHAKES_MAX: Final = 16
"""The limit for handshakes in progress, in a small cluster."""
HANDSHAKES_PER_PEER: Final = 2
"""In a larger cluster, the limit is this many for each peer that has been authenticated, so no stranger can
raise it. All brokers connect at once to one that starts or becomes the controller, and must not push each
other out."""
HANDSHAKE_SECONDS_MAX: Final = 2.0
"""The time-out of one handshake: three round trips, each of which may take a third of a second."""


class PendingHandshake:
    """A handshake that is in progress."""

    def __init__(self, deadline: float, cancel: Callable[[], object]) -> None:
        self.deadline = deadline
        self.cancel = cancel
        """Ends the stream. Can be called from any thread."""
        self.given_up: Reason | None = None
        """Why the limit has ended this handshake, if it has."""


class HandshakeLimit:
    """Ends handshakes that take too long. Its thread sleeps while there are none."""

    def __init__(self, handshakes_max: int) -> None:
        """`handshakes_max` is the limit that no number of peers raises."""
        self._handshakes_max = handshakes_max
        self.round_trips: Final = RoundTrips()
        """The round trips measured in the handshakes of this port, and of the streams that it opens."""
        self._changed = threading.Condition()
        self._pending: list[PendingHandshake] = []
        """Ordered by deadline."""
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="millpond-peer-gate", daemon=True)

    def start(self) -> None:
        """Start to enforce deadlines."""
        self._thread.start()

    def enter(self, cancel: Callable[[], object]) -> PendingHandshake:
        """Begin a handshake. If there are too many, the oldest is ended."""
        handshake = PendingHandshake(time.monotonic() + HANDSHAKE_SECONDS_MAX, cancel)
        oldest = None
        with self._changed:
            limit = max(HANDSHAKES_MAX, HANDSHAKES_PER_PEER * self.round_trips.peers)
            if len(self._pending) >= min(limit, self._handshakes_max):
                oldest = self._pending.pop(0)
                oldest.given_up = Reason.TOO_MANY
            self._pending.append(handshake)
            assert len(self._pending) <= self._handshakes_max
            self._changed.notify()
        if oldest is not None:
            oldest.cancel()
        return handshake

    def leave(self, handshake: PendingHandshake) -> None:
        """Remove a handshake that has ended."""
        with self._changed:
            if handshake in self._pending:
                self._pending.remove(handshake)

    def close(self, seconds: float) -> None:
        """End the thread."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        if self._thread.ident is not None:
            self._thread.join(seconds)

    def _run(self) -> None:
        while True:
            with self._changed:
                if self._closed:
                    return
                wait = self._pending[0].deadline - time.monotonic() if self._pending else None
                if wait is None or wait > 0:
                    self._changed.wait(wait)
                    continue
                late = self._pending.pop(0)
                late.given_up = Reason.TOO_SLOW
            late.cancel()
