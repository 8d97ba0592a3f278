"""One end of a stream between brokers, connecting the event loop to the two threads that gRPC uses for it.

The event loop sends and receives messages, one thread encodes frames, and another decodes them. Each field is
written by only one of the three, so that they do not wait for each other's locks. Received data are bounded
by pausing reads, so that HTTP/2 flow control stops the sender; data to be sent are bounded by ending the
stream. `streams.py` creates the streams, for both ends.
"""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import grpc

from millpond_broker.observe.logs import event
from millpond_broker.peers.port import Peer, Purpose, StreamClosed
from millpond_broker.rpc.peers import control_codec, observer_codec, replication_codec
from millpond_broker.rpc.peers.frames import (
    FRAME_PAYLOAD_BYTES_MAX,
    STREAM_PAYLOAD_BYTES_MAX,
    FrameJoiner,
    FrameSplitter,
    PeerEnvelope,
    parse_frame,
)
from millpond_broker.rpc.peers.handshake import DETAILS_CHARACTERS_MAX, LinkRefused, Reason, unreached
from millpond_broker.v1 import peer_pb2 as pb

_log: Final = logging.getLogger(__name__)

QUEUED_BYTES_MAX: Final = 56 << 20
"""The limit for data that wait to be sent: the window of a replication stream (8 MiB) with one batch of up to
32 MiB, and room for answers and acknowledgements. If it is exceeded, the peer does not read."""
RECEIVED_BYTES_MAX: Final = 16 << 20
"""The limit for received messages that were not processed yet, which may be exceeded by one message. The
window of a replication stream fits, so that its sender is limited only by the window."""
MESSAGE_OVERHEAD_BYTES: Final = 256
"""The memory that is counted for each message in addition to its bytes."""


@dataclass(frozen=True, slots=True)
class StreamKind:
    """The method, the role and the codec for streams of one purpose."""

    method: str
    role: pb.PeerRole
    encode: Callable[[Any], PeerEnvelope]
    decode: Callable[[bytes, bytes], Any]


STREAM_KINDS: Final = {
    Purpose.CONTROL: StreamKind("Control", pb.PEER_ROLE_CONTROL, control_codec.encode, control_codec.decode),
    Purpose.REPLICATION: StreamKind(
        "Replication", pb.PEER_ROLE_REPLICATION, replication_codec.encode, replication_codec.decode
    ),
    Purpose.SUBSCRIPTION: StreamKind(
        "Subscription", pb.PEER_ROLE_SUBSCRIPTION, observer_codec.encode, observer_codec.decode
    ),
}


@dataclass(frozen=True, slots=True)
class Keys:
    """The MAC keys for the frames that this end of a stream sends and receives."""

    sent: bytes
    received: bytes


class GrpcPeerStream:
    """A `PeerStream` over a gRPC call.

    `cancel` ends the call, and can be called from any thread. `over` is called when the stream has ended, on
    any thread. It is None on the side that has opened the stream.
    """

    def __init__(
        self,
        peer: Peer,
        line: StreamKind,
        keys: Keys,
        *,
        loop: asyncio.AbstractEventLoop,
        cancel: Callable[[], object],
        over: Callable[[GrpcPeerStream], None] | None = None,
    ) -> None:
        self._peer = peer
        self._kind = line
        self._loop = loop
        self._cancel = cancel
        self._over = over
        self._splitter = FrameSplitter(keys.sent, STREAM_PAYLOAD_BYTES_MAX)
        self._joiner = FrameJoiner(keys.received)
        self._ending = threading.Lock()
        """Ensures that `_end` is set only once."""
        self._end: LinkRefused | None = None
        """The reason why the stream has ended, or None."""
        # The envelopes to send; None wakes the sending thread. The event loop counts the bytes that are
        # added, and the sending thread those that are sent.
        self._outbox: queue.SimpleQueue[PeerEnvelope | None] = queue.SimpleQueue()
        self._put_bytes = 0
        self._sent_bytes = 0
        # Received messages with their sizes. The reading thread counts what is added, the event loop what is
        # taken.
        self._inbox: deque[tuple[Any, int]] = deque()
        self._come_bytes = 0
        self._taken_bytes = 0
        self._is_handed = False
        """Whether gRPC has a frame that was not sent yet."""
        self._room = threading.Event()
        """Set when the reading thread may continue."""
        self._is_held = False
        """Whether the reading thread is waiting for `_room`, or about to."""
        self._is_awaited = False
        """Whether the event loop is waiting for messages, or about to, and was not woken yet."""
        self._waiter: asyncio.Future[None] | None = None
        self._is_closed = False
        """Whether the event loop knows that the stream has ended."""

    # --- on the event loop -------------------------------------------------------------------------------

    @property
    def peer(self) -> Peer:
        """The broker at the other end."""
        return self._peer

    def send(self, message: Any) -> None:
        """Queue a message, unless the stream has ended. Raises if it cannot be encoded."""
        if self._end is not None:
            return
        envelope = self._kind.encode(message)
        size = _envelope_size(envelope)
        queued = self._put_bytes - self._sent_bytes
        if queued + size > QUEUED_BYTES_MAX:
            self.end(LinkRefused(Reason.NO_ROOM, f"{queued} bytes are waiting to be sent"))
            return
        self._put_bytes += size
        self._outbox.put(envelope)

    async def receive(self) -> list[Any]:
        """Wait for messages, and return all that have arrived. Raises StreamClosed after the last one."""
        assert self._waiter is None, "one caller at a time"
        if self._inbox:
            await asyncio.sleep(0)  # lets other tasks run even if messages arrive without a pause
        while not self._is_closed:
            if messages := self._drain_inbox():
                return messages
            if self._end is not None and not self._inbox:
                self._is_closed = True
                break
            await self._wait()
        raise StreamClosed(self.reason)

    def close(self) -> None:
        """End the stream at once; messages in transit may be lost."""
        self._is_closed = True
        self.end(LinkRefused(Reason.CLOSED, "closed by this broker"))

    @property
    def reason(self) -> str:
        """The reason why the stream has ended, for logs; empty if it has not."""
        return "" if self._end is None else f"{self._end.reason}: {self._end.detail}"

    async def _wait(self) -> None:
        """Wait for messages or the end of the stream."""
        self._waiter = self._loop.create_future()
        self._is_awaited = True
        try:
            # What arrived before `_is_awaited` was set wakes nobody, so check again.
            if not self._inbox and self._end is None:
                await self._waiter
        finally:
            self._is_awaited = False
            self._waiter = None

    def _drain_inbox(self) -> list[Any]:
        """Return all messages that have been received."""
        messages = []
        for _ in range(len(self._inbox)):
            message, size = self._inbox.popleft()
            messages.append(message)
            self._taken_bytes += size
        if self._is_held:
            self._room.set()
        return messages

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # --- on any thread -----------------------------------------------------------------------------------

    @property
    def end_reason(self) -> LinkRefused | None:
        """The reason why the stream has ended, or None."""
        return self._end

    def end(self, reason: LinkRefused) -> None:
        """End the stream. Only the first reason counts."""
        with self._ending:
            if self._end is not None:
                return
            self._end = reason
        self._outbox.put(None)
        self._room.set()
        self._wake_loop()
        if self._over is not None:
            self._over(self)
        # On the serving side, `frames` returns and the call ends with a status that tells the reason. That
        # cannot happen while gRPC waits to send a frame, so then the call is cancelled there too.
        if self._over is None or self._is_handed:
            self._cancel()

    def _wake_loop(self) -> None:
        try:
            self._loop.call_soon_threadsafe(self._wake)
        except RuntimeError:  # the loop is closed, so nothing waits
            self.end(LinkRefused(Reason.CLOSED, "the event loop is closed"))

    # --- on the sending thread ---------------------------------------------------------------------------

    def frames(self) -> Iterator[bytes]:
        """Yield the frames to send until the stream ends. gRPC takes the next one when it can send it."""
        while envelopes := self._next_envelopes():
            for frame in self._splitter.cut_envelopes(envelopes):
                self._is_handed = True
                yield frame
                self._is_handed = False
                if self._end is not None:
                    return

    def _next_envelopes(self) -> list[PeerEnvelope]:
        """Return the queued envelopes for one frame, at least one; an empty list after the stream's end."""
        envelopes: list[PeerEnvelope] = []
        size = 0
        envelope = self._outbox.get()
        while envelope is not None and self._end is None:
            envelopes.append(envelope)
            size += _envelope_size(envelope)
            if size >= FRAME_PAYLOAD_BYTES_MAX or self._outbox.empty():
                self._sent_bytes += size
                return envelopes
            envelope = self._outbox.get()
        return []

    # --- on the reading thread ---------------------------------------------------------------------------

    def read(self, frames: Iterator[bytes]) -> None:
        """Receive messages until the stream ends."""
        try:
            for data in frames:
                for head, body in self._joiner.join_envelopes(parse_frame(data)):
                    self._add_to_inbox(self._kind.decode(head, body), _envelope_size((head, body)))
                if self._end is not None:
                    return
            self.end(LinkRefused(Reason.CLOSED, "closed by the peer"))
        except LinkRefused as refused:
            self.end(refused)
        except grpc.RpcError as error:
            self.end(end_reason_of(error))
        except Exception as error:  # the top level of a thread: a bug must end only this stream
            event(_log, logging.ERROR, "peer_stream_failed", peer=self._peer.broker_id, trace=error)
            self.end(LinkRefused(Reason.FAILED, f"{type(error).__name__} in a stream"))

    def _add_to_inbox(self, message: Any, size: int) -> None:
        """Hand a message to the event loop, and block while too much waits to be taken."""
        if self._end is not None:
            return
        self._come_bytes += size
        self._inbox.append((message, size))
        if self._is_awaited:
            self._is_awaited = False
            self._wake_loop()
        while self._come_bytes - self._taken_bytes >= RECEIVED_BYTES_MAX and self._end is None:
            self._room.clear()
            self._is_held = True
            # Check again: the event loop sets `_room` only if it sees `_is_held`.
            if self._come_bytes - self._taken_bytes >= RECEIVED_BYTES_MAX and self._end is None:
                self._room.wait()  # until messages are taken, or the stream ends
            self._is_held = False


def end_reason_of(error: grpc.RpcError) -> LinkRefused:
    """Convert the gRPC error that ended a call to a `LinkRefused`."""
    if not isinstance(error, grpc.Call):  # raised on the server side
        return LinkRefused(Reason.UNREACHABLE, "the peer has disconnected")
    code = error.code()
    details = error.details() or ""
    if code is grpc.StatusCode.UNAVAILABLE:
        return unreached(details)
    return LinkRefused(Reason.UNREACHABLE, f"{code.name}: {details[:DETAILS_CHARACTERS_MAX]}")


def _envelope_size(envelope: PeerEnvelope) -> int:
    return len(envelope[0]) + len(envelope[1]) + MESSAGE_OVERHEAD_BYTES
