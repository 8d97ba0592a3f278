"""A gRPC call on an HTTP/2 stream, with the methods and errors of the calls of grpc.aio.

The format is that of doc/PROTOCOL-HTTP2.md in gRPC's repository.
"""

from __future__ import annotations

import asyncio
import base64
import math
import struct
from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from typing import Any, Final
from urllib.parse import unquote

from grpc import StatusCode
from grpc.aio import EOF, AioRpcError, Metadata
from h2.errors import ErrorCodes

from millpond._transport.connection.http2.session import CLOSED, Http2Session, Stream

_PREFIX: Final = struct.Struct(">?I")
"""Before each message: whether it is compressed, and its length."""
_TIMEOUT_MS_MAX: Final = 99_999_999
"""The longest timeout that the header `grpc-timeout`, with its eight digits, can carry. The broker is not
told of a longer one.
"""
_CODES: Final = {str(code.value[0]): code for code in StatusCode}
_HTTP_CODES: Final = {
    "400": StatusCode.INTERNAL,
    "401": StatusCode.UNAUTHENTICATED,
    "403": StatusCode.PERMISSION_DENIED,
    "404": StatusCode.UNIMPLEMENTED,
    **dict.fromkeys(("429", "502", "503", "504"), StatusCode.UNAVAILABLE),
}
_RESET_CODES: Final[dict[int | None, StatusCode]] = {
    None: StatusCode.UNAVAILABLE,  # no reset: the connection has failed
    ErrorCodes.REFUSED_STREAM: StatusCode.UNAVAILABLE,
    ErrorCodes.CANCEL: StatusCode.CANCELLED,
    ErrorCodes.ENHANCE_YOUR_CALM: StatusCode.RESOURCE_EXHAUSTED,
    ErrorCodes.INADEQUATE_SECURITY: StatusCode.PERMISSION_DENIED,
}


class Http2Call:
    """A call of any kind. Awaiting it returns its only response. Cancelling a wait cancels the call."""

    def __init__(
        self,
        session: Http2Session,
        headers: list[tuple[str, str]],
        codec: tuple[Callable[[Any], bytes], Callable[[bytes], Any]],
        message_bytes_max: int,
        timeout: float | None,
    ) -> None:
        self._session = session
        self._serialize, self._parse = codec
        self._message_bytes_max = message_bytes_max
        self._code: StatusCode | None = None
        """None until the call has ended. Responses that came before the end can still be read."""
        self._details = ""
        self._is_half_closed = False
        self._callbacks: list[Callable[[Http2Call], object]] = []
        self._timer: asyncio.TimerHandle | None = None
        if timeout is not None:
            self._timer = session.loop.call_later(timeout, self._abort, StatusCode.DEADLINE_EXCEEDED)
            if timeout * 1000 <= _TIMEOUT_MS_MAX:
                at = sum(name.startswith(":") for name, _ in headers)
                ms = max(1, math.ceil(timeout * 1000))
                headers = [*headers[:at], ("grpc-timeout", f"{ms}m"), *headers[at:]]
        self._stream = Stream(headers, self._on_end)
        session.send(self._stream)

    # --- requests ---------------------------------------------------------------------------------------

    def send_only(self, request: Any) -> None:
        """Send the one request of a call that has no stream of them."""
        self._queue(request)
        self._is_half_closed = self._stream.is_end_due = True

    def _queue(self, request: Any) -> None:
        message = self._serialize(request)
        self._stream.unsent += _PREFIX.pack(False, len(message))
        self._stream.unsent += message

    async def wait_for_connection(self) -> None:
        """Wait until the call has begun on a connection. Raises AioRpcError if it has failed."""
        await self._until(lambda: self._stream.id)
        if self._code not in (None, StatusCode.OK):
            raise self._error()

    async def write(self, request: Any) -> None:
        """Send a request. Raises InvalidStateError if nothing was sent, and AioRpcError if a part may be."""
        if self.done() or self._is_half_closed:
            raise asyncio.InvalidStateError("the call takes no more requests")
        self._queue(request)
        self._session.send(self._stream)
        await self._until(lambda: not self._stream.unsent)
        if self._stream.unsent:
            raise self._error()

    async def done_writing(self) -> None:
        """Tell the broker that no request follows."""
        if not (self.done() or self._is_half_closed):
            self._is_half_closed = self._stream.is_end_due = True
            self._session.send(self._stream)
            await self._until(lambda: not self._stream.is_end_due)

    # --- responses --------------------------------------------------------------------------------------

    async def read(self) -> Any:
        """Return the next response, or EOF after the last. Raises AioRpcError."""
        await self._until(self._next_bytes)
        if size := self._next_bytes():
            message = bytes(memoryview(self._stream.received)[_PREFIX.size : size])
            del self._stream.received[:size]
            return self._parse(message)
        if self._code is StatusCode.OK and self._stream.received:
            self._abort(StatusCode.INTERNAL, "the last response is incomplete")
        if self._code is not StatusCode.OK:
            raise self._error()
        return EOF

    def _next_bytes(self) -> int:
        """Return the next response's size with its prefix. Until it is whole, ask for more and return 0."""
        received = self._stream.received
        if len(received) >= _PREFIX.size:
            is_compressed, length = _PREFIX.unpack_from(received)
            if is_compressed:
                self._abort(StatusCode.INTERNAL, "a response is compressed")
            elif length > self._message_bytes_max:
                self._abort(StatusCode.RESOURCE_EXHAUSTED, f"a response of {length} bytes is too large")
            elif len(received) >= _PREFIX.size + length:
                return int(_PREFIX.size + length)
        self._session.acknowledge(self._stream)
        return 0

    def __await__(self) -> Generator[Any, None, Any]:
        return self._only_response().__await__()

    async def _only_response(self) -> Any:
        response = await self.read()
        if response is EOF or await self.read() is not EOF:
            self._abort(StatusCode.INTERNAL, "the call did not have exactly one response")
            raise self._error()
        return response

    async def _until(self, holds: Callable[[], object]) -> None:
        """Wait until a condition holds or the call has ended."""
        try:
            while not (holds() or self.done()):
                self._stream.changed.clear()
                await self._stream.changed.wait()
        except asyncio.CancelledError:
            self.cancel()
            raise

    # --- the end ----------------------------------------------------------------------------------------

    def done(self) -> bool:
        """Whether the call has ended."""
        return self._code is not None

    def add_done_callback(self, callback: Callable[[Http2Call], object]) -> None:
        """Call `callback` when the call ends. Use it only right after making the call: it is never run for a
        call that has already ended.
        """
        self._callbacks.append(callback)

    def cancel(self) -> None:
        """End the call, unless it has ended."""
        if not self.done():
            self._abort(StatusCode.CANCELLED)

    def break_off(self) -> None:
        """End the call as a lost connection would, unless it has ended."""
        if not self.done():
            self._abort(StatusCode.UNAVAILABLE, "connection closed")

    async def code(self) -> StatusCode | None:
        """Wait for the end, and return the status."""
        await self._until(self.done)
        return self._code

    async def details(self) -> str:
        """Wait for the end, and return the text of the status."""
        await self._until(self.done)
        return self._details

    async def initial_metadata(self) -> Metadata:
        """Return nothing: brokers send no metadata before their responses."""
        return Metadata()

    async def trailing_metadata(self) -> Metadata:
        """Wait for the end, and return the broker's metadata."""
        await self._until(self.done)
        return self._metadata()

    def _metadata(self) -> Metadata:
        found: list[tuple[str, str | bytes]] = []
        for key, value in self._stream.fields.items():
            if key.endswith("-bin"):
                with suppress(ValueError):  # a damaged value must not hide the status
                    found += [(key, base64.b64decode(f"{part}==")) for part in value.split(",")]
            else:
                found.append((key, value))
        return Metadata(*found)

    def _error(self) -> AioRpcError:
        assert self._code is not None, "the call has ended"
        return AioRpcError(self._code, Metadata(), self._metadata(), self._details)

    def _on_end(self, failure: str | None) -> None:
        fields = self._stream.fields
        if failure is CLOSED:
            self._end(StatusCode.CANCELLED, CLOSED)
        elif failure is not None:
            # The broker resets a call at its deadline, which a busy loop may read before its timer has run.
            is_late = self._timer is not None and self._timer.when() <= self._session.loop.time()
            broken = _RESET_CODES.get(self._stream.reset_code, StatusCode.INTERNAL)
            self._end(StatusCode.DEADLINE_EXCEEDED if is_late else broken, failure)
        elif (code := _CODES.get(fields.get("grpc-status", ""))) is not None:
            self._end(code, unquote(fields.get("grpc-message", "")))
        else:
            status = fields.get(":status", "")
            self._end(_HTTP_CODES.get(status, StatusCode.UNKNOWN), f"HTTP status {status}, and none of gRPC")

    def _abort(self, code: StatusCode, details: str = "") -> None:
        self._session.drop(self._stream)
        self._stream.received.clear()
        self._end(code, details)

    def _end(self, code: StatusCode, details: str) -> None:
        self._code = code
        self._details = details
        if self._timer is not None:
            self._timer.cancel()
        self._stream.changed.set()
        while self._callbacks:
            self._callbacks.pop()(self)


def as_headers(metadata: Iterable[tuple[str, str | bytes]]) -> list[tuple[str, str]]:
    """Return the metadata of a call as headers of HTTP/2."""
    return [
        (key, base64.b64encode(value).decode().rstrip("=") if isinstance(value, bytes) else value)
        for key, value in metadata
    ]
