"""What all streams of server-sent events share: their format, their response, and how they report an error.

Only an event with data ends in a blank line. Common libraries hand the program an empty message for any
other block, even for a comment.

A browser's `EventSource` connects again when a stream ends, but gives up for good at any status except 200.
So an error that may pass must reach it as a stream. `routes.streaming` and `routes.job_output` make streams,
and `app` answers the errors that come before one.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import AsyncExitStack
from typing import Any, Final, Protocol

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from millpond.errors import ClientClosed, MillpondError, Unauthenticated
from millpond_gateway.http.errors import RETRY_AFTER_SECONDS, Refusal, encode, error_object, status_of
from millpond_gateway.http.headers import header_of
from millpond_gateway.shared.budget import ALLOWANCE_BYTES, PATIENCE_SECONDS, Budget, Loan, Turn

MEDIA_TYPE: Final = "text/event-stream"
KEEP_ALIVE: Final = b": nothing new\n"
KEEP_ALIVE_SECONDS: Final = 15.0
"""An idle stream sends the comment `KEEP_ALIVE` this often, so that no proxy closes it."""
PIECE_BYTES: Final = 96 << 10
"""The size that a source aims at for the events of one read, and the most that is written at once."""
STALLED_SECONDS: Final = 5.0
"""How long a caller may leave a large event unread while others wait for its memory."""
ADMISSION_SECONDS: Final = 20.0
"""How long a new stream waits for its first turn."""
LIFETIME_KEY: Final = "millpond.ends_at"
"""In a request's scope: when the caller's JWT expires, by the event loop's clock."""
_HEADERS: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
"""They ask proxies to pass each event on at once."""


class Source(Protocol):
    """The events of one stream."""

    has_ended: bool
    is_behind: bool
    """Whether more events exist already, as far as it knows. Reading those takes a turn."""

    async def read(self) -> bytes:
        """Return the next piece of events, which may be empty. Raises MillpondError."""

    async def drop(self) -> None:
        """Free what was read ahead, and count as behind. The next read goes on after the last one."""


class EventStream(Response):
    """Sends a source's events as fast as the caller takes them, within the gateway's budget.

    It ends with the source, at an error, when the gateway stops, or when the caller leaves or its JWT
    expires. Then it closes `stack`.
    """

    media_type = MEDIA_TYPE

    def __init__(
        self, opening: bytes, source: Source, turn: Turn, stopping: asyncio.Event, stack: AsyncExitStack
    ) -> None:
        self.status_code = 200
        self.init_headers(_HEADERS)
        self._unsent = bytearray(opening)
        self._source = source
        self._turn = turn
        self._stopping = stopping
        self._stack = stack
        self._ends_at = math.inf
        self._group = asyncio.TaskGroup()
        self._tasks: set[asyncio.Task[Any]] = set()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._ends_at = scope.get(LIFETIME_KEY, math.inf)
        async with self._stack, self._group:
            sides = self._start(self._respond(send)), self._start(_disconnection(receive))
            await asyncio.wait(sides, return_when=asyncio.FIRST_COMPLETED)
            for task in self._tasks:
                task.cancel()

    def _start(self, work: Any) -> asyncio.Task[Any]:
        task = self._group.create_task(work, name="gateway-stream")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _respond(self, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
        await self._send_events(send)
        await self._drop()
        await send({"type": "http.response.body", "body": b""})

    async def _send_events(self, send: Send) -> None:
        stopped = self._start(self._stopping.wait())
        while await self._send_unsent(send) and not self._source.has_ended:
            reading = self._start(self._read_piece())
            comment: asyncio.Task[None] | None = None
            while not reading.done():
                done, _ = await asyncio.wait(
                    (reading, stopped), timeout=KEEP_ALIVE_SECONDS, return_when=asyncio.FIRST_COMPLETED
                )
                if stopped.done():
                    reading.cancel()
                    await asyncio.wait((reading,))
                    return
                # It is not awaited: a caller who takes no comment must not keep the stream in its turn.
                if not done and (comment is None or comment.done()):
                    comment = self._start(send(_body(KEEP_ALIVE)))

    async def _read_piece(self) -> None:
        while not self._unsent:
            await self._read()

    async def _read(self) -> None:
        """Read into `_unsent`, perhaps nothing. A source that is behind needs a turn for that."""
        if self._turn.is_over and self._source.is_behind:
            await self._drop()
        if self._source.is_behind and not self._turn.is_held:
            taking = self._start(self._turn.take())
            if not await _ends_soon(taking):
                await self._source.drop()
                await taking
        try:
            self._unsent += await self._read_until_expiry()
        except MillpondError as error:
            self._source.has_ended = True
            self._unsent += failure_event(error)
        if not self._source.is_behind:
            self._turn.give_back()

    async def _read_until_expiry(self) -> bytes:
        if self._ends_at == math.inf:
            return await self._source.read()
        if asyncio.get_running_loop().time() < self._ends_at:
            lifetime = asyncio.timeout_at(self._ends_at)
            try:
                async with lifetime:
                    return await self._source.read()
            except TimeoutError:
                if not lifetime.expired():
                    raise
        raise Unauthenticated(reason="the token has expired")

    async def _send_unsent(self, send: Send) -> bool:
        """Send the piece. Returns False if the stream has to end, to free the memory of that piece."""
        if not self._source.is_behind:
            self._turn.give_back()
        for start in range(0, len(self._unsent), PIECE_BYTES):
            sending = self._start(send(_body(bytes(self._unsent[start : start + PIECE_BYTES]))))
            if await _ends_soon(sending):
                continue
            if not await self._wait_for_slow_caller(sending):
                self._unsent.clear()
                return False
        self._unsent.clear()
        return True

    async def _wait_for_slow_caller(self, sending: asyncio.Task[None]) -> bool:
        """Keep what is read ahead only with a turn that nobody waits for. Returns False on giving up."""
        while self._turn.is_held and not self._turn.is_wanted:
            if await _ends_soon(sending):
                return True
        loan = Loan(self._turn.budget)
        loan.resize(len(self._unsent))
        try:
            await self._drop()
            while not (await asyncio.wait((sending,), timeout=STALLED_SECONDS))[0]:
                if loan.size > ALLOWANCE_BYTES and not loan.budget.has_room:
                    return False
        finally:
            loan.resize(0)
        return True

    async def _drop(self) -> None:
        await self._source.drop()
        self._turn.give_back()


async def _ends_soon(task: asyncio.Task[None]) -> bool:
    await asyncio.sleep(0)  # mostly that is enough, and it saves a timer
    if not task.done():
        await asyncio.wait((task,), timeout=PATIENCE_SECONDS)
    return task.done()


async def _disconnection(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


def _body(data: bytes) -> dict[str, Any]:
    return {"type": "http.response.body", "body": data, "more_body": True}


async def first_turn(budget: Budget, stack: AsyncExitStack) -> Turn:
    """Wait for the turn in which a new stream opens its source. `stack` gives it back. Raises Refusal."""
    turn = Turn(budget)
    stack.callback(turn.give_back)
    try:
        async with asyncio.timeout(ADMISSION_SECONDS):
            await turn.take()
    except TimeoutError:
        raise Refusal(503, "TOO_BUSY", "too many streams are catching up") from None
    return turn


def event(data: bytes, *, name: bytes = b"", event_id: bytes = b"") -> bytes:
    """Encode an event, whose data may have several lines.

    The id comes last. fetch-event-source resumes from any id that it has seen, even in half an event.
    """
    head = b"event: %s\n" % name if name else b""
    tail = b"id: %s\n" % event_id if event_id else b""
    return b"%sdata: %s\n%s\n" % (head, b"\ndata: ".join(data.splitlines()), tail)


def retry_line(pause_ms: int) -> bytes:
    """Return the line that says how soon to connect again. It becomes a part of the next event."""
    return b"retry: %d\n" % pause_ms


def failure_event(error: MillpondError | Refusal) -> bytes:
    """Return the event with which an error ends a stream."""
    return event(encode(error_object(error)), name=b"failure")


def should_reconnect(request: Request, error: MillpondError | Refusal) -> bool:
    """Whether a request for a stream is that of an `EventSource`, and its error may pass."""
    asks_for_events = MEDIA_TYPE in (header_of(request, b"accept") or "")
    may_pass = status_of(error) in (429, 503) or isinstance(error, ClientClosed)
    return asks_for_events and may_pass


def reconnect_response(error: MillpondError | Refusal) -> Response:
    """Return a stream that only reports the error, after which an `EventSource` tries again."""
    pause = retry_line(1000 * int(RETRY_AFTER_SECONDS))
    return Response(pause + failure_event(error), media_type=MEDIA_TYPE, headers=_HEADERS)
