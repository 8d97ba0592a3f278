"""One end of a direct connection between brokers: a `PeerStream` on a socket of the event loop.

A message is sent at once. Further messages in the same event loop iteration are sent together after it.
Received data are bounded by pausing reads, and data to be sent by ending the stream.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

from millpond_broker.observe.logs import event
from millpond_broker.peers.port import Peer, StreamClosed
from millpond_broker.rpc.peers.direct_frames import Packer, Unpacker
from millpond_broker.rpc.peers.frames import Parcel
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason
from millpond_broker.rpc.peers.stream import (
    MESSAGE_OVERHEAD_BYTES,
    QUEUED_BYTES_MAX,
    RECEIVED_BYTES_MAX,
    Keys,
    StreamKind,
)

_log: Final = logging.getLogger(__name__)

TURN_SECONDS: Final = 0.0002
"""A message sent this soon after another probably belongs to the same event loop iteration."""


class DirectStream(asyncio.BufferedProtocol):
    """Implements `PeerStream` for an authenticated peer. `over` is called when the connection is closed."""

    def __init__(
        self,
        peer: Peer,
        kind: StreamKind,
        keys: Keys,
        transport: asyncio.Transport,
        over: Callable[[DirectStream], None],
    ) -> None:
        self._peer = peer
        self._kind = kind
        self._transport = transport
        self._over = over
        self._loop = asyncio.get_running_loop()
        self._packer = Packer(keys.sent)
        self._unpacker = Unpacker(keys.received)
        self._end: LinkRefused | None = None
        """The reason why the stream has ended, or None."""
        # The parcels queued in this event loop iteration, and their size.
        self._outbox: list[Parcel] = []
        self._outbox_bytes = 0
        self._sent_at = float("-inf")
        """When a message was last sent without queueing."""
        # Received messages that were not taken, and their size.
        self._inbox: list[Any] = []
        self._inbox_bytes = 0
        self._waiter: asyncio.Future[None] | None = None
        # The callback that takes messages as they arrive while `deliver` runs, and the error that it has
        # raised.
        self._take: Callable[[list[Any]], None] | None = None
        self._failure: Exception | None = None

    # --- the port -------------------------------------------------------------------------------------

    @property
    def peer(self) -> Peer:
        """Implements `PeerStream`."""
        return self._peer

    @property
    def reason(self) -> str:
        """The reason why the stream has ended, for logs; empty if it has not."""
        return "" if self._end is None else f"{self._end.reason}: {self._end.detail}"

    def send(self, message: Any) -> None:
        """Implements `PeerStream`. Raises ValueError for a message that cannot be encoded, which is a bug."""
        if self._end is not None:
            return
        parcel = self._kind.encode(message)
        size = len(parcel[0]) + len(parcel[1]) + MESSAGE_OVERHEAD_BYTES
        queued = self._outbox_bytes + self._transport.get_write_buffer_size()
        if queued + size > QUEUED_BYTES_MAX:
            self.end(LinkRefused(Reason.NO_ROOM, f"{queued} bytes are waiting to be sent"))
            return
        if not self._outbox:
            now = self._loop.time()
            if now - self._sent_at >= TURN_SECONDS:  # deferring it would cost as much as sending it
                self._sent_at = now
                self._write((parcel,))
                return
            self._loop.call_soon(self._flush)
        self._outbox.append(parcel)
        self._outbox_bytes += size

    async def receive(self) -> list[Any]:
        """Implements `PeerStream`."""
        assert self._waiter is None, "one caller at a time"
        if self._inbox:
            await asyncio.sleep(0)  # lets other tasks run even if messages arrive without a pause
        while not self._inbox:
            if self._end is not None:
                raise StreamClosed(self.reason)
            await self._wait()
        return self._taken()

    async def deliver(self, take: Callable[[list[Any]], None]) -> NoReturn:
        """Implements `PromptStream`."""
        assert self._waiter is None, "one caller at a time"
        self._take, self._failure = take, None
        try:
            if self._inbox:
                self._hand_over()
            while self._end is None and self._failure is None:
                await self._wait()
        finally:
            self._take = None
        if self._failure is not None:
            raise self._failure
        raise StreamClosed(self.reason)

    async def _wait(self) -> None:
        """Wait until `_wake` is called."""
        self._waiter = self._loop.create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    def _taken(self) -> list[Any]:
        """Return all messages that have been received."""
        messages, self._inbox = self._inbox, []
        if self._inbox_bytes >= RECEIVED_BYTES_MAX and self._end is None:
            self._transport.resume_reading()
        self._inbox_bytes = 0
        return messages

    def _hand_over(self) -> None:
        """Pass received messages to the callback that takes them as they arrive."""
        assert self._take is not None, "there is one"
        try:
            self._take(self._taken())
        except Exception as error:  # a callback of the event loop: raised by `deliver`, in the owner's task
            self._failure, self._take = error, None
            self._wake()

    def close(self) -> None:
        """Implements `PeerStream`."""
        self._inbox.clear()
        if self._end is None:
            self._flush()
            is_sent = not self._transport.get_write_buffer_size()
            self._ended(LinkRefused(Reason.CLOSED, "closed by this broker"))
            if is_sent:
                self._transport.close()
                return
        self._transport.abort()

    def end(self, reason: LinkRefused) -> None:
        """End the stream at once. Only the first reason counts."""
        self._ended(reason)
        self._transport.abort()

    def _ended(self, reason: LinkRefused) -> None:
        if self._end is None:
            self._end = reason
            self._outbox.clear()
            self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _flush(self) -> None:
        parcels, self._outbox, self._outbox_bytes = self._outbox, [], 0
        self._write(parcels)

    def _write(self, parcels: Sequence[Parcel]) -> None:
        for data in self._packer.pack(parcels):
            self._transport.write(data)

    # --- the connection -------------------------------------------------------------------------------

    def feed(self, data: bytes) -> None:
        """Process the bytes that arrived together with the end of the greeting."""
        while data:
            room = self.get_buffer(len(data))
            count = min(len(room), len(data))
            room[:count] = data[:count]
            self.buffer_updated(count)
            data = data[count:]

    def get_buffer(self, _sizehint: int) -> memoryview:
        """Implements `asyncio.BufferedProtocol`."""
        return self._unpacker.room()

    def buffer_updated(self, nbytes: int) -> None:
        """Implements `asyncio.BufferedProtocol`."""
        if self._end is not None:
            return
        before = self._inbox_bytes
        try:
            for message, body in self._unpacker.received(nbytes):
                self._inbox.append(self._kind.decode(message, body))
                self._inbox_bytes += len(message) + len(body) + MESSAGE_OVERHEAD_BYTES
        except LinkRefused as refused:
            self.end(refused)
        except Exception as error:  # a callback of the event loop: a bug must end only this stream
            event(_log, logging.ERROR, "peer_stream_failed", peer=self._peer.broker_id, trace=error)
            self.end(LinkRefused(Reason.FAILED, f"{type(error).__name__} in a stream"))
        if before < RECEIVED_BYTES_MAX <= self._inbox_bytes and self._end is None:
            self._transport.pause_reading()
        if self._inbox and self._take is not None:
            self._hand_over()
        elif self._inbox:
            self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        """Implements `asyncio.BaseProtocol`."""
        detail = "closed by the peer" if exc is None else str(exc)
        self._ended(LinkRefused(Reason.CLOSED if exc is None else Reason.UNREACHABLE, detail))
        self._over(self)
