"""The port to which clients move their busy streams (rule N5).

It serves nothing by itself. A connection must present a ticket that an open gRPC call has offered, and each
ticket admits one connection. `rpc/server.py` opens the port, and `rpc/streams.py` asks for the offers.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable

from millpond._streams.frame_socket import FrameSocket, framed
from millpond._streams.notices import TICKET_BYTES, Offer, wish
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.ticket_port import TicketPort


class DirectPort:
    """Offers direct connections from `listen` to `close`, to at most `streams_max` streams at a time."""

    def __init__(self, encryption: Encryption, streams_max: int, metrics: BrokerMetrics) -> None:
        self._metrics = metrics
        self._encryption = encryption
        self._streams_max = streams_max
        self._port = 0
        self._wish: str | None = None
        """What a client must send as its *wish* to get an offer: the gRPC port that it has dialled, and
        whether with TLS. Any other has come through a proxy. None while this port does not listen.
        """
        self._tickets = TicketPort(self._prepare, self._admit)
        self._offers: dict[bytes, tuple[Offer, Callable[[FrameSocket], None] | None]] = {}
        """By ticket, until the stream ends: the offer, and the callback that takes the connection. The
        callback is None once the connection has come.
        """

    def listen(self, address: str, grpc_port: int) -> None:
        """Listen on host:port, for clients that reach gRPC at `grpc_port`. Raises InvalidConfig."""
        self._port = self._tickets.listen(address, "broker.direct_port")
        self._wish = wish(grpc_port, is_encrypted=self._encryption.is_used)

    async def close(self) -> None:
        """Stop listening. Connections that have moved end with their calls."""
        self._wish = None
        await self._tickets.close()

    def offer(self, wished: object, take: Callable[[FrameSocket], None]) -> Offer | None:
        """Return an offer for a call with this wish, or None. `take` is called with the connection when it
        comes. The caller must `withdraw` the offer when the call ends.
        """
        if wished is None or wished != self._wish:
            return None
        if len(self._offers) >= self._streams_max:
            return None
        offer = Offer(self._port, secrets.token_bytes(TICKET_BYTES), secrets.token_bytes(TICKET_BYTES))
        self._offers[offer.ticket] = offer, take
        return offer

    def withdraw(self, offer: Offer) -> None:
        """Forget the offer to a stream that has ended."""
        _, take = self._offers.pop(offer.ticket)
        if take is None:  # the stream had a direct connection
            self._metrics.direct_streams -= 1

    async def _prepare(self, connection: socket.socket) -> FrameSocket:
        return await framed(connection, TICKET_BYTES, self._encryption.server_context())

    def _admit(self, ticket: bytes, connection: FrameSocket) -> bool:
        offer, take = self._offers.get(ticket, (None, None))
        if offer is None or take is None:
            return False
        self._offers[ticket] = offer, None
        self._metrics.direct_streams += 1
        take(connection)
        connection.send(offer.receipt)
        return True
