"""The links of one voter over gRPC: one to each other voter, and the ones that they have opened.

`handshake.py` and `frames.py` define the protocol. `voter_outgoing.py` maintains the link to one peer, and
`voter_incoming.py` serves the links of other voters. Where possible, the messages of a link move to a direct
connection (`voter_direct.py`). `port.py` creates the links, on the server that they share with the streams.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from typing import Final

from millpond.wire.errors import InvalidRequest
from millpond_broker.peers.voter_port import PeerEvents
from millpond_broker.rpc.peers.direct_port import DirectPort
from millpond_broker.rpc.peers.frames import MESSAGE_BYTES_MAX
from millpond_broker.rpc.peers.secret import SECRET_BYTES_MIN
from millpond_broker.rpc.peers.server import PeerPortOptions, PeerServer
from millpond_broker.rpc.peers.voter_incoming import IncomingLinks
from millpond_broker.rpc.peers.voter_outgoing import OutgoingLink, Shared

METADATA: Final = "Metadata"
"""The gRPC method for links."""
CLOSE_SECONDS_MAX: Final = 3.0
"""The time-out for everything that `close` waits for."""


class GrpcPeerLinks:
    """The gRPC links between this voter and the others, in both directions. Implements `PeerLinks`."""

    def __init__(
        self,
        events: PeerEvents,
        secret: bytes,
        options: PeerPortOptions,
        port: PeerServer | None = None,
        direct: DirectPort | None = None,
    ) -> None:
        """`port` is a server that the caller starts and stops; None creates one for these links alone.
        Without a `direct` port, all links stay on gRPC.
        """
        assert len(secret) >= SECRET_BYTES_MIN, "read_secret refuses shorter ones"
        self._is_alone = port is None
        """Whether these links have a server of their own."""
        self._port = port or PeerServer(options)
        may_move = direct is not None and options.is_direct
        encryption = options.encryption if may_move else None
        self._shared = Shared(events, secret, self._port.log, self._port.discovery, encryption)
        self._lock = threading.Lock()
        """Guards the following fields. It is never held while the voter is called."""
        self._links: dict[int, OutgoingLink] = {}
        self._given_up: dict[int, OutgoingLink] = {}
        """The last link to each peer that was disconnected. Its thread may still run, so a new link to that
        peer waits for it.
        """
        self._closed = False
        self._incoming = IncomingLinks(events, secret, self._port, self._hurry, direct)
        self._port.serve(METADATA, self._incoming.serve)

    def start(self) -> int:
        """Start the server that these links have for themselves, and return its port. Raises InvalidConfig if
        the port is in use.
        """
        assert self._is_alone, "a shared server is started by its owner"
        return self._port.start()

    def connect(self, broker_id: int, address: str) -> None:
        """Keep a link open to the peer at this address, replacing an earlier address."""
        with self._lock:
            if self._closed:
                return
            if (link := self._links.get(broker_id)) is None:
                link = OutgoingLink(broker_id, address, self._shared, self._given_up.pop(broker_id, None))
                self._links[broker_id] = link
                link.start()
                return
        link.move(address)

    def disconnect(self, broker_id: int) -> None:
        """Close the link to the peer. A callback to the voter that is in progress may still end later."""
        with self._lock:
            if (link := self._links.pop(broker_id, None)) is not None:
                self._given_up[broker_id] = link
        if link is not None:
            link.give_up()

    def send(self, broker_id: int, messages: Sequence[bytes]) -> None:
        """Queue messages for a connected peer. Raises InvalidRequest, and sends none, if one is too large."""
        for message in messages:
            if len(message) > MESSAGE_BYTES_MAX:
                reason = f"a message of {len(message)} bytes to a peer exceeds {MESSAGE_BYTES_MAX}"
                raise InvalidRequest(reason=reason)
        if (link := self._links.get(broker_id)) is not None:
            link.put(messages)

    def close(self) -> None:
        """Close all links and release their resources. The voter is not called afterwards."""
        deadline = time.monotonic() + CLOSE_SECONDS_MAX
        with self._lock:
            was_closed = self._closed
            self._closed = True
            links = [*self._links.values(), *self._given_up.values()]
            self._links.clear()
            self._given_up.clear()
        for link in links:
            link.give_up()
        if not was_closed:  # another object may serve links by now
            self._port.serve(METADATA, None)
        self._incoming.close()
        if self._is_alone:
            self._port.stop(max(0.0, deadline - time.monotonic()))
        for link in links:
            link.join(max(0.0, deadline - time.monotonic()))

    def _hurry(self, broker_id: int) -> None:
        """A peer has opened a link to this voter, so it is running: connect to it without further delay."""
        if (link := self._links.get(broker_id)) is not None:
            link.hurry()
