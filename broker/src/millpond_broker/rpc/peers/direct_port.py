"""Direct connections between brokers, for replication: the same messages over TCP without gRPC.

A gRPC message costs many times as much as a direct one, and a replicated batch takes four of them.

A stream is opened over gRPC, which authenticates both ends. In its last handshake message the server names
the port for direct connections. The opener connects to that port, and each end presents a token derived from
the stream's keys. Then the server passes the new connection to the handler, and the gRPC stream ends. If the
port is unreachable, for example behind a firewall, the gRPC stream is used instead.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from millpond_broker.listening import bind
from millpond_broker.observe.logs import event
from millpond_broker.peers.port import Peer
from millpond_broker.rpc.mixed_port import listener
from millpond_broker.rpc.peers.direct_stream import DirectStream
from millpond_broker.rpc.peers.handshake import AuthenticatedPeer, LinkRefused, Reason
from millpond_broker.rpc.peers.stream import GrpcPeerStream, Keys, StreamKind

_log: Final = logging.getLogger(__name__)

TICKET_BYTES: Final = 32
GREETINGS_MAX: Final = 64
"""The most connections that have not presented a ticket yet. Further ones are closed at once."""
GREETING_SECONDS_MAX: Final = 2.0
"""How long a connection may take to present its ticket."""
CONNECT_SECONDS_MAX: Final = 0.5
"""How long an opener tries to connect before it falls back to gRPC."""
PAUSE_SECONDS: Final = 300.0
"""How long a broker whose port was unreachable is not tried again."""
SILENT_MS_MAX: Final = 10_000
"""How long a host may leave data unacknowledged. Linux also counts time during which a broker does not read
because its event loop is stalled: after this long, its replicas are out of sync anyway (rule 9).
"""
SERVED_PER_PEER_MAX: Final = 4
"""The most direct connections served for one peer. The newest is accepted, and the oldest is ended."""


class Offer(NamedTuple):
    """A gRPC stream that may move to a direct connection, and the callback that receives the new stream."""

    stream: GrpcPeerStream
    kind: StreamKind
    proven: AuthenticatedPeer
    moved: Callable[[DirectStream], None]


class DirectPort:
    """Accepts direct connections from `listen` to `close`, and opens them to other brokers. Runs on the event
    loop.
    """

    def __init__(self) -> None:
        self.port = 0
        """The bound port; 0 while not listening."""
        self._servers: list[asyncio.Server] = []
        self._offers: dict[bytes, Offer] = {}
        """By ticket; at most one for each gRPC stream. Also written from gRPC's threads."""
        self._greetings: dict[Greeting, None] = {}
        self._served: dict[DirectStream, None] = {}
        """The direct streams that are being served, oldest first."""
        self._opened: dict[DirectStream, None] = {}
        self._paused: dict[str, float] = {}
        """When a broker that was unreachable may be tried again, by its address."""

    async def listen(self, address: str) -> None:
        """Listen on host:port; port 0 picks a free one. Raises InvalidConfig."""
        sockets: list[socket.socket] = []

        def add(target: str) -> int:
            try:
                sockets.append(listener(target))
            except OSError as error:
                raise RuntimeError(error.strerror) from None
            port: int = sockets[-1].getsockname()[1]
            return port

        port = bind(address, "cluster.direct_port", add)
        loop = asyncio.get_running_loop()
        for each in sockets:
            self._servers.append(await loop.create_server(lambda: Greeting(self._greet), sock=each))
        self.port = port

    async def close(self) -> None:
        """Stop listening, and end all connections."""
        self.port = 0
        for server in self._servers:
            server.close()
        for greeting in list(self._greetings):
            greeting.abort()
        for stream in (*self._served, *self._opened):
            stream.end(LinkRefused(Reason.CLOSED, "this broker is stopping"))
        await asyncio.sleep(0)  # lets each stream learn that its connection is closed

    # --- incoming connections -------------------------------------------------------------------------

    def offer(self, offer: Offer) -> None:
        """Allow the opener of this stream to connect to the port. Can be called on any thread."""
        self._offers[_ticket(offer.proven)] = offer

    def withdraw(self, stream: GrpcPeerStream) -> None:
        """Withdraw the offer of a stream that has ended. Can be called on any thread."""
        for ticket, offer in list(self._offers.items()):
            if offer.stream is stream:
                self._offers.pop(ticket, None)

    def _greet(self, greeting: Greeting, data: bytes) -> None:
        """Handle the first bytes of a connection, and its end."""
        if greeting.is_new:
            if len(self._greetings) >= GREETINGS_MAX:
                greeting.abort()
            else:
                self._greetings[greeting] = None
        elif greeting.is_closed:
            self._greetings.pop(greeting, None)
        elif len(data) >= TICKET_BYTES:
            self._greetings.pop(greeting, None)
            offer = self._offers.pop(data[:TICKET_BYTES], None)
            if offer is None or offer.stream.end_reason is not None:
                greeting.abort()
                return
            self._move(offer, greeting)

    def _move(self, offer: Offer, greeting: Greeting) -> None:
        proven = offer.proven
        keys = Keys(sent=_key(proven.answers_key), received=_key(proven.key))
        greeting.transport.write(_receipt(proven))
        stream = DirectStream(offer.stream.peer, offer.kind, keys, greeting.transport, self._served.pop)
        same = [other for other in self._served if other.peer.broker_id == stream.peer.broker_id]
        if len(same) >= SERVED_PER_PEER_MAX:
            same[0].end(LinkRefused(Reason.REPLACED, f"replaced by {SERVED_PER_PEER_MAX} newer streams"))
        self._served[stream] = None
        greeting.hand_over(stream)
        offer.moved(stream)
        offer.stream.end(LinkRefused(Reason.MOVED, "it goes on over a direct connection"))

    # --- outgoing connections -------------------------------------------------------------------------

    async def connect(
        self, address: str, peer: Peer, kind: StreamKind, proven: AuthenticatedPeer, seconds: float
    ) -> DirectStream | None:
        """Open a direct connection that a broker has offered over gRPC. Return None if it is unreachable."""
        loop = asyncio.get_running_loop()
        if self._paused.get(address, 0.0) > loop.time():
            return None
        receipt: asyncio.Future[bytes] = loop.create_future()
        host = address.rpartition(":")[0].strip("[]")
        transport: asyncio.Transport | None = None
        stream = None
        try:
            async with asyncio.timeout(seconds):
                transport, greeting = await loop.create_connection(
                    lambda: Greeting(lambda greeting, data: _answered(greeting, data, receipt)),
                    host,
                    proven.direct_port,
                )
                transport.write(_ticket(proven))
                data = await receipt
            if not hmac.compare_digest(data[:TICKET_BYTES], _receipt(proven)):
                raise ConnectionRefusedError("somebody else answers there")
            if greeting.is_closed:
                raise ConnectionResetError("the connection was closed")
            keys = Keys(sent=_key(proven.key), received=_key(proven.answers_key))
            stream = DirectStream(peer, kind, keys, transport, self._opened.pop)
            self._opened[stream] = None
            greeting.hand_over(stream)
        except (OSError, TimeoutError) as error:
            self._paused[address] = loop.time() + PAUSE_SECONDS
            reason = str(error) or "no answer in time"
            event(_log, logging.INFO, "no_direct_connection", peer=peer.broker_id, at=address, error=reason)
        finally:
            if stream is None and transport is not None:
                transport.abort()
        return stream


class Greeting(asyncio.Protocol):
    """A connection until both ends have authenticated. `heard` receives all bytes that have arrived so far,
    and is also called when the connection is made and when it is closed.
    """

    def __init__(self, heard: Callable[[Greeting, bytes], None]) -> None:
        self.transport: asyncio.Transport
        self.is_new = True
        self.is_closed = False
        self._heard = heard
        self._data = b""
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Implements `asyncio.BaseProtocol`."""
        assert isinstance(transport, asyncio.Transport), "a connection has both directions"
        self.transport = transport
        _watch(transport.get_extra_info("socket"))
        self._deadline = asyncio.get_running_loop().call_later(GREETING_SECONDS_MAX, self.abort)
        self._heard(self, b"")
        self.is_new = False

    def data_received(self, data: bytes) -> None:
        """Implements `asyncio.Protocol`."""
        self._data += data
        self._heard(self, self._data)

    def connection_lost(self, _exc: Exception | None) -> None:
        """Implements `asyncio.BaseProtocol`."""
        self._stop_waiting()
        self.is_closed = True
        self._heard(self, b"")

    def hand_over(self, stream: DirectStream) -> None:
        """Pass the connection to the stream, with the bytes that arrived after the greeting."""
        self._stop_waiting()
        self.transport.set_protocol(stream)
        stream.feed(self._data[TICKET_BYTES:])

    def abort(self) -> None:
        """End the connection."""
        self.transport.abort()

    def _stop_waiting(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()


def _answered(greeting: Greeting, data: bytes, receipt: asyncio.Future[bytes]) -> None:
    """Handle the first bytes of a connection that this broker has opened, and its end."""
    if receipt.done():
        return
    if greeting.is_closed:
        receipt.set_exception(ConnectionResetError("the connection was closed"))
    elif len(data) >= TICKET_BYTES:
        receipt.set_result(data)


def _watch(connection: socket.socket) -> None:
    """Make the kernel detect within SILENT_MS_MAX that the other host is gone."""
    with suppress(OSError):  # closed already
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENT_MS_MAX)


def _ticket(proven: AuthenticatedPeer) -> bytes:
    return hmac.digest(proven.key, b"direct ticket", "sha256")


def _receipt(proven: AuthenticatedPeer) -> bytes:
    return hmac.digest(proven.answers_key, b"direct receipt", "sha256")


def _key(key: bytes) -> bytes:
    """Derive a separate key, because frame numbers start over."""
    return hmac.digest(key, b"direct frames", "sha256")
