"""What all streams of server-sent events share: their response, and how they report an error.

A browser's `EventSource` connects again when a stream ends, but gives up for good at any status except 200.
So an error that may pass must reach it as a stream. `routes.streaming` and `routes.job_output` make streams,
and `app` answers the errors that come before one.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing
from typing import Final

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from millpond.errors import ClientClosed, MillpondError
from millpond_gateway.http.errors import RETRY_AFTER_SECONDS, Refusal, encode, error_object, status_of
from millpond_gateway.http.headers import header_of

MEDIA_TYPE: Final = "text/event-stream"
KEEP_ALIVE: Final = b": nothing new\n\n"
KEEP_ALIVE_SECONDS: Final = 15.0
"""An idle stream sends the comment `KEEP_ALIVE` this often, so that no proxy closes it."""
_HEADERS: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
"""They ask proxies to pass each event on at once."""


class EventStream(StreamingResponse):
    """A streaming response that closes what it holds, even if the caller has gone before the first event.

    It asks for more events only when the caller has taken the earlier ones, so a slow caller fills no memory.
    """

    def __init__(self, events: AsyncGenerator[bytes], stack: AsyncExitStack) -> None:
        super().__init__(events, media_type=MEDIA_TYPE, headers=_HEADERS)
        self._events = events
        self._stack = stack

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with self._stack, aclosing(self._events):
            await super().__call__(scope, receive, send)


def failure_event(error: MillpondError | Refusal) -> bytes:
    """Return the event with which an error ends a stream."""
    return b"event: failure\ndata: %s\n\n" % encode(error_object(error))


def should_reconnect(request: Request, error: MillpondError | Refusal) -> bool:
    """Whether a request for a stream is that of an `EventSource`, and its error may pass."""
    asks_for_events = MEDIA_TYPE in (header_of(request, b"accept") or "")
    may_pass = status_of(error) in (429, 503) or isinstance(error, ClientClosed)
    return asks_for_events and may_pass


def reconnect_response(error: MillpondError | Refusal) -> Response:
    """Return a stream that only reports the error, after which an `EventSource` tries again."""
    pause = b"retry: %d\n\n" % (1000 * int(RETRY_AFTER_SECONDS))
    return Response(pause + failure_event(error), media_type=MEDIA_TYPE, headers=_HEADERS)
