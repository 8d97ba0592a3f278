"""The life of a bidirectional stream to a broker: it is opened, read, half-closed and ended.

The writer of a stream just stops when a write fails, because only a read or the stream's status tells why.
A stream ends by half-close, and is cancelled only if the broker does not end it in time: a cancelled read
leaks memory in grpc.aio. The owner of a stream decides what to write, when the broker counts as hung, and
when to open the next stream.

A busy stream moves its messages to a direct connection (rule N5). The gRPC call stays open, and its status
ends the stream. Owners are the streams of producers, consumers, workers, keys and gateways.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Sized
from contextlib import suppress
from functools import partial
from typing import Any, Final, Self

import grpc.aio
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message_factory import GetMessageClass

from millpond._platform.background import Tasks, end
from millpond._runner import forks
from millpond._streams.frame_socket import FrameSocket
from millpond._streams.message_writer import MessageWriter
from millpond._streams.notices import (
    ALIVE,
    END_FRAME,
    FAST,
    GREETING_METHODS,
    LAST_PIECE,
    MOVED,
    NOTICE,
    PIECE,
    PROBE,
    RECEIVING,
    Offer,
)
from millpond._streams.pieces import PIECE_BYTES, Pieces
from millpond._streams.race import HANDSHAKE_SECONDS_MAX
from millpond._transport.connection.channel import MESSAGE_BYTES_MAX, WRITE_ERRORS, Link, read_within
from millpond._transport.connection.proxies import BROKEN
from millpond._transport.connection.silence import silence_limit
from millpond._transport.connection.socket_pool import SocketPool
from millpond.wire.errors import ClusterUnavailable, MillpondError

HALF_CLOSE_SECONDS: Final = 1.0
"""How long a broker may take to end a half-closed stream before it is cancelled."""
CONNECT_SECONDS: Final = HANDSHAKE_SECONDS_MAX
"""How long opening a direct connection may take. The stream goes on meanwhile."""
DIRECT_AGAIN_SECONDS: Final = 30.0
"""How long no stream to a broker moves after a direct connection has failed."""
GREETING_SECONDS: Final = 3.0
"""How long a large message waits for the broker's greeting, before it is written whole."""
ACCEPT_SECONDS: Final = 20.0
"""How long a broker may take to accept a stream, which it shows by its greeting."""
PROBE_SECONDS: Final = 0.5
"""The interval at which owners call `probe`."""
PROBES_MAX: Final = 6
"""A direct connection is given up after this many probes without any sign of life. They are counted, not
timed, so a process that stood still has missed only one.
"""
GRPC_PROBES_MAX: Final = 16
"""PROBES_MAX for a stream on gRPC. It is higher, because only a whole piece shows as a sign of life there."""

_log: Final = logging.getLogger("millpond")


class StreamPump:
    """Opens a stream, passes each response to `receive`, and writes the requests of `start_writer`. It moves
    the stream to a direct connection if the broker offers one.

    Leaving the `async with` block cancels the stream if it is still open, and ends its tasks.
    """

    def __init__(
        self,
        tasks: Tasks,
        link: Link,
        service: ServiceDescriptor,
        method: str,
        receive: Callable[[Any], None],
        *,
        may_move: bool = True,
        may_break: bool = True,
    ) -> None:
        """Without `may_move`, the stream stays on gRPC. Without `may_break`, it stays in a tunnel until it
        ends, since its requests could not be repeated safely.
        """
        self.call: Final = link.raw_stream(service, method, may_move=may_move)
        if may_break and link.is_tunnelled:
            link.breakable.add(self.call)
        self._parse: Any = GetMessageClass(service.methods_by_name[method].output_type).FromString
        self._receive = receive
        self._link = link
        self._tasks = tasks
        self._method = method
        self._loop = asyncio.get_running_loop()
        self._writer: MessageWriter | None = None
        self._socket: FrameSocket | None = None
        self._moving: list[asyncio.Task[None]] = []
        """The tasks that open and hold a direct connection."""
        self._direct_ended: asyncio.Event | None = None
        """Set after the last response on the direct connection. None until the responses have moved there."""
        self._pieces = Pieces(MESSAGE_BYTES_MAX)
        self._greeted = asyncio.Event()
        """Set when the broker has begun the stream with ALIVE: it accepts pieces, and answers probes."""
        self._remove_from_pool: Callable[[], None] | None = None
        """None unless the direct connection was moved to a socket pool."""
        self._probes = 0
        """How many probes were sent since the latest sign of life."""
        self._progress_at = self._probed_at = -math.inf
        self._running: list[asyncio.Task[Any]] = [tasks.start(self._read(), f"{method.lower()}-read")]
        """The task that reads, and then the one that writes."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        self._link.breakable.discard(self.call)
        if self._remove_from_pool is not None:
            self._remove_from_pool()
            # A pooled socket is also closed when its caller is interrupted, so the link is not blamed.
            self.call.cancel()
        elif not self.call.done():
            self.call.cancel()
            # Without an exception, the owner has given up a stream that is still open: it may be silent.
            if kind is None:
                self._link.leave_if_silent()
            if kind is None and self._socket is not None:  # the direct connection may be what hangs
                self._link.direct_again_at = self._loop.time() + DIRECT_AGAIN_SECONDS
        if self._socket is not None:
            self._socket.close()
        # A cancelled task refers to this object. That cycle would keep the call, and gRPC's thread, alive.
        tasks = (*self._running, *self._moving)
        self._running = []
        self._moving = []
        await end(*tasks)

    @property
    def reading(self) -> asyncio.Task[MillpondError | None]:
        """The task that reads the call. Its result is the stream's error."""
        return self._running[0]

    async def is_accepted(self) -> bool:
        """Wait until it is known whether the stream has reached the right broker, and return that.

        Requests that get no answer wait for this, since they count as sent before a refusal could arrive
        (rule N3). After False, the reader has the reason.
        """
        assert self._method in GREETING_METHODS, "the broker greets on this stream"
        greeting = self._tasks.start(self._greeted.wait(), "greeting")
        try:
            await self.wait(greeting, timeout=ACCEPT_SECONDS)
        finally:
            greeting.cancel()
        return self.is_running and self._greeted.is_set()

    def start_writer(self, writer: MessageWriter, *, once_accepted: bool = False) -> None:
        """Let `writer` write its requests, and half-close the stream after the last."""
        self._writer = writer
        writing = self._write(writer, once_accepted=once_accepted)
        self._running.append(self._tasks.start(writing, f"{self._method.lower()}-write"))

    async def _write(self, writer: MessageWriter, *, once_accepted: bool) -> None:
        if once_accepted and not await self.is_accepted():
            return
        with suppress(*WRITE_ERRORS):  # the reader says why
            await writer.run(self._write_message)
            await self.call.done_writing()

    async def _write_message(self, message: bytes) -> None:
        """Write a message on gRPC. A large one first waits for an expected greeting, so that it can go in
        pieces.
        """
        if len(message) > PIECE_BYTES and not self._greeted.is_set() and self._method in GREETING_METHODS:
            with suppress(TimeoutError):
                async with silence_limit(self._link, GREETING_SECONDS):
                    await self._greeted.wait()
        await self._pieces.write(message, self.call.write)

    @property
    def progress_at(self) -> float:
        """When a part of a message last crossed the link.

        On gRPC, the messages of other streams count too, since this stream's may be waiting behind them.
        """
        return self._progress_at if self._direct_ended else max(self._progress_at, self._link.progress_at)

    @property
    def can_probe(self) -> bool:
        """Whether the broker has greeted. No notice may be sent before that."""
        return self._greeted.is_set()

    def probe(self, direct_max: int = PROBES_MAX) -> bool:
        """Ask the broker for a sign of life, and return False if too many probes in a row have had none.

        Call it every PROBE_SECONDS while answers are due. `direct_max`: the limit on a direct connection.
        """
        self._tell(PROBE)
        self._probes = 1 if self.progress_at > self._probed_at else self._probes + 1
        self._probed_at = self._loop.time()
        return self._probes <= (direct_max if self._direct_ended else GRPC_PROBES_MAX)

    def _tell(self, notice: bytes) -> None:
        if self._writer is not None:
            self._writer.tell(notice)

    def _note_progress(self) -> None:
        self._progress_at = self._loop.time()

    def _take_notice(self, notice: bytes) -> None:
        if notice == MOVED:
            self._read_directly()
        elif notice == ALIVE:
            if self._socket is None and not self._greeted.is_set():  # a later ALIVE answers a probe
                self._pieces.is_wanted = True
                self._greeted.set()
        elif notice == FAST:
            self._pieces.note_fast()
        elif notice.startswith((PIECE, LAST_PIECE, RECEIVING)):
            now = self._link.progress_at = self._progress_at = self._loop.time()
            if notice != RECEIVING and (whole := self._pieces.join(notice, now, self._tell)) is not None:
                self._receive(self._parse(whole))
        else:  # the only other notice is an offer
            self._moving.append(self._tasks.start(self._move(Offer.unpack(notice)), "direct"))

    @property
    def is_running(self) -> bool:
        """Whether neither the reader nor the writer has ended."""
        return not any(task.done() for task in self._running)

    async def wait(self, *others: asyncio.Future[Any], timeout: float | None = None) -> None:
        """Wait until the reader, the writer or one of `others` has ended, for at most `timeout` seconds."""
        await asyncio.wait((*self._running, *others), timeout=timeout, return_when=asyncio.FIRST_COMPLETED)

    async def result(
        self, *others: asyncio.Future[Any], timeout: float = HALF_CLOSE_SECONDS
    ) -> MillpondError | None:
        """After the last write, wait for the end of the stream or of `others`. Return the stream's error."""
        reading = self.reading
        await asyncio.wait((reading, *others), timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        has_result = reading.done() and not reading.cancelled() and reading.exception() is None
        return reading.result() if has_result else None

    async def _read(self) -> MillpondError | None:
        """Read the gRPC call to its end, and return the stream's error, if any."""
        call = self.call
        link = self._link
        error = None
        has_worked = False
        try:
            while (message := await call.read()) is not grpc.aio.EOF:
                link.heard_at = self._loop.time()
                self._probes = 0
                has_worked = has_worked or message != ALIVE
                if not message.startswith(NOTICE):
                    self._receive(self._parse(message))
                else:
                    self._take_notice(message)
            if await call.code() is not grpc.StatusCode.OK:
                error = await status_of(call, link, self._method)
        except grpc.aio.AioRpcError as failed:
            error = link.error_of(failed, self._method)
        if has_worked and isinstance(error, ClusterUnavailable) and BROKEN in error.tried.values():
            link.proxy.count_cut(self._method, BROKEN, time.monotonic())
        if self._direct_ended is not None and not isinstance(error, ClusterUnavailable):
            with suppress(TimeoutError):  # the status may have overtaken the last responses
                async with asyncio.timeout(HALF_CLOSE_SECONDS):
                    await self._direct_ended.wait()
        if self._socket is not None:
            self._socket.close()
        return error

    # --- the direct connection --------------------------------------------------------------------------

    async def _move(self, offer: Offer) -> None:
        """Open the offered connection, move the requests there, and hold it until this task is cancelled."""
        link = self._link
        await asyncio.sleep(max(0.0, link.direct_again_at - self._loop.time()))
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                socket = await link.connect_directly(offer)
        except (OSError, TimeoutError, RuntimeError) as error:  # at its exit, Python resolves no names
            _log.debug("no direct connection to %s, so the stream stays on gRPC: %r", link.address, error)
            link.direct_again_at = self._loop.time() + DIRECT_AGAIN_SECONDS
            return
        assert self._writer is not None, "the broker offers it only after requests"
        self._socket, socket.on_frame, socket.on_closed = socket, self._receive_frame, self._direct_closed
        socket.on_part = self._note_progress
        self._writer.move(socket)
        try:
            with forks.private(socket.connection):
                await asyncio.Event().wait()  # until the stream ends
        finally:
            socket.close()

    @property
    def can_be_pooled(self) -> bool:
        """Whether both directions have moved to a direct connection, which is idle."""
        socket = self._socket
        return socket is not None and self._direct_ended is not None and socket.is_idle and self.is_running

    def move_to_pool(self, sockets: SocketPool[Any], broker: int) -> asyncio.Future[None]:
        """Give the direct connection to callers (rule N6), and return a future that is done when it is
        closed.

        The owner keeps this stream open until then, since the broker serves the connection only that long.
        """
        assert self._socket is not None, "it can be pooled"
        assert self._direct_ended is not None, "it can be pooled"
        self._direct_ended.set()
        self._remove_from_pool = partial(sockets.remove, broker)
        return sockets.add(broker, *self._socket.detach())

    def _read_directly(self) -> None:
        """Begin to read the direct connection. The broker has said MOVED, so no response on gRPC is left."""
        assert self._socket is not None, "the broker moves after the client"
        self._direct_ended = asyncio.Event()
        self._socket.resume()
        if self._socket.is_closed:
            self._direct_ended.set()

    def _receive_frame(self, frame: memoryview) -> None:
        self._probes = 0
        # A frame that begins with a zero byte is a notice. All others are responses.
        if not frame or frame[0]:
            self._receive(self._parse(frame))
        elif bytes(frame) == RECEIVING:
            self._note_progress()
        elif frame == END_FRAME and self._socket is not None:
            self._socket.close()

    def _direct_closed(self) -> None:
        if self._writer is not None:
            self._writer.stop()
        if self._direct_ended is not None:
            self._direct_ended.set()


async def until_ended(streams: Sized, changed: asyncio.Event, seconds: float) -> None:
    """Wait until `streams` is empty, for at most `seconds`. `changed` is set whenever one was removed."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while streams:
                changed.clear()
                await changed.wait()


# --- streams that their owner reads itself, without a task ---------------------------------------------


async def read_response(call: Any, link: Link, method: str, seconds: float | None = None) -> Any:
    """Return the next response. Raises TimeoutError, and a typed error if the stream has ended."""
    try:
        response = await read_within(call, seconds)
    except grpc.aio.AioRpcError as error:
        raise link.error_of(error, method) from None
    if response is grpc.aio.EOF:
        raise await status_of(call, link, method)
    return response


async def half_close(call: Any) -> None:
    """End a stream, discarding its remaining responses."""
    try:
        with suppress(*WRITE_ERRORS, TimeoutError):
            async with asyncio.timeout(HALF_CLOSE_SECONDS):
                await call.done_writing()
                while await call.read() is not grpc.aio.EOF:
                    pass
    finally:
        if not call.done():
            call.cancel()


async def status_of(call: Any, link: Link, method: str) -> MillpondError:
    """Convert the status of a stream that ended without raising an error."""
    error = grpc.aio.AioRpcError(
        await call.code(), await call.initial_metadata(), await call.trailing_metadata(), await call.details()
    )
    return link.error_of(error, method)
