"""The sending side of the link to one other voter, which one thread reopens whenever it breaks.

Only this thread notifies the voter, so that "connected" and "disconnected" always alternate. `voter_links.py`
has one `OutgoingLink` for each peer.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from millpond_broker.core.backoff import Backoff
from millpond_broker.observe.logs import event
from millpond_broker.peers.voter_port import PeerEvents
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.peers.discovery import Discovery
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason
from millpond_broker.rpc.peers.log import PeerLog
from millpond_broker.rpc.peers.voter_connection import Connection

_log: Final = logging.getLogger(__name__)

CONNECT_BACKOFF: Final = Backoff.doubling(0.1, 0.8)
"""The pauses between attempts to connect. The first is for the end of a link that worked. With the longest,
a peer that is running again is found within a second."""
WORKED_SECONDS: Final = 1.0
"""How long a link must last to count as working."""
PREDECESSOR_SECONDS_MAX: Final = 3.0
"""How long to wait for the thread of the previous link to the peer."""

_USUAL: Final = (Reason.UNREACHABLE, Reason.MOVED, Reason.CLOSED)
"""Reasons that are normal when peers stop and start, and so are not logged as warnings."""


@dataclass(frozen=True, slots=True)
class Shared:
    """The callbacks, secret, log and connection settings that all outgoing links of a voter share."""

    events: PeerEvents
    secret: bytes
    log: PeerLog
    discovery: Discovery
    direct_encryption: Encryption | None
    """For direct connections; None if links stay on gRPC."""


class OutgoingLink:
    """Keeps a connection to one other voter open, and reconnects when it breaks. `after` is the previous,
    closed link to the same peer, whose thread has to end first.
    """

    def __init__(self, peer: int, address: str, shared: Shared, after: OutgoingLink | None) -> None:
        self._peer = peer
        self._shared = shared
        self._after = after
        self._changed = threading.Condition()
        """Guards the following fields. It is never held while the voter is called."""
        self._address = address
        self._given_up = False
        self._connection: Connection | None = None
        self._not_before = 0.0
        """When the next attempt may begin."""
        self._earliest = 0.0
        """When the next attempt may begin if the peer is known to be running."""
        self._told_at: float | None = None
        """When the voter was notified of the current link. Used only on the thread of the link."""
        self._thread = threading.Thread(target=self._run, name=f"millpond-peer-{peer}", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def move(self, address: str) -> None:
        """Connect to another address from now on."""
        with self._changed:
            if address == self._address:
                return
            self._address = address
            self._not_before = 0.0
            connection = self._connection
            self._changed.notify_all()
        if connection is not None:
            connection.end(LinkRefused(Reason.MOVED, "the address of the peer has changed"))

    def hurry(self) -> None:
        """Note that the peer is running: shorten the pause, and replace an attempt that began before. That
        attempt may be waiting for a name server, which can take seconds to report that a name does not exist.
        """
        with self._changed:
            self._not_before = min(self._not_before, self._earliest)
            connection = self._connection
            self._changed.notify_all()
        if connection is not None:
            connection.hurry()

    def put(self, messages: Sequence[bytes]) -> None:
        """Queue messages on the current link, if any."""
        if (connection := self._connection) is not None:
            connection.put(messages)

    def give_up(self) -> None:
        """Close the link. The voter is no longer notified, and the thread ends soon."""
        with self._changed:
            self._given_up = True
            connection = self._connection
            self._changed.notify_all()
        if connection is not None:
            connection.end(LinkRefused(Reason.CLOSED, "the link was closed"))

    def join(self, seconds: float) -> bool:
        """Wait for the thread to end. Return whether it has."""
        if self._thread is threading.current_thread():
            return False
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def _run(self) -> None:
        if self._after is not None:
            self._after.join(PREDECESSOR_SECONDS_MAX)
            self._after = None
        failures = 0
        while (connection := self._next_connection()) is not None:
            self._told_at = None
            try:
                end = connection.run(self._notify_connected, self._notify_disconnected)
            except Exception as error:  # the top level of a thread: after a bug, the link is opened again
                event(_log, logging.ERROR, "peer_link_failed", peer=self._peer, trace=error)
                end = LinkRefused(Reason.FAILED, f"{type(error).__name__} in a link")
            with self._changed:
                self._connection = None
            worked = self._told_at is not None and time.monotonic() - self._told_at >= WORKED_SECONDS
            failures = 0 if worked else failures + 1
            pause = CONNECT_BACKOFF.pause_s(failures)
            self._schedule_retry_and_log(end, pause, connected=self._told_at is not None)

    def _next_connection(self) -> Connection | None:
        """Wait until the next attempt may begin, and return its connection; None once the link is given
        up.
        """
        with self._changed:
            while not self._given_up:
                if (wait := self._not_before - time.monotonic()) <= 0:
                    shared = self._shared
                    self._connection = Connection(
                        self._peer,
                        self._address,
                        shared.events,
                        shared.secret,
                        shared.discovery,
                        direct_encryption=shared.direct_encryption,
                    )
                    return self._connection
                self._changed.wait(wait)
            return None

    def _schedule_retry_and_log(self, end: LinkRefused, pause: float, *, connected: bool) -> None:
        now = time.monotonic()
        with self._changed:
            if self._given_up:
                return
            moved = end.reason is Reason.MOVED
            self._not_before = now if moved else now + pause
            self._earliest = now if moved else now + CONNECT_BACKOFF.first_s
            address = self._address
        name = "peer_lost" if connected else "peer_not_reached"
        level = logging.INFO if end.reason in _USUAL else logging.WARNING
        self._shared.log.tell(level, name, self._peer, end.reason, address=address, detail=end.detail)

    def _notify_connected(self) -> None:
        with self._changed:
            if self._given_up:
                return
        self._told_at = time.monotonic()
        self._shared.log.tell(logging.INFO, "peer_reached", self._peer, address=self._address)
        self._shared.events.on_connected(self._peer)

    def _notify_disconnected(self) -> None:
        with self._changed:
            if self._given_up or self._told_at is None:
                return
        self._shared.events.on_disconnected(self._peer)
