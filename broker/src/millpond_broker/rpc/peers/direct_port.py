"""Direct connections between brokers: the same messages over TCP without gRPC.

A gRPC message costs many times as much as a direct one, and a replicated batch takes four of them.

A stream is opened over gRPC, which authenticates both ends. In its last handshake message the server names
the port for direct connections. The opener connects to that port, and each end presents a token derived from
the stream's keys. Then the server passes the new connection to the handler, and the gRPC stream ends. If the
port is unreachable, for example behind a firewall, the gRPC stream is used instead. Links between voters use
the same port and tokens, but leave the event loop (`voter_direct.py`).

The direct connection has TLS exactly if gRPC has. The handshake need not mention that: versions without TLS
on direct connections neither ask for a port nor name one while they use TLS.

`streams.py` has the one `DirectPort`, and `voter_incoming.py` shares it.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from millpond._streams.frame_socket import FrameSocket, connect, framed
from millpond.wire.addresses import split_address
from millpond.wire.frame_buffer import LENGTH_BYTES
from millpond_broker.core.backoff import Backoff
from millpond_broker.observe.logs import event
from millpond_broker.peers.port import Peer
from millpond_broker.platforms import limit_silence
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.peers.direct_frames import FRAME_BYTES_MAX
from millpond_broker.rpc.peers.direct_stream import DirectStream
from millpond_broker.rpc.peers.discovery import Route
from millpond_broker.rpc.peers.handshake import AuthenticatedPeer, LinkRefused, Reason
from millpond_broker.rpc.peers.stream import GrpcPeerStream, Keys, StreamKind
from millpond_broker.rpc.ticket_port import TicketPort

_log: Final = logging.getLogger(__name__)

TICKET_BYTES: Final = 32
CONNECT_SECONDS_MAX: Final = 0.5
"""How long an opener tries to connect before it falls back to gRPC."""
URGENT_SECONDS_MAX: Final = 0.1
"""The same for streams to the controller: leases run out while brokers look for a new one."""
UNREACHABLE_PORT_BACKOFF: Final = Backoff.fixed(300.0)
"""For how long a broker's direct port is not tried again after it was unreachable."""
SILENT_MS_MAX: Final = 10_000
"""How long a host may leave data unacknowledged. Linux also counts the time in which a broker does not read
because its event loop is stalled. That does no harm: after this long, its replicas are out of sync (rule 9).
"""
SERVED_PER_PEER_MAX: Final = 12
"""The most direct connections served for one peer: one for replication, two as the controller, four for
questions, and some that have ended unnoticed. The newest is accepted, and the oldest is ended."""


class Offer(NamedTuple):
    """A gRPC stream that may move to a direct connection, and the callback that receives the new stream."""

    stream: GrpcPeerStream
    kind: StreamKind
    proven: AuthenticatedPeer
    moved: Callable[[DirectStream], None]


class LinkOffer(Protocol):
    """The receiving end of a link between voters, which may move to a direct connection."""

    def take(self, connection: socket.socket) -> bool:
        """Answer the connection that has presented this link's ticket, and own it from now on. Return False
        if it is not wanted. Raises OSError.
        """

    def interrupt(self) -> None:
        """End the link if it has moved, and take no connection afterwards."""


class DirectPort:
    """Accepts direct connections from `listen` to `close`, and opens them to other brokers. Runs on the event
    loop.
    """

    def __init__(self, encryption: Encryption) -> None:
        self.port = 0
        """The bound port; 0 while not listening."""
        self._encryption = encryption
        self._tickets = TicketPort(self._prepare, self._admit)
        self._offers: dict[bytes, Offer] = {}
        """The offers to streams by ticket, at most one for each. Also written from gRPC's threads."""
        self._link_offers: dict[bytes, LinkOffer] = {}
        """The offers to the links of voters by ticket. Each stays for as long as its link lasts."""
        self._served: dict[DirectStream, None] = {}
        """The direct streams that are being served, oldest first."""
        self._opened: dict[DirectStream, None] = {}
        """The direct streams that this broker has opened."""
        self._paused: dict[str, float] = {}
        """When a broker that was unreachable may be tried again, by its address."""
        self._paused_if_urgent: dict[str, float] = {}
        """The same, after an urgent attempt has failed. Its time may only have been too short, so this pauses
        only further urgent attempts.
        """

    def listen(self, address: str) -> None:
        """Listen on host:port; port 0 picks a free one. Raises InvalidConfig."""
        self.port = self._tickets.listen(address, "cluster.direct_port")

    async def close(self) -> None:
        """Stop listening, and end all connections."""
        self.port = 0
        await self._tickets.close()
        for link in list(self._link_offers.values()):
            link.interrupt()
        for stream in (*self._served, *self._opened):
            stream.end(LinkRefused(Reason.CLOSED, "this broker is stopping"))

    # --- incoming connections -------------------------------------------------------------------------

    def offer(self, offer: Offer) -> None:
        """Allow the opener of this stream to connect to the port. Can be called on any thread."""
        self._offers[opener_token(offer.proven)] = offer

    def withdraw(self, stream: GrpcPeerStream) -> None:
        """Withdraw the offer of a stream that has ended or stays on gRPC. Can be called on any thread."""
        for ticket, offer in list(self._offers.items()):
            if offer.stream is stream:
                self._offers.pop(ticket, None)

    def offer_to_link(self, proven: AuthenticatedPeer, offer: LinkOffer) -> None:
        """Allow the opener of a link between voters to connect. Can be called on any thread."""
        self._link_offers[opener_token(proven)] = offer

    def withdraw_from_link(self, proven: AuthenticatedPeer) -> None:
        """Withdraw the offer of a link that has ended. Can be called on any thread."""
        self._link_offers.pop(opener_token(proven), None)

    async def _prepare(self, connection: socket.socket) -> FrameSocket:
        tls = self._encryption.peer_context(is_server=True)
        return _prepare_for_greeting(await framed(connection, TICKET_BYTES, tls))

    def _admit(self, ticket: bytes, connection: FrameSocket) -> bool:
        """Move the stream with this ticket to the connection. Raises OSError."""
        if (link := self._link_offers.get(ticket)) is not None:
            # The `FrameSocket` is paused, so the event loop does not watch the socket that the link takes
            # over.
            return link.take(connection.connection)
        offer = self._offers.pop(ticket, None)
        if offer is None or offer.stream.end_reason is not None:
            return False
        proven = offer.proven
        _greet(connection, server_token(proven))
        keys = Keys(sent=derive_frame_key(proven.answers_key), received=derive_frame_key(proven.key))
        stream = DirectStream(offer.stream.peer, offer.kind, keys, connection, self._served.pop)
        same = [other for other in self._served if other.peer.broker_id == stream.peer.broker_id]
        if len(same) >= SERVED_PER_PEER_MAX:
            same[0].end(LinkRefused(Reason.REPLACED, f"replaced by {SERVED_PER_PEER_MAX} newer streams"))
        self._served[stream] = None
        offer.moved(stream)
        offer.stream.end(LinkRefused(Reason.MOVED, "it goes on over a direct connection"))
        return True

    # --- outgoing connections -------------------------------------------------------------------------

    async def connect(
        self,
        route: Route,
        peer: Peer,
        kind: StreamKind,
        proven: AuthenticatedPeer,
        seconds: float,
        *,
        is_urgent: bool,
    ) -> DirectStream | None:
        """Open a direct connection that a broker has offered over gRPC. Return None if it is unreachable."""
        loop = asyncio.get_running_loop()
        address = route.address
        paused = self._paused_if_urgent if is_urgent else self._paused
        if max(self._paused.get(address, 0.0), paused.get(address, 0.0)) > loop.time():
            return None
        host, _ = split_address(address)
        connection = stream = None
        try:
            async with asyncio.timeout(seconds):
                tls = self._encryption.peer_context(is_server=False)
                connection = await framed(
                    await connect(host, proven.direct_port), FRAME_BYTES_MAX, tls, route.certified_host
                )
                _greet(_prepare_for_greeting(connection), opener_token(proven))
                receipt = await connection.receive()
            if not hmac.compare_digest(receipt, server_token(proven)):
                raise ConnectionRefusedError("somebody else answers there")
            keys = Keys(sent=derive_frame_key(proven.key), received=derive_frame_key(proven.answers_key))
            stream = DirectStream(peer, kind, keys, connection, self._opened.pop)
            self._opened[stream] = None
        except (OSError, TimeoutError) as error:
            paused[address] = loop.time() + UNREACHABLE_PORT_BACKOFF.fixed_s
            reason = str(error) or "no answer in time"
            event(_log, logging.INFO, "no_direct_connection", peer=peer.broker_id, at=address, error=reason)
        finally:
            if stream is None and connection is not None:
                connection.close()
        return stream


def _prepare_for_greeting(connection: FrameSocket) -> FrameSocket:
    """Prepare a new connection to receive the other end's token as its first frame. The token is sent without
    a length, so the length is put into the buffer here.
    """
    _set_keepalive_timeouts(connection.connection)
    connection.buffer.room()[:LENGTH_BYTES] = TICKET_BYTES.to_bytes(LENGTH_BYTES, "big")
    connection.buffer.received(LENGTH_BYTES)
    return connection


def _greet(connection: FrameSocket, greeting: bytes) -> None:
    """Send the first bytes of a connection, for which the kernel has room. Raises OSError."""
    connection.connection.sendall(greeting)


def _set_keepalive_timeouts(connection: socket.socket) -> None:
    """Make the kernel detect within SILENT_MS_MAX that the other host is gone."""
    with suppress(OSError):  # closed already
        limit_silence(connection, SILENT_MS_MAX)


def opener_token(proven: AuthenticatedPeer) -> bytes:
    """Return the ticket with which the opener of a stream begins its direct connection."""
    return hmac.digest(proven.key, b"direct ticket", "sha256")


def server_token(proven: AuthenticatedPeer) -> bytes:
    """Return the server's answer to the ticket."""
    return hmac.digest(proven.answers_key, b"direct receipt", "sha256")


def derive_frame_key(key: bytes) -> bytes:
    """Derive a separate MAC key for a direct connection, because its frame numbers start over."""
    return hmac.digest(key, b"direct frames", "sha256")
