"""One HTTP/2 connection to a broker, with its streams of bytes.

Once connected, a session runs on callbacks and has no task. So it still works after a program has cancelled
all tasks. `channels` opens sessions, and `call` runs gRPC calls on their streams.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes

from millpond._platform.background import Tasks
from millpond._runner import forks
from millpond._runtime import process
from millpond._streams.frame_socket import FrameSocket, connect, framed
from millpond._streams.race import HANDSHAKE_SECONDS_MAX
from millpond.wire.addresses import split_address
from millpond.wire.frame_buffer import BUFFER_BYTES, FrameBuffer

CONNECT_SECONDS: Final = 2.0
"""How long calls wait for each step of connecting: resolving and TCP; TLS; and the settings of HTTP/2."""
KEEPALIVE_SECONDS: Final = 10.0
"""A broker that was silent for this long gets a ping, and has as long again to answer."""
WINDOW_BYTES: Final = 1 << 20
"""How much a stream receives ahead of its reader."""
CLOSED: Final = "the channel was closed"
"""The reason with which streams end when their own client closes."""
_NOT_ACCEPTED: Final = "failed to connect: connection refused this call"
"""The reason for a request that was certainly not processed. It has gRPC's wording, by which `Link`
recognises that.
"""

_SETTINGS: Final[dict[SettingCodes | int, int]] = {
    SettingCodes.ENABLE_PUSH: 0,
    SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
    SettingCodes.MAX_FRAME_SIZE: BUFFER_BYTES,
}
_CONNECTION_WINDOW_BYTES: Final = 1 << 30
"""So large that streams which nobody reads do not stop the others."""


class Stream:
    """A request and its response. The session sets `changed` whenever it has changed one of the fields."""

    def __init__(self, headers: list[tuple[str, str]], on_end: Callable[[str | None], None]) -> None:
        self.headers: Final = headers
        self.on_end: Final = on_end
        """Called once when the stream ends, unless it was dropped: with None after a whole response, and
        otherwise with the reason of the failure.
        """
        self.changed: Final = asyncio.Event()
        self.id = 0
        """0 until the headers are sent."""
        self.unsent = bytearray()
        self.is_end_due = False
        """Whether the request ends after `unsent`, and the broker has not been told yet."""
        self.received = bytearray()
        self.unacknowledged_bytes = 0
        self.fields: dict[str, str] = {}
        """The headers and trailers of the response."""
        self.reset_code: int | None = None
        """The error code with which the other end has reset it."""

    @property
    def is_grpc(self) -> bool:
        """Whether the response is one of gRPC, and not a proxy's own."""
        kind = self.fields.get("content-type", "").lower().partition(";")[0].partition("+")[0].strip()
        return self.fields.get(":status") == "200" and kind == "application/grpc"


class _Draining(H2Connection):
    """Lets accepted streams finish after a GOAWAY. h2 itself refuses every frame that follows one."""

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        event = events.ConnectionTerminated()
        event.error_code = frame.error_code
        event.last_stream_id = frame.last_stream_id
        return [], [event]


class _Unframed(FrameBuffer):
    """Passes bytes on as they arrive, since h2 finds its frames itself."""

    def __init__(self) -> None:
        self._room = memoryview(bytearray(BUFFER_BYTES))

    def room(self) -> memoryview:
        return self._room

    def received(self, count: int) -> list[memoryview]:
        return [self._room[:count]]


class Http2Session:
    """Connects at once. When the connection fails, all its streams end, and `is_lost` stays true."""

    def __init__(
        self,
        address: str,
        tls: ssl.SSLContext | None,
        tasks: Tasks,
        dial: Callable[[], Awaitable[socket.socket]] | None = None,
    ) -> None:
        self._dial = dial
        self.is_lost = False
        self.is_draining = False
        """Whether it takes no new streams, and closes after the last."""
        self.is_late = False
        """Whether the handshake has taken so long that the waiting calls have failed. It goes on, so that
        later calls can use the connection.
        """
        self.loop: Final = asyncio.get_running_loop()
        self._forks = process.forks
        """The count of forks when the session was made. After another fork, the child must not use it."""
        self._h2 = _Draining(H2Configuration(header_encoding="latin-1"))
        # Huffman coding takes quadratic time there: 0.2 s for each call with the largest JWT.
        encoder: Any = self._h2.encoder
        encoder.encode = partial(encoder.encode, huffman=False)
        self._socket: FrameSocket | None = None
        self._opened = ExitStack()
        self.is_ready = False
        """Whether the broker has accepted our settings. No request is sent before."""
        self._streams: dict[int, Stream] = {}
        self._sending: dict[Stream, None] = {}
        """The streams that have something to send, including those that have no id yet."""
        self._is_flush_due = False
        self._heard_at = self.loop.time()
        self._is_ping_unanswered = False
        self._connecting = tasks.start(self._connect(address, tls), "connect")
        self._connecting.add_done_callback(self._close_unless_connected)
        self._timer = self.loop.call_later(CONNECT_SECONDS, self._go_on_alone)

    # --- the connection ---------------------------------------------------------------------------------

    async def _connect(self, address: str, tls: ssl.SSLContext | None) -> None:
        host, port = split_address(address)
        try:
            connection = await (self._dial() if self._dial else connect(host, port, may_block=True))
            self._begin_step()
            self._socket = await framed(connection, 0, tls, host)
            self._begin_step()
        except (socket.gaierror, UnicodeError):
            self.close("errors resolving its name")
        except OSError as error:
            has_code = error.errno and not isinstance(error, ssl.SSLError)
            self.close(os.strerror(error.errno or 0) if has_code else str(error))
        else:
            self._opened.callback(self._socket.close)
            self._opened.enter_context(forks.private(self._socket.connection))
            self._socket.buffer, self._socket.on_frame = _Unframed(), self._receive
            self._socket.on_closed = lambda: self.close("connection closed")
            self._socket.resume()
            self._h2.initiate_connection()
            self._h2.update_settings(_SETTINGS)
            self._h2.increment_flow_control_window(_CONNECTION_WINDOW_BYTES)
            self._flush()

    def _go_on_alone(self) -> None:
        """Fail the calls that wait for a slow handshake, and let the handshake continue without them."""
        self.is_late = not self.is_draining
        self._timer = self.loop.call_later(HANDSHAKE_SECONDS_MAX, self.close, "timed out")
        for stream in list(self._sending):
            self._end(stream, "failed to connect: timed out")

    def retire(self) -> None:
        """Take no new streams, and close after the last."""
        self.is_draining = True
        self.is_late = False
        self._flush_soon()

    def _begin_step(self) -> None:
        """Give the next step of connecting its own CONNECT_SECONDS."""
        if self.is_late:
            return
        self._timer.cancel()
        self._timer = self.loop.call_later(CONNECT_SECONDS, self._go_on_alone)

    def _close_unless_connected(self, _task: object) -> None:
        if self._socket is None:
            self.close("interrupted")

    def _keep_alive(self) -> None:
        if self._is_ping_unanswered:
            self.close("no answer to a ping")
            return
        wait_s = self._heard_at + KEEPALIVE_SECONDS - self.loop.time()
        if wait_s <= 0:
            self._is_ping_unanswered = True
            wait_s = KEEPALIVE_SECONDS
            self._h2.ping(bytes(8))
        else:
            # Send some frame anyway. A broker would ping a silent client, and hang up if its ping got no
            # reply in time because it waited behind a large answer.
            self._h2.increment_flow_control_window(1)
        self._flush_soon()
        self._timer = self.loop.call_later(wait_s, self._keep_alive)

    def close(self, reason: str) -> None:
        """Close the connection, and end all streams with this reason. Closing again does nothing."""
        if self.is_lost:
            return
        self.is_lost = True
        self._timer.cancel()
        self._connecting.cancel()
        self._opened.close()
        for stream in {*self._streams.values(), *self._sending}:
            # `Link` tells from gRPC's wording, "failed to connect", that a request cannot have arrived.
            self._end(stream, reason if self.is_ready or reason is CLOSED else f"failed to connect: {reason}")

    # --- sending ----------------------------------------------------------------------------------------

    def send(self, stream: Stream) -> None:
        """Send what the stream has, in the next turn of the loop or when the broker has room."""
        self._sending[stream] = None
        self._flush_soon()

    def acknowledge(self, stream: Stream) -> None:
        """Let the broker send as many more bytes as the stream has received."""
        if stream.unacknowledged_bytes and not self.is_lost:
            self._h2.acknowledge_received_data(stream.unacknowledged_bytes, stream.id)
            stream.unacknowledged_bytes = 0
            self._flush_soon()

    def drop(self, stream: Stream) -> None:
        """Forget a stream, and reset it if it is still open in either direction."""
        self._sending.pop(stream, None)
        if self._streams.pop(stream.id, None) is not None and not self.is_lost:
            with suppress(ProtocolError):  # it is closed already
                self._h2.reset_stream(
                    stream.id, ErrorCodes.NO_ERROR if "grpc-status" in stream.fields else ErrorCodes.CANCEL
                )
            self.acknowledge(stream)
            self._flush_soon()

    def _flush_soon(self) -> None:
        if not self._is_flush_due and self._forks == process.forks and not self.loop.is_closed():
            self._is_flush_due = True
            self.loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        if self._socket is None or self.is_lost:
            return
        try:
            for stream in list(self._sending) if self.is_ready else ():
                self._write(stream)
            if data := self._h2.data_to_send():
                self._socket.send_unframed(data)
            if self.is_draining and not (self._streams or self._sending):
                self.close("the broker closed the connection")
        except ProtocolError as error:  # such as after a billion streams, when no id is left
            self.close(f"connection broken: {error}")
        except BaseException:  # an interrupt: how much was sent is unknown
            self.close("interrupted")
            raise

    def _write(self, stream: Stream) -> None:
        """Pass as much of a request to h2 as the broker allows. That also bounds the socket's queue."""
        h2 = self._h2
        if not stream.id:
            if len(self._streams) >= h2.remote_settings.max_concurrent_streams:
                return
            stream.id = h2.get_next_available_stream_id()
            self._streams[stream.id] = stream
            h2.send_headers(stream.id, stream.headers)
        while (
            size := min(
                len(stream.unsent), h2.local_flow_control_window(stream.id), h2.max_outbound_frame_size
            )
        ) > 0:
            h2.send_data(stream.id, bytes(stream.unsent[:size]))
            del stream.unsent[:size]
        if not stream.unsent:
            if stream.is_end_due:
                stream.is_end_due = False
                h2.end_stream(stream.id)
            del self._sending[stream]
        stream.changed.set()

    # --- receiving --------------------------------------------------------------------------------------

    def _receive(self, data: memoryview) -> None:
        if not self.is_ready and bytes(data[:5]) == b"HTTP/":
            self.close("an http1.x server answers")
            return
        self._heard_at = self.loop.time()
        self._is_ping_unanswered = False
        try:
            for event in self._h2.receive_data(bytes(data)):
                self._handle(event)
        except ProtocolError:
            self.close("connection closed" if self.is_ready else "failed parsing HTTP/2")
        self._flush_soon()  # answers to pings, and requests for which there is room now

    def _handle(self, event: events.Event) -> None:
        stream = self._streams.get(getattr(event, "stream_id", 0))
        match event:
            case events.SettingsAcknowledged() if not self.is_ready:
                if self._h2.local_settings.initial_window_size == WINDOW_BYTES:
                    self.is_ready = True
                    self._timer.cancel()
                    self._keep_alive()
            case events.ConnectionTerminated():
                self._drain(event)
            case events.DataReceived() if stream is not None:
                stream.received += event.data or b""
                stream.unacknowledged_bytes += event.flow_controlled_length or 0
                stream.changed.set()
            case events.ResponseReceived() | events.TrailersReceived() if stream is not None:
                stream.fields |= {str(name): str(value) for name, value in event.headers or ()}
                if not stream.is_grpc:
                    self._end(stream, None)
            case events.StreamEnded() if stream is not None:
                self._end(stream, None)
            case events.StreamReset() if stream is not None:
                code = stream.reset_code = int(event.error_code or 0)
                is_refused = code == ErrorCodes.REFUSED_STREAM and not stream.fields
                self._end(stream, _NOT_ACCEPTED if is_refused else f"RST_STREAM with error code {code}")

    def _drain(self, goaway: events.ConnectionTerminated) -> None:
        """End the streams that the other end has not accepted. The others go on, unless it names an error."""
        self.is_draining = True
        for stream in {*self._streams.values(), *self._sending}:
            if not (stream.fields or 0 < stream.id <= (goaway.last_stream_id or 0)):
                self._end(stream, _NOT_ACCEPTED)
        if goaway.error_code != ErrorCodes.NO_ERROR:
            self.close("the broker closed the connection")

    def _end(self, stream: Stream, failure: str | None) -> None:
        self.drop(stream)
        stream.on_end(failure)
