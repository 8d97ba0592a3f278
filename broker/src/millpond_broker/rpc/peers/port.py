"""The port of a broker for other brokers: their streams, and the links of its voter if it has one.

`cluster_setup.py` creates it.
"""

from __future__ import annotations

from typing import Final

from millpond_broker.peers.voter_port import PeerEvents, PeerLinks
from millpond_broker.rpc.peers.handshake import LinkRefused
from millpond_broker.rpc.peers.secret import SECRET_BYTES_MIN
from millpond_broker.rpc.peers.server import PeerPortOptions, PeerServer
from millpond_broker.rpc.peers.streams import GrpcPeerStreams
from millpond_broker.rpc.peers.voter_links import GrpcPeerLinks


class PeerPort:
    """The port for other brokers. Streams and links share its server, which `streams.start` opens and
    `streams.close` closes for both.
    """

    def __init__(self, secret: bytes, options: PeerPortOptions) -> None:
        assert len(secret) >= SECRET_BYTES_MIN, "read_secret refuses shorter ones"
        self._secret = secret
        self._options = options
        self._server = PeerServer(options)
        self.streams: Final = GrpcPeerStreams(secret, self._server)

    def links(self, events: PeerEvents) -> PeerLinks:
        """Return the links of this broker's voter. Incoming links are refused before this call and after they
        are closed.
        """
        return GrpcPeerLinks(events, self._secret, self._options, self._server, self.streams.direct_port)

    def locate(self, broker_id: int, address: str) -> str:
        """Return the host:port behind a peer's address, which may be a shared name; empty if unknown."""
        try:
            return self._server.discovery.find(broker_id, address, 0).address
        except LinkRefused:
            return ""
