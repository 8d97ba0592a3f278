"""Splits a Kafka client's bytes into size-prefixed requests, and disconnects clients that are too slow.

`app` creates one `KafkaLink` for each client, which passes the requests to its `connection.Connection`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from millpond.errors import ClientClosed
from millpond.gateways import unmapped
from millpond_gateway.kafka.apis import APIS
from millpond_gateway.kafka.calls import Caller
from millpond_gateway.kafka.connection import Connection
from millpond_gateway.kafka.gateway import Gateway
from millpond_gateway.kafka.protocol.oversized import PRODUCE_KEY, OversizedProduce
from millpond_gateway.kafka.protocol.reading import Malformed
from millpond_gateway.shared.budget import ALLOWANCE_BYTES, CROWDED_SECONDS
from millpond_gateway.shared.listener import Link

ARRIVE_SECONDS: Final = 60.0
"""How long a request may take to arrive, once the requests before it are answered. Kafka's clients do not
wait longer than this for an answer anyway.
"""
IDLE_SECONDS: Final = 600.0
"""A connection is closed after this long without a request. Kafka does the same, so clients reconnect."""
STALLED_SECONDS: Final = 60.0
"""How long a client may leave its answers unread."""
POLL_SECONDS: Final = 5.0
"""How often the time limits of all links are checked."""
REQUEST_BYTES_MAX: Final = 16 << 20
"""The largest request that is kept. A larger Produce loses batches, and any other ends its connection."""
UNAUTHENTICATED_BYTES_MAX: Final = 512 << 10
"""The largest request of a client that still has to authenticate, as in Kafka."""


class KafkaLink(Link):
    """The socket of a Kafka client."""

    def __init__(self, gateway: Gateway) -> None:
        super().__init__(gateway.budget, ALLOWANCE_BYTES)
        self._gateway = gateway
        self._loop = asyncio.get_running_loop()
        self._connection: Connection | None = None
        self._partial = bytearray()
        """The bytes of a request that has not arrived completely."""
        self._partial_since = 0.0
        """When the first byte of that request arrived."""
        self._needed_bytes = 4
        """The length of that request with its size field; 4 until the size is known."""
        self._oversized: OversizedProduce | None = None
        """Replaces `_partial` for a request that exceeds REQUEST_BYTES_MAX."""
        self._received_at = self._loop.time()
        self._stalled_at: float | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        peer = transport.get_extra_info("peername")
        own = transport.get_extra_info("sockname")
        is_encrypted = transport.get_extra_info("ssl_object") is not None
        try:
            caller = Caller(
                self._gateway, unmapped(peer[0]), (unmapped(own[0]), own[1]), is_encrypted=is_encrypted
            )
        except ClientClosed:  # the gateway is stopping
            self.abort()
            return
        self._gateway.visited.set()
        self._connection = Connection(self, caller, APIS)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._connection is not None:
            self._connection.lost()
        self._connection = None

    def received(self, data: bytes) -> None:
        if self._connection is None:
            return
        self._received_at = self._loop.time()
        if self._oversized is not None:
            self._shorten(self._connection, self._oversized, data)
            return
        if not self._partial:
            self._split_requests(self._connection, data)
            return
        self._partial += data
        if len(self._partial) >= self._needed_bytes:
            self._split_requests(self._connection, memoryview(self._partial))
        else:
            self._connection.set_partial_bytes(len(self._partial), self._needed_bytes - len(self._partial))

    def _split_requests(self, connection: Connection, data: bytes | memoryview) -> None:
        """Pass on the complete requests in `data`, and keep the rest."""
        at = 0
        self._needed_bytes = 4
        while len(data) - at >= 4:
            size = int.from_bytes(data[at : at + 4], signed=True)
            is_early = size > UNAUTHENTICATED_BYTES_MAX and connection.must_authenticate
            if size > REQUEST_BYTES_MAX and not is_early:
                key = data[at + 4 : at + 4 + len(PRODUCE_KEY)]
                if len(key) < len(PRODUCE_KEY):
                    self._needed_bytes = 4 + len(PRODUCE_KEY)
                    break
                if key == PRODUCE_KEY:
                    self._partial = bytearray()
                    self._partial_since = self._received_at
                    self._oversized = OversizedProduce(size, REQUEST_BYTES_MAX)
                    self._shorten(connection, self._oversized, bytes(data[at + 4 :]))
                    return
            if is_early or not 0 <= size <= REQUEST_BYTES_MAX:
                limit = f"{UNAUTHENTICATED_BYTES_MAX} before signing in" if is_early else REQUEST_BYTES_MAX
                connection.end(f"its request would have {size} bytes, and the limit is {limit}")
                return
            if len(data) - at < 4 + size:
                self._needed_bytes = 4 + size
                break
            connection.received(bytes(data[at + 4 : at + 4 + size]))
            at += 4 + size
        if self._partial or at < len(data):
            self._partial = bytearray(data[at:])
            self._partial_since = self._received_at
            missing = self._needed_bytes - len(self._partial) if self._partial else 0
            connection.set_partial_bytes(len(self._partial), missing)

    def _shorten(self, connection: Connection, request: OversizedProduce, data: bytes) -> None:
        """Read on in an oversized request, and pass on what is left of it at its end."""
        try:
            following = request.feed(data)
        except Malformed as error:
            connection.end(error)
            return
        kept = len(request.kept)
        if request.missing:
            connection.set_partial_bytes(kept, min(request.missing, REQUEST_BYTES_MAX + 1 - kept))
            return
        self._oversized = None
        connection.received(bytes(request.kept))
        self._split_requests(connection, following)

    def pause_writing(self) -> None:
        self._stalled_at = self._loop.time()
        if self._connection is not None:
            self._connection.set_stalled(is_stalled=True)

    def resume_writing(self) -> None:
        self._stalled_at = None
        if self._connection is not None:
            self._connection.set_stalled(is_stalled=False)

    def close(self) -> None:
        super().close()
        self._oversized = None
        self._partial = bytearray()
        if self._connection is not None:
            self._connection.set_partial_bytes(0)

    def enforce_timeouts(self, now: float, *, is_crowded: bool) -> None:
        """Close the link if its client is idle, does not read, or does not finish a request in time.

        `is_crowded`: other clients are waiting for memory.
        """
        if self._connection is None:
            return
        if self._stalled_at is not None:
            self._partial_since = now  # the gateway does not read from a stalled client
            limit_s = CROWDED_SECONDS if is_crowded else STALLED_SECONDS
            if now > self._stalled_at + limit_s:
                self._connection.end(f"it has not read its answers for {limit_s:g} s")
                self.abort()
        elif not (self._connection.is_idle and self.is_reading):
            self._received_at = self._partial_since = now  # the client is waiting for the gateway
        elif (self._partial or self._oversized) and now > self._partial_since + (
            CROWDED_SECONDS if is_crowded else ARRIVE_SECONDS
        ):
            self._connection.end("its request did not arrive in time")
        elif now > self._received_at + IDLE_SECONDS:
            self._connection.end(f"it has been idle for {IDLE_SECONDS:g} s")


async def check_links(gateway: Gateway, links: Collection[KafkaLink]) -> None:
    """Enforce the time limits of all links, until cancelled."""
    while True:
        await asyncio.sleep(POLL_SECONDS)
        now = asyncio.get_running_loop().time()
        is_crowded = gateway.budget.is_crowded  # read before closing a link makes room
        for link, blocks_share in [(link, link.keeps_others_waiting) for link in links]:
            link.enforce_timeouts(now, is_crowded=is_crowded or blocks_share)
