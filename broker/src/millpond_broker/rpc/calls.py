"""What all calls have in common: parsing, typed errors, and a deadline.

Messages are parsed here and not by gRPC, so that invalid bytes also get a typed error. Every service builds
its handlers with `unary` or `bidi`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NoReturn, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message

from millpond.wire.errors import InternalError, InvalidRequest, MillpondError, OperationTimeout
from millpond_broker.access.identity import open_call
from millpond_broker.observe.logs import event
from millpond_broker.rpc.convert import error_detail
from millpond_broker.rpc.gate import gate, shown, watched

_log: Final = logging.getLogger(__name__)

ERROR_KEY: Final = "millpond-error-bin"
"""The key of the trailing metadata that contains the serialized ErrorDetail of a refused call."""
CALL_SECONDS_MAX: Final = 60.0
"""The limit for unary calls, even with a later deadline or none."""

MESSAGE_BYTES_MAX: Final = 32 << 20
"""The size limit for messages. It is well above that for batches, so that a batch that is too large gets its
own error."""
REQUEST_BYTES_MAX: Final = 2 << 20
"""The size limit for requests without records: 20,000 positions take half of it. Parsing one blocks the event
loop for some milliseconds."""

M = TypeVar("M", bound=Message)
Context = grpc.aio.ServicerContext[bytes, bytes]


def parse(message: type[M], data: bytes | memoryview, bytes_max: int = REQUEST_BYTES_MAX) -> M:
    """Parse a message of the call that is being served, and pass it through the call's gate.

    Every request comes through here, so this is where rights are checked. Raises InvalidRequest, and
    Forbidden if the caller may not send the message.
    """
    if len(data) > bytes_max:
        raise InvalidRequest(
            reason=f"{message.DESCRIPTOR.name} has {len(data)} bytes, more than the limit of {bytes_max}"
        )
    try:
        parsed = message.FromString(data)  # type: ignore[arg-type]  # it takes any buffer
    except DecodeError as error:
        raise InvalidRequest(reason=f"not a valid {message.DESCRIPTOR.name}: {error}") from None
    call_gate = gate()
    if call_gate is not None:
        call_gate.admit(parsed)
    return parsed


async def refuse(context: Context, error: MillpondError) -> NoReturn:
    """Abort the call with the error's gRPC status and message, and its details in the trailing metadata."""
    detail = error_detail(error)
    await context.abort(
        grpc.StatusCode[error.status], detail.message, ((ERROR_KEY, detail.SerializeToString()),)
    )
    raise AssertionError("abort raises")


def unary(
    request: type[M], answer: Callable[[M], Awaitable[Message]], bytes_max: int = REQUEST_BYTES_MAX
) -> grpc.RpcMethodHandler[Any, Any]:
    """Return the handler of a unary call. `bytes_max` limits the size of the request."""

    async def handle(data: bytes, context: Context) -> bytes:
        remaining = context.time_remaining()
        seconds = CALL_SECONDS_MAX if remaining is None else min(remaining, CALL_SECONDS_MAX)
        try:
            async with asyncio.timeout(seconds):
                response = await answer(parse(request, data, bytes_max))
                return shown(response).SerializeToString()
        except MillpondError as error:
            await refuse(context, error)
        except TimeoutError:
            await refuse(context, OperationTimeout(what=request.DESCRIPTOR.name, timeout=seconds))
        except Exception as error:  # the top level of a call: logged, and reported to the client
            await refuse(context, unexpected(request, error))

    return grpc.unary_unary_rpc_method_handler(handle)


def unexpected(request: type[Message], error: Exception) -> InternalError:
    """Log a defect in serving a request, and return the error for the client."""
    event(_log, logging.ERROR, "call_failed", request=request.DESCRIPTOR.name, error=repr(error), trace=error)
    return InternalError(reason=f"{type(error).__name__} in {request.DESCRIPTOR.name}")


def bidi(run: Callable[[Context], Awaitable[None]]) -> grpc.RpcMethodHandler[Any, Any]:
    """Return the handler of a bidirectional call. `run` reads from and writes to its context."""

    async def handle(_requests: object, context: Context) -> None:
        try:
            await run(context)
        except MillpondError as error:
            await refuse(context, error)

    return grpc.stream_stream_rpc_method_handler(handle)


class Exchange:
    """A stream whose requests are answered one after the other. `fail` ends it between two requests."""

    def __init__(self) -> None:
        self._error: MillpondError | None = None
        self._reading: asyncio.Timeout | None = None
        """The time-out around a read in progress. It has no deadline until `fail` makes it expire."""

    def fail(self, error: MillpondError) -> None:
        """End the stream with this error, once the request in progress is answered."""
        self._error = self._error or error
        reading = self._reading
        self._reading = None
        if reading is not None:
            reading.reschedule(asyncio.get_running_loop().time())

    async def run(
        self, context: Context, request: type[M], answer: Callable[[M], Awaitable[Message]]
    ) -> None:
        """Serve the stream until the client half-closes it. Raises the error that ends it."""
        call = open_call.get()
        if call is not None:
            call.fail = self.fail
        with watched(self):
            while (data := await self._read(context)) is not None:
                response = await self._answer_request(request, answer, data)
                await context.write(response.SerializeToString())

    async def _read(self, context: Context) -> bytes | None:
        """Return the next request, or None after a half-close. Raises the error of `fail`."""
        if self._error is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as reading:
                    self._reading = reading
                    try:
                        data: object = await context.read()
                    finally:
                        self._reading = None  # a timeout that has ended cannot be rescheduled
                return data if isinstance(data, bytes) else None
        assert self._error is not None, "nothing else ends the wait"
        raise self._error

    async def _answer_request(
        self, request: type[M], answer: Callable[[M], Awaitable[Message]], data: bytes
    ) -> Message:
        try:
            async with asyncio.timeout(CALL_SECONDS_MAX):
                response = await answer(parse(request, data))
        except MillpondError:
            raise
        except TimeoutError:
            raise OperationTimeout(what=request.DESCRIPTOR.name, timeout=CALL_SECONDS_MAX) from None
        except Exception as error:  # the top level of a request: logged, and reported to the client
            raise unexpected(request, error) from None
        return shown(response)
