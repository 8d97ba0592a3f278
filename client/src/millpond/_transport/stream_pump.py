"""The life of a bidirectional stream to a broker: it is opened, read, half-closed and ended.

The writer of a stream just stops when a write fails, because only a read or the stream's status tells why.
A stream ends by half-close, and is cancelled only if the broker does not end it in time: a cancelled read
leaks memory in grpc.aio. The owner of a stream decides what to write, when the broker counts as hung, and
when to open the next stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sized
from contextlib import suppress
from typing import Any, Final, Self

import grpc.aio
from google.protobuf.descriptor import ServiceDescriptor

from millpond._transport.channel import WRITE_ERRORS, Link, read_within
from millpond._transport.tasks import Tasks, end
from millpond.wire.errors import MillpondError

HALF_CLOSE_SECONDS: Final = 1.0
"""How long a broker may take to end a half-closed stream before it is cancelled."""


class StreamPump:
    """Opens a stream, and passes each response to `receive` from a task that reads it.

    Leaving the `async with` block cancels the stream if it is still open, and ends its tasks.
    """

    def __init__(
        self,
        tasks: Tasks,
        link: Link,
        service: ServiceDescriptor,
        method: str,
        receive: Callable[[Any], None],
    ) -> None:
        self.call: Final = link.stream(service, method)
        self.reading: Final = tasks.start(self._read(link, method, receive), f"{method.lower()}-read")
        self._tasks = tasks
        self._method = method
        self._running: list[asyncio.Task[Any]] = [self.reading]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if not self.call.done():
            self.call.cancel()
        await end(*self._running)

    def start_writer(self, writer: Coroutine[Any, Any, None]) -> None:
        """Run `writer` as a task. It writes to `call`, suppresses WRITE_ERRORS, and finally half-closes."""
        self._running.append(self._tasks.start(writer, f"{self._method.lower()}-write"))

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

    async def _read(self, link: Link, method: str, receive: Callable[[Any], None]) -> MillpondError | None:
        call = self.call
        try:
            while (response := await call.read()) is not grpc.aio.EOF:
                receive(response)
            if await call.code() is not grpc.StatusCode.OK:
                return await _status_of(call, link, method)
        except grpc.aio.AioRpcError as error:
            return link.error_of(error, method)
        return None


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
        raise await _status_of(call, link, method)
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


async def _status_of(call: Any, link: Link, method: str) -> MillpondError:
    """Convert the status of a stream that ended without raising an error."""
    error = grpc.aio.AioRpcError(
        await call.code(), await call.initial_metadata(), await call.trailing_metadata(), await call.details()
    )
    return link.error_of(error, method)
