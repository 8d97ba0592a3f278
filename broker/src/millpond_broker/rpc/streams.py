"""Serves a bidirectional stream of a client, on gRPC or on the direct connection to which it has moved.

- A request is read only while the session has room for it, so a fast client is blocked and not buffered.
- A busy stream is offered a direct connection, and moves there without reordering its messages (rule N5). The
  gRPC call stays open, and its end ends the connection.
- A client that knows signs of life gets them while its request is arriving or has to wait (rule N4).

`rpc/produce.py`, `fetch.py`, `queues.py`, `keys.py` and `groups.py` each run a `Stream` around their session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Final, Generic, Protocol

import grpc

from millpond._streams.frame_socket import FrameSocket
from millpond._streams.message_writer import Messages, MessageWriter
from millpond._streams.notices import (
    ALIVE,
    END_FRAME,
    FAST,
    LAST_PIECE,
    MOVED,
    NOTICE,
    PIECE,
    PROBE,
    RECEIVING,
    SIGNS_KEY,
    WISH_KEY,
    Offer,
)
from millpond._streams.pieces import Pieces
from millpond.wire.errors import BrokerNotReady, MillpondError, Outcome
from millpond_broker.access.context import current
from millpond_broker.access.identity import open_call
from millpond_broker.platforms import room_for_files
from millpond_broker.rpc.calls import MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX, Context, M, parse, unexpected
from millpond_broker.rpc.direct_port import DirectPort
from millpond_broker.rpc.gate import watched
from millpond_broker.rpc.turnstile import Turnstile
from millpond_broker.serving.receive_memory import Loan

OFFER_AFTER_MESSAGES: Final = 16
"""A stream with fewer messages, in both directions together, is not worth another connection."""
COUNTED_BYTES: Final = 256 << 10
"""A message counts as one more for each this many bytes, since gRPC copies them several times."""
SIGN_SECONDS: Final = 0.5
"""How often a client hears that its request is still arriving, or has to wait for room."""
CLOSE_SECONDS_MAX: Final = 1.0
"""How long the end of a call waits for the client to read the last responses on a direct connection."""


class StreamSession(Protocol):
    """The state of one stream, such as a `ProduceSession`: what `Stream` needs of it."""

    wake: Callable[[], None]
    """Called whenever there may be a response, or the stream may have ended. `Stream` sets it."""

    def has_room(self) -> bool:
        """Whether the next request may be read."""

    async def room(self) -> None:
        """Wait until `has_room`."""

    def end_of_input(self) -> None:
        """The client has half-closed the stream."""

    def fail(self, error: MillpondError) -> None:
        """End the stream with this error, which its responses raise."""

    def close(self) -> None:
        """The stream has ended."""


class Stream(Generic[M]):
    """One stream: passes each request to `take`, and writes the `responses`. An invalid request ends it.

    - `request` is the type of the requests, and `bytes_max` their size limit.
    - `take` may return how many seconds to wait before the next request is read.
    - Without `direct`, the stream stays on gRPC.
    - With `greets`, the client learns at once that it may send pieces and probes.
    - Streams that one event may wake by the thousand share a `turnstile`, which spreads their writes.
    - With a `loan`, bulk requests are read only while the broker has memory for them.
    """

    def __init__(
        self,
        context: Context,
        session: StreamSession,
        request: type[M],
        take: Callable[[M], float | None],
        responses: Messages,
        *,
        direct: DirectPort | None,
        bytes_max: int = REQUEST_BYTES_MAX,
        greets: bool = False,
        turnstile: Turnstile | None = None,
        loan: Loan | None = None,
    ) -> None:
        self._loan = loan
        self._turnstile = turnstile
        self._context = context
        self._session = session
        self._request = request
        self._take = take
        self._traffic = current().traffic
        self._direct = direct
        self._bytes_max = bytes_max
        self._writer = MessageWriter(responses)
        self.flush: Final = partial(copy_context().run, self._writer.flush)
        """Writes the responses before it returns if possible, with the context variables of this stream."""
        self.abort: Final = self._writer.stop
        """Ends the stream with an error, even if its direct connection is full. A write on gRPC is finished
        first.
        """
        self._message_count = 0
        """The messages on gRPC since the stream began, or since an offer was last tried."""
        self._offer: Offer | None = None
        self._socket: FrameSocket | None = None
        """The direct connection, once the client has presented its ticket."""
        self._has_moved = False
        """Whether the client's requests come on the socket. The responses move later: `_writer.has_moved`."""
        self._pause_seconds: float | None = None
        """The wait that `take` has asked for, until it is over."""
        self._paused = asyncio.Event()
        """Set when reading has stopped, until `_read` goes on."""
        self._socket_closed = asyncio.Event()
        """Set when the direct connection has closed."""
        session.wake = self._writer.wake
        self._loop = asyncio.get_running_loop()
        self._knows_signs = SIGNS_KEY in dict(context.invocation_metadata() or ())
        self._pieces = Pieces(bytes_max)
        self._pieces.is_wanted = self._knows_signs
        self._told_receiving_at = self._loop.time()
        self._alive_timer: asyncio.TimerHandle | None = None
        self._greets = greets and self._knows_signs
        if self._greets:
            self._writer.tell(ALIVE)

    async def serve(self) -> None:
        """Run the stream until its responses end. Raises the error that ended the session."""
        call = open_call.get()
        if call is not None:
            call.fail = self._session.fail  # how the stream is ended if its credential becomes invalid
        try:
            try:
                failure = await self._exchange()
            finally:
                self._session.close()
            if self._socket is not None and self._writer.has_moved:
                # Discard requests until the client closes. Closing with unread ones would reset the
                # connection, which could destroy responses that the client has not read yet.
                self._socket.on_frame = lambda _frame: None
                self._socket.on_part = lambda: None
                self._socket.resume()
                with suppress(TimeoutError):
                    async with asyncio.timeout(CLOSE_SECONDS_MAX):
                        await self._socket_closed.wait()
        finally:
            if self._alive_timer is not None:
                self._alive_timer.cancel()
            if self._direct is not None and self._offer is not None:
                self._direct.withdraw(self._offer)
            if self._socket is not None:
                self._socket.close()
        if failure is not None:
            raise failure

    async def _exchange(self) -> MillpondError | None:
        """Read and write until the responses end. Return their error, if any, instead of raising it: the
        task group would wrap it in an ExceptionGroup.
        """
        failure: MillpondError | None = None
        with watched(self._session):
            async with asyncio.TaskGroup() as tasks:
                reading = tasks.create_task(self._read())
                try:
                    await self._writer.run(self._write)
                except MillpondError as error:
                    failure = error
                reading.cancel()
        return failure

    async def _write(self, message: bytes) -> None:
        if not message.startswith(NOTICE):
            self._count_message(message)
        if self._turnstile is not None:
            await self._turnstile.wait()
        await self._pieces.write(message, self._context.write)

    async def _read(self) -> None:
        """Read requests from gRPC. After the move they arrive by callback, and this task only resumes the
        socket whenever there is room again.
        """
        try:
            while True:
                if self._greets:
                    must_wait = self._pause_seconds or not self._session.has_room()
                    if must_wait:
                        self._pause()
                await self._session.room()
                if self._pause_seconds:
                    if self._loan is not None:
                        self._loan.give_back()
                    await asyncio.sleep(self._pause_seconds)
                    self._pause_seconds = None
                if self._loan is not None and not self._loan.may_read():
                    self._pause()
                    await self._loan.wait()
                self._paused.clear()
                if self._socket is not None and self._has_moved:
                    self._socket.resume()
                    await self._paused.wait()
                    continue
                if not self._take_message(await self._context.read()):
                    return
        except Exception as error:  # the top level of a task: passed to the responses, which end the stream
            self._fail(error)

    def _take_message(self, data: object) -> bool:
        """Handle what gRPC has read, and return whether more can follow."""
        if data is grpc.aio.EOF:
            self._session.end_of_input()
            return False
        assert isinstance(data, bytes), "no deserializer is set"
        if self._socket is not None and data == MOVED:
            self._move(self._socket)
        elif (request := self._request_in(data)) is not None:
            self._count_message(request)
            self._take_request(request)
        return True

    def _take_request(self, request: bytes | memoryview) -> None:
        if self._loan is not None:
            self._loan.note_request(len(request))
        self._traffic.requests += 1
        self._traffic.bytes_in += len(request)
        self._pause_seconds = self._take(parse(self._request, request, self._bytes_max))

    def _fail(self, error: Exception) -> None:
        if isinstance(error, MillpondError):
            self._session.fail(error)
        else:
            self._session.fail(unexpected(self._request, error))

    # --- signs of life ----------------------------------------------------------------------------------

    def _request_in(self, data: bytes) -> bytes | None:
        """Return the request that a gRPC message is or completes. None: it is a notice, or not the last
        piece.
        """
        if data == FAST:
            self._pieces.note_fast()
            return None
        if data == PROBE:
            self._writer.tell(ALIVE)
            return None
        if data == RECEIVING:
            return None
        if data.startswith((PIECE, LAST_PIECE)):
            self._note_part(self._pieces.joined_bytes + len(data))
            return self._pieces.join(data, self._loop.time(), self._writer.tell)
        return data

    def _note_part(self, size_bytes: int) -> None:
        """Note that a part of a request has arrived, and that the request has at least this size."""
        self._tell_receiving()
        if self._loan is not None:
            self._loan.note_part(size_bytes)

    def _tell_receiving(self) -> None:
        """Tell the client that its request is still arriving, at most once in SIGN_SECONDS."""
        if not self._knows_signs:
            return
        now = self._loop.time()
        if now >= self._told_receiving_at + SIGN_SECONDS:
            self._told_receiving_at = now
            self._writer.tell(RECEIVING)

    def _pause(self) -> None:
        """Note that reading has stopped. The client's probes are not seen meanwhile, so it is sent ALIVE
        without being asked.
        """
        self._paused.set()
        if self._knows_signs and self._alive_timer is None:
            self._alive_timer = self._loop.call_later(SIGN_SECONDS, self._tell_alive)

    def _tell_alive(self) -> None:
        self._alive_timer = None
        self._writer.tell(ALIVE)
        if self._paused.is_set():
            self._pause()

    # --- the direct connection --------------------------------------------------------------------------

    def room_for_files(self) -> int | None:
        """Return about how many bytes the next response can take straight from files. None means that it must
        have no such parts, since it goes through gRPC or TLS.
        """
        if self._socket is None or not self._writer.has_moved:
            return None
        if self._socket.is_encrypted:
            return None
        return room_for_files(self._socket.connection)

    def _count_message(self, message: bytes) -> None:
        """Count a message on gRPC, and offer a direct connection once the stream is busy enough."""
        self._message_count += 1 + len(message) // COUNTED_BYTES
        if self._message_count < OFFER_AFTER_MESSAGES:
            return
        if self._offer is None and self._direct is not None:
            self._message_count = 0  # if the port makes no offer now, ask again after as many messages
            wished = dict(self._context.invocation_metadata() or ()).get(WISH_KEY)
            self._offer = self._direct.offer(wished, self._on_connected)
            if self._offer is not None:
                self._writer.tell(self._offer.pack())

    def _on_connected(self, socket: FrameSocket) -> None:
        self._socket = socket
        socket.buffer.frame_bytes_max = MESSAGE_BYTES_MAX
        socket.on_frame = self._on_frame
        socket.on_closed = self._on_socket_closed
        socket.on_part = partial(self._on_part, socket)
        if self._loan is not None:
            self._loan.on_idle = socket.buffer.shrink

    def _on_part(self, socket: FrameSocket) -> None:
        self._note_part(socket.buffer.needed_bytes)
        if not self._has_memory():
            socket.pause()
            self._pause()

    def _has_memory(self) -> bool:
        return self._loan is None or self._loan.may_read()

    def _move(self, socket: FrameSocket) -> None:
        """The client has written MOVED: its further requests are on the socket, and the responses follow."""
        self._has_moved = True
        self._writer.move(socket)
        self._pause()
        if socket.is_closed:
            self._on_socket_closed()

    def _on_frame(self, frame: memoryview) -> None:
        assert self._socket is not None, "the frame came from it"
        try:
            if frame == END_FRAME:
                self._socket.on_frame = lambda _frame: None
                self._session.end_of_input()
                return
            is_notice = frame and not frame[0]
            # FAST and RECEIVING belong to pieces on gRPC, but may arrive after the move.
            if is_notice and bytes(frame) in (PROBE, FAST, RECEIVING):
                self._writer.tell(ALIVE)
                return
            self._take_request(frame)
            if self._pause_seconds or not self._session.has_room() or not self._has_memory():
                self._socket.pause()
                self._pause()
        except Exception as error:  # a callback of the event loop: as in `_read`
            self._socket.on_frame = lambda _frame: None
            self._fail(error)

    def _on_socket_closed(self) -> None:
        self._socket_closed.set()
        # Before the move, the stream simply stays on gRPC.
        if self._has_moved:
            self._writer.stop(BrokerNotReady(reason="the direct connection broke", outcome=Outcome.UNKNOWN))
