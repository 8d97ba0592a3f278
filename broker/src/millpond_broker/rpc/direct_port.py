"""The port to which clients move their busy streams; `millpond._streams` describes how.

It serves nothing by itself. A connection must present a ticket that an open gRPC call has offered.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from millpond._streams.frame_socket import FrameSocket, framed
from millpond._streams.notices import TICKET_BYTES, Offer, wish
from millpond_broker.listening import bind
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.mixed_port import listener

GREETINGS_MAX: Final = 64
"""The most connections that have not presented a ticket yet. Further ones wait in the kernel's backlog."""
GREETING_SECONDS_MAX: Final = 2.0
"""How long a connection may take to present its ticket."""
ACCEPT_AGAIN_SECONDS: Final = 1.0
"""The pause after a connection could not be accepted, usually for lack of descriptors."""


class DirectPort:
    """Offers direct connections from `listen` to `close`, to at most `streams_max` streams at a time."""

    def __init__(self, encryption: Encryption, streams_max: int, metrics: BrokerMetrics) -> None:
        self._metrics = metrics
        self._encryption = encryption
        self._streams_max = streams_max
        self._port = 0
        self._wish: str | None = None
        """The wish that is granted; None while this port does not listen."""
        self._sockets: list[socket.socket] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._greetings = asyncio.Semaphore(GREETINGS_MAX)
        self._offers: dict[bytes, tuple[Offer, Callable[[FrameSocket], None] | None]] = {}
        """By ticket, until the stream ends: the offer, and what takes the connection if none has come yet."""

    def listen(self, address: str, grpc_port: int) -> None:
        """Listen on host:port, for clients that reach gRPC at `grpc_port`. Raises InvalidConfig."""

        def add(target: str) -> int:
            try:
                self._sockets.append(listener(target))
            except OSError as error:
                raise RuntimeError(error.strerror) from None
            port: int = self._sockets[-1].getsockname()[1]
            return port

        self._port = bind(address, "broker.direct_port", add)
        self._wish = wish(grpc_port, is_encrypted=self._encryption.is_used)
        for listening in self._sockets:
            listening.setblocking(False)
            self._own(asyncio.Task(self._accept(listening), name="direct port"))

    async def close(self) -> None:
        """Stop listening. Connections that have moved end with their calls."""
        self._wish = None
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        for listening in self._sockets:
            listening.close()

    def offer(self, wished: object, take: Callable[[FrameSocket], None]) -> Offer | None:
        """Return an offer for a call with this wish, or None. The caller must `withdraw` it at its end."""
        if wished is None or wished != self._wish or len(self._offers) >= self._streams_max:
            return None
        offer = Offer(self._port, secrets.token_bytes(TICKET_BYTES), secrets.token_bytes(TICKET_BYTES))
        self._offers[offer.ticket] = offer, take
        return offer

    def withdraw(self, offer: Offer) -> None:
        """Forget the offer to a stream that has ended."""
        _, take = self._offers.pop(offer.ticket)
        if take is None:
            self._metrics.direct_streams -= 1

    def _own(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self._greetings.acquire()
            try:
                connection, _ = await loop.sock_accept(listening)
            except OSError:
                self._greetings.release()
                await asyncio.sleep(ACCEPT_AGAIN_SECONDS)
                continue
            self._own(asyncio.Task(self._greet(connection), name="direct greeting"))

    async def _greet(self, connection: socket.socket) -> None:
        stranger: FrameSocket | None = None
        try:
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(GREETING_SECONDS_MAX):
                    stranger = await framed(connection, TICKET_BYTES, self._encryption.server_context())
                    ticket = await stranger.receive()
                offer, take = self._offers.get(ticket, (None, None))
                if offer is not None and take is not None:
                    self._offers[ticket] = offer, None
                    self._metrics.direct_streams += 1
                    known, stranger = stranger, None
                    take(known)
                    known.send(offer.receipt)
        finally:
            self._greetings.release()
            if stranger is not None:
                stranger.close()
