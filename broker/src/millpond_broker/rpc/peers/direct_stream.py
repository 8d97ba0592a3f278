"""One end of a direct connection between brokers: a `PeerStream` on a socket of the event loop.

A message is sent at once. Further messages in the same event loop iteration are sent together after it.
Received data are bounded by pausing reads, and data to be sent by ending the stream. `direct_port.py` creates
the streams, for both ends.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

from millpond._streams.frame_socket import FrameSocket
from millpond.wire.fields import LARGE_BYTES
from millpond_broker.observe.logs import event
from millpond_broker.peers.port import Peer, StreamClosed
from millpond_broker.rpc.peers.direct_frames import FRAME_BYTES_MAX, SMALL_BYTES_MAX, Direction
from millpond_broker.rpc.peers.frames import PeerEnvelope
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


class DirectStream:
    """A `PeerStream` over a direct TCP connection. `over` is called when the connection is closed."""

    def __init__(
        self,
        peer: Peer,
        kind: StreamKind,
        keys: Keys,
        connection: FrameSocket,
        over: Callable[[DirectStream], None],
    ) -> None:
        self._peer = peer
        self._kind = kind
        self._connection = connection
        self._over = over
        self._loop = asyncio.get_running_loop()
        self._outgoing = Direction(keys.sent)
        self._incoming = Direction(keys.received)
        self._end: LinkRefused | None = None
        """The reason why the stream has ended, or None."""
        # The envelopes that wait for the end of this event loop iteration or for the kernel, with their
        # sizes.
        self._outbox: deque[tuple[PeerEnvelope, int]] = deque()
        self._outbox_bytes = 0
        self._sent_at = float("-inf")
        """When a message was last sent without queueing."""
        self._is_unanswered = False
        """Whether nothing has arrived since `_sent_at`."""
        self._is_gathering = False
        """Whether all further messages wait for a `_flush` that is scheduled."""
        # Received messages that were not taken, and their size.
        self._inbox: list[Any] = []
        self._inbox_bytes = 0
        self._waiter: asyncio.Future[None] | None = None
        # The callback that takes messages as they arrive while `deliver` runs, and the error that it has
        # raised.
        self._take: Callable[[list[Any]], None] | None = None
        self._failure: Exception | None = None
        connection.buffer.frame_bytes_max = FRAME_BYTES_MAX
        connection.on_frame = self._receive
        connection.on_closed = self._on_connection_closed
        connection.on_writable = self._flush
        connection.resume()

    # --- the interface `PeerStream` -------------------------------------------------------------------

    @property
    def peer(self) -> Peer:
        """The broker at the other end."""
        return self._peer

    @property
    def reason(self) -> str:
        """The reason why the stream has ended, for logs; empty if it has not."""
        return "" if self._end is None else f"{self._end.reason}: {self._end.detail}"

    def send(self, message: Any) -> None:
        """Send a message, unless the stream has ended. Raises if it cannot be encoded."""
        if self._end is not None:
            return
        envelope = self._kind.encode(message)
        if not (self._outbox or self._is_gathering) and self._connection.is_writable:
            now = time.monotonic()
            # A message that is alone is sent at once: scheduling it would cost as much as sending it.
            if now - self._sent_at >= TURN_SECONDS:
                # If the previous one is still unanswered, this may be a burst of hundreds whose messages are
                # more than TURN_SECONDS apart. So the rest of this turn is gathered.
                if self._is_unanswered:
                    self._is_gathering = True
                    self._loop.call_soon(self._flush)
                self._sent_at = now
                self._is_unanswered = True
                self._send_frame((envelope,))
                return
            self._loop.call_soon(self._flush)
        size = len(envelope[0]) + len(envelope[1]) + MESSAGE_OVERHEAD_BYTES
        if self._outbox_bytes + size > QUEUED_BYTES_MAX:
            self.end(LinkRefused(Reason.NO_ROOM, f"{self._outbox_bytes} bytes are waiting to be sent"))
            return
        self._outbox.append((envelope, size))
        self._outbox_bytes += size

    async def receive(self) -> list[Any]:
        """Wait for messages, and return all that have arrived. Raises StreamClosed after the last one."""
        assert self._waiter is None, "one caller at a time"
        if self._inbox:
            await asyncio.sleep(0)  # lets other tasks run even if messages arrive without a pause
        while not self._inbox:
            if self._end is not None:
                raise StreamClosed(self.reason)
            await self._wait()
        return self._drain_inbox()

    async def deliver(self, take: Callable[[list[Any]], None]) -> NoReturn:
        """Pass messages to `take` as they arrive. Raises StreamClosed at the end, or what `take` raises."""
        assert self._waiter is None, "one caller at a time"
        self._take = take
        self._failure = None
        try:
            if self._inbox:
                take(self._drain_inbox())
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

    def _drain_inbox(self) -> list[Any]:
        """Return all messages that have been received."""
        messages = self._inbox
        self._inbox = []
        if self._inbox_bytes >= RECEIVED_BYTES_MAX:
            self._connection.resume()
        self._inbox_bytes = 0
        return messages

    def close(self) -> None:
        """Send what the socket accepts now, discard unread messages, and end the stream."""
        self._inbox.clear()
        self._flush()
        self.end(LinkRefused(Reason.CLOSED, "closed by this broker"))

    def end(self, reason: LinkRefused) -> None:
        """End the stream at once. Only the first reason counts."""
        if self._end is None:
            self._end = reason
            self._outbox.clear()
            self._connection.close()
            self._wake()
            self._over(self)

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # --- the connection -------------------------------------------------------------------------------

    def _flush(self) -> None:
        """Send the queued envelopes, many to a frame, while the connection takes them."""
        outbox = self._outbox
        self._is_gathering = False
        while outbox and self._connection.is_writable:
            envelopes: list[PeerEnvelope] = []
            frame_bytes = 0
            while outbox and frame_bytes <= SMALL_BYTES_MAX:
                envelope, size = outbox.popleft()
                envelopes.append(envelope)
                frame_bytes += size
            self._outbox_bytes -= frame_bytes
            self._send_frame(envelopes)

    def _send_frame(self, envelopes: Sequence[PeerEnvelope]) -> None:
        parts = self._outgoing.pack(envelopes)
        # Joining copies the bodies. Only the last can be very large: a frame has at most SMALL_BYTES_MAX
        # before.
        if len(envelopes[-1][1]) < LARGE_BYTES:
            self._connection.send(b"".join(parts))
        else:
            self._connection.send_parts(parts)

    def _receive(self, frame: memoryview) -> None:
        self._is_unanswered = False
        messages: list[Any] = []
        try:
            for message, body in self._incoming.unpack(frame):
                messages += (self._kind.decode(message, body),)
        except LinkRefused as refused:
            self.end(refused)
        except Exception as error:  # a callback of the event loop: a bug must end only this stream
            event(_log, logging.ERROR, "peer_stream_failed", peer=self._peer.broker_id, trace=error)
            self.end(LinkRefused(Reason.FAILED, f"{type(error).__name__} in a stream"))
        if not messages:
            return
        if self._take is None:
            self._inbox += messages
            self._inbox_bytes += len(frame) + len(messages) * MESSAGE_OVERHEAD_BYTES
            if self._inbox_bytes >= RECEIVED_BYTES_MAX:
                self._connection.pause()
            self._wake()
            return
        try:
            self._take(messages)
        except Exception as error:  # a callback of the event loop: raised by `deliver`, in the owner's task
            self._failure = error
            self._take = None
            self._wake()

    def _on_connection_closed(self) -> None:
        self.end(LinkRefused(Reason.CLOSED, "closed by the peer, or broken"))
