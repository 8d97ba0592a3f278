"""The port of the MQTT gateway: TCP or TLS, and on the same port WebSockets.

The first byte tells them apart: a client of MQTT begins with CONNECT, one of HTTP with GET.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
from collections.abc import Collection
from contextlib import suppress
from typing import Final, cast

from millpond_gateway.mqtt.connection import Connection
from millpond_gateway.mqtt.hubs import Hubs
from millpond_gateway.mqtt.websocket import WebSocket
from millpond_gateway.shared.certificate import context_of, renewing

CLOSE_SECONDS: Final = 2.0
"""How long a client may take to read the last packet."""
HANDSHAKE_SECONDS: Final = 10.0
SMALL_BYTES: Final = 1024
"""After less than this, the system is told to acknowledge at once. Many clients send a packet only when the
one before is acknowledged, and Linux would take 40 ms for that."""
WRITTEN_HIGH_BYTES: Final = 256 << 10
"""With more than this unsent, a client counts as one that does not read."""

_log: Final = logging.getLogger("millpond")


class TcpLink(asyncio.Protocol):
    """A connection, before and after it is known to be a WebSocket."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._transport: asyncio.Transport | None = None
        self._connection: Connection | None = None
        self._websocket: WebSocket | None = None
        self._is_read = True
        self._is_closing = False
        self._socket: socket.socket | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITTEN_HIGH_BYTES)
        if hasattr(socket, "TCP_QUICKACK"):
            self._socket = transport.get_extra_info("socket")
        self._server.links.add(self)
        self._connection = Connection(self, self._server.hubs)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.links.discard(self)
        if self._connection is not None:
            self._connection.lost()
        self._connection = self._transport = None

    def data_received(self, data: bytes) -> None:
        if self._connection is None or self._is_closing:
            return
        if self._socket is not None and len(data) < SMALL_BYTES:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        if self._websocket is None and not self._connection.has_begun and data.startswith(b"G"):
            self._websocket = WebSocket(self._server.origins)
        if self._websocket is None:
            self._connection.received(data)
            return
        packets, answer, is_over = self._websocket.received(data)
        if answer and self._transport is not None:
            self._transport.write(answer)
        for each in packets:
            self._connection.received(each)
        if is_over:
            self.close()

    def pause_writing(self) -> None:
        if self._connection is not None:
            self._connection.stalled(is_stalled=True)

    def resume_writing(self) -> None:
        if self._connection is not None:
            self._connection.stalled(is_stalled=False)

    # --- Link ---------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Send it."""
        if self._transport is not None and not self._is_closing:
            self._transport.write(data if self._websocket is None else self._websocket.framed(data))

    def close(self) -> None:
        """Send nothing more, and close it when the client has done so, or a little later. With what it still
        sends, it would lose our last packet if the connection were closed at once.
        """
        transport = self._transport
        if transport is None or transport.is_closing() or self._is_closing:
            return
        self._is_closing = True
        if self._websocket is not None:
            transport.write(self._websocket.closing())
        if transport.can_write_eof():
            with suppress(OSError):  # the client has gone, which the transport has not noticed yet
                transport.write_eof()
        self.read(is_wanted=True)
        asyncio.get_running_loop().call_later(CLOSE_SECONDS, transport.abort)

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

    @property
    def unsent(self) -> int:
        """The bytes that the client has not taken."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()


class Server:
    """Serves one port. Raises InvalidConfig for files that cannot be used."""

    def __init__(
        self,
        hubs: Hubs,
        certificate: str | None = None,
        key: str | None = None,
        origins: Collection[str] | None = None,
    ) -> None:
        """`origins`: the hosts whose pages may open a WebSocket; None for all."""
        self.hubs: Final = hubs
        self.origins: Final = origins
        self.links: Final[set[TcpLink]] = set()
        self._files = [file for file in (certificate, key) if file is not None]
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # each connection takes one
        self._tls = context_of(self._files, "--mqtt-certificate")

    async def run_on(self, listener: socket.socket, stopping: asyncio.Event) -> None:
        """Serve until `stopping` is set. The hubs end the connections."""
        loop = asyncio.get_running_loop()
        server = await loop.create_server(
            lambda: TcpLink(self),
            sock=listener,
            ssl=self._tls,
            ssl_handshake_timeout=None if self._tls is None else HANDSHAKE_SECONDS,
            backlog=2048,
        )
        async with renewing(self._tls, self._files):
            try:
                await stopping.wait()
            finally:
                server.close()

    def end(self) -> None:
        """Close what is left: clients that have not said who they are, or have not closed their side."""
        for link in list(self.links):
            link.abort()
