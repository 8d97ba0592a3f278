"""The port of the Kafka gateway: TCP or TLS. Each request comes with its size before it."""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
from typing import TYPE_CHECKING, Final, cast

from millpond.errors import MillpondError
from millpond_gateway.kafka.apis import APIS
from millpond_gateway.kafka.calls import Caller
from millpond_gateway.kafka.connection import Connection
from millpond_gateway.shared.certificate import context_of, renewing

if TYPE_CHECKING:
    from millpond_gateway.kafka.gateway import Gateway

CLOSE_SECONDS: Final = 2.0
"""How long a client may take to read the last answer."""
HANDSHAKE_SECONDS: Final = 10.0
ARRIVE_SECONDS: Final = 60.0
"""How long a request may take to arrive once those before it are answered. Clients wait no longer, either."""
CROWDED_SECONDS: Final = 20.0
"""The same limit while the backlog is full and other connections have to wait."""
IDLE_SECONDS: Final = 600.0
"""A connection is closed after this long without a request. Kafka does the same, so clients reconnect."""
STALLED_SECONDS: Final = 60.0
"""How long a client may leave unread what was sent."""
POLL_SECONDS: Final = 5.0
REQUEST_BYTES_MAX: Final = 16 << 20
"""The largest request that is read."""
STRANGER_BYTES_MAX: Final = 512 << 10
"""The largest one of a client that has to sign in first, as with Kafka."""
SMALL_BYTES: Final = 1024
"""After less than this, the system is told to acknowledge at once. Some clients send a request only when the
one before is acknowledged, and Linux would take 40 ms for that."""
WRITTEN_HIGH_BYTES: Final = 1 << 20
"""With more than this unsent, a client counts as one that does not read."""

_log: Final = logging.getLogger("millpond")


class Link(asyncio.Protocol):
    """The bytes of a connection."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._connection: Connection | None = None
        self._socket: socket.socket | None = None
        self._host = ""
        self._part = bytearray()
        """The beginning of a request whose end has not come yet."""
        self._begun_at = 0.0
        """When it began to come."""
        self._need = 4
        """How many bytes the next request takes; 4 until its size is known."""
        self._is_read = True
        self._is_closing = False
        self._heard_at = self._loop.time()
        self._stalled_at: float | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITTEN_HIGH_BYTES)
        if hasattr(socket, "TCP_QUICKACK"):
            self._socket = transport.get_extra_info("socket")
        peer, own = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
        is_encrypted = transport.get_extra_info("ssl_object") is not None
        self._host = str(peer[0])
        try:
            caller = Caller(self._server.gateway, peer[0], own[:2], is_encrypted=is_encrypted)
        except MillpondError:  # the gateway stops
            self._transport.abort()
            return
        self._server.links.add(self)
        self._server.gateway.visited.set()
        self._connection = Connection(self, caller, APIS)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.links.discard(self)
        if self._connection is not None:
            self._connection.lost()
        self._connection = self._transport = None

    def data_received(self, data: bytes) -> None:
        if self._connection is None or self._is_closing:
            return
        self._heard_at = self._loop.time()
        if self._socket is not None and len(data) < SMALL_BYTES:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        if not self._part:
            self._take(data)
            return
        self._part += data
        if len(self._part) >= self._need:
            self._take(bytes(self._part))
        else:
            self._connection.arriving(len(self._part))

    def _take(self, data: bytes) -> None:
        """Cut bytes into requests, and keep what is left."""
        assert self._connection is not None, "it is open"
        at = 0
        self._need = 4
        while len(data) - at >= 4:
            size = int.from_bytes(data[at : at + 4], signed=True)
            is_early = size > STRANGER_BYTES_MAX and self._connection.is_stranger
            if is_early or not 0 <= size <= REQUEST_BYTES_MAX:
                self._server.gateway.closed(self._host, f"its request would have {size} bytes")
                self.close()
                return
            if len(data) - at < 4 + size:
                self._need = 4 + size
                break
            self._connection.received(data[at + 4 : at + 4 + size])
            at += 4 + size
        if self._part or at < len(data):
            self._part = bytearray(data[at:])
            self._begun_at = self._heard_at
            self._connection.arriving(len(self._part))

    def pause_writing(self) -> None:
        self._stalled_at = self._loop.time()
        if self._connection is not None:
            self._connection.stalled(is_stalled=True)

    def resume_writing(self) -> None:
        self._stalled_at = None
        if self._connection is not None:
            self._connection.stalled(is_stalled=False)

    def write(self, data: bytes) -> None:
        """Send it."""
        if self._transport is not None and not self._is_closing:
            self._transport.write(data)

    def close(self) -> None:
        """Send nothing more, and close it when the client has done so, or a little later. With what it still
        sends, it would lose the last answer if the connection were closed at once.
        """
        transport = self._transport
        if transport is None or transport.is_closing() or self._is_closing:
            return
        self._is_closing = True
        self._part = bytearray()
        if self._connection is not None:
            self._connection.arriving(0)
        if transport.can_write_eof():
            transport.write_eof()
        self.read(is_wanted=True)
        self._loop.call_later(CLOSE_SECONDS, transport.abort)

    def abort(self) -> None:
        """Close it at once."""
        if self._transport is not None:
            self._transport.abort()

    def read(self, *, is_wanted: bool) -> None:
        """Whether to read on."""
        if self._transport is None or self._transport.is_closing() or is_wanted is self._is_read:
            return
        self._is_read = is_wanted
        if is_wanted:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def check(self, now: float, *, is_crowded: bool) -> None:
        """Close it if the client has gone without a word, reads nothing, or does not finish a request.
        `is_crowded`: others wait for room.
        """
        if self._stalled_at is not None:
            self._begun_at = now  # it is not read meanwhile
            if now > self._stalled_at + STALLED_SECONDS:
                self.abort()
        elif self._connection is not None and not self._connection.is_idle:
            self._heard_at = self._begun_at = now  # it waits for answers, and would have to ask again
        elif self._part and now > self._begun_at + (CROWDED_SECONDS if is_crowded else ARRIVE_SECONDS):
            self._server.gateway.closed(self._host, "its request did not arrive in time")
            self.close()
        elif now > self._heard_at + IDLE_SECONDS:
            self.close()


class Server:
    """Serves one port. Raises InvalidConfig for files that cannot be used."""

    def __init__(self, gateway: Gateway, certificate: str | None = None, key: str | None = None) -> None:
        self.gateway: Final = gateway
        self.links: Final[set[Link]] = set()
        self._files = [file for file in (certificate, key) if file is not None]
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # each connection takes one
        self._tls = context_of(self._files, "--kafka-certificate")

    async def run_on(self, listener: socket.socket, stopping: asyncio.Event) -> None:
        """Serve until `stopping` is set, and end all connections."""
        loop = asyncio.get_running_loop()
        server = await loop.create_server(
            lambda: Link(self),
            sock=listener,
            ssl=self._tls,
            ssl_handshake_timeout=None if self._tls is None else HANDSHAKE_SECONDS,
            backlog=2048,
        )
        async with renewing(self._tls, self._files), asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self._watch(), name="kafka-links")
            try:
                await stopping.wait()
            finally:
                watching.cancel()
                server.close()
                for link in list(self.links):
                    link.abort()

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            now = asyncio.get_running_loop().time()
            is_crowded = self.gateway.backlog.is_full  # before the first one makes room
            for link in list(self.links):
                link.check(now, is_crowded=is_crowded)
