"""Passes the bytes of an MQTT client to its connection, directly or out of WebSocket frames.

Both share one port. The first byte tells them apart: MQTT begins with CONNECT, and HTTP with GET.

`app` creates one `MqttLink` for each client.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from millpond_gateway.mqtt.connection import Connection
from millpond_gateway.mqtt.session_pools import SessionPools
from millpond_gateway.mqtt.websocket import WebSocket
from millpond_gateway.shared.budget import Budget
from millpond_gateway.shared.listener import Link

UNSENT_BYTES_MAX: Final = 256 << 10
"""With more than this in its write buffer, a client counts as stalled."""


class MqttLink(Link):
    """The socket of an MQTT client."""

    def __init__(self, pools: SessionPools, budget: Budget, origins: Collection[str] | None) -> None:
        """`origins`: the hosts whose pages may open a WebSocket; None for all."""
        super().__init__(budget, UNSENT_BYTES_MAX)
        self._pools = pools
        self._origins = origins
        self._websocket: WebSocket | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._connection = Connection(self, self._pools)

    def eof_received(self) -> bool:
        """Keep the sending direction open, for the answers to the client's last packets. With TLS, which has
        no half-closed connections in asyncio, the socket is closed.
        """
        self._connection.lost()
        return not (self._connection.is_ended or self.is_encrypted)

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            self.receive_unread()
        super().connection_lost(exc)
        self._connection.lost()
        del self._connection  # breaks the reference cycle, so that the buffers are freed now

    def pause_writing(self) -> None:
        self._connection.set_stalled(is_stalled=True)

    def resume_writing(self) -> None:
        self._connection.set_stalled(is_stalled=False)

    def received(self, data: bytes) -> None:
        if self._websocket is None and not self._connection.has_received_data and data.startswith(b"G"):
            self._websocket = WebSocket(self._origins)
        if self._websocket is None:
            self._connection.received(data)
            return
        payloads, answer, is_over = self._websocket.received(data)
        if answer:
            super().write(answer)
        for payload in payloads:
            self._connection.received(payload)
        if is_over:
            self.close()

    def write(self, data: bytes) -> None:
        if self._websocket is None:
            super().write(data)
        elif self.is_open:
            super().write(self._websocket.encode_frame(data))

    def close(self) -> None:
        if self._websocket is not None and self.is_open:
            super().write(self._websocket.encode_close_frame())
        super().close()
