"""The output of a job as server-sent events (rule J15).

The id of an event is the item's cursor. So a browser that connects again, to any gateway, continues where it
was. The gateway keeps nothing between two requests. `app` serves the route.
"""

from __future__ import annotations

from collections import deque
from contextlib import AsyncExitStack
from typing import Annotated, Final

import msgspec
from starlette.responses import Response

from millpond.errors import OperationTimeout
from millpond.tasks import OutputItem, State, TaskAdmin
from millpond_gateway.http.errors import encode
from millpond_gateway.http.events import MEDIA_TYPE, PIECE_BYTES, EventStream, event, first_turn, retry_line
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.headers import header_of
from millpond_gateway.http.operations import HttpCall, Operation
from millpond_gateway.http.routes.tasks import JobPath, tasks_of

RETRY_MS: Final = 500
"""How soon a browser connects again. It is short, because a person is watching the text."""
ENDED: Final = "end"
"""The id of the event `closed`. A browser that is not told to close the stream comes back with it."""


class ReadOutput(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Where to begin. The header Last-Event-ID counts instead, if a request has it."""

    after: Annotated[str | None, msgspec.Meta(description="The id of the last event that you have.")] = None


class _OutputSource:
    """Turns a job's output into events. It waits for items only after it has once found no more."""

    def __init__(self, tasks: TaskAdmin, job: str, after: str | None) -> None:
        self._tasks = tasks
        self._job = job
        self._cursor = after
        self._items: deque[OutputItem] = deque()
        """What was read ahead."""
        self._output = tasks.output(job, after=after, timeout=0)
        self._waits = False
        self.is_behind = True
        self.has_ended = False

    async def read(self) -> bytes:
        """Return the next piece of events, which may be empty. Raises MillpondError."""
        if not self._items:
            try:
                first = await anext(self._output, None)
            except OperationTimeout:
                self._begin_again(waits=True)
                return b""
            if first is None:
                assert self._output.state is not None, "an output ends with its job"
                self.has_ended = True
                return _last_events(self._output.state)
            self._items.extend((first, *self._output.take_ready()))
        piece = bytearray()
        while self._items and len(piece) < PIECE_BYTES:
            item = self._items.popleft()
            self._cursor = item.cursor
            piece += _event_of(item)
        self.is_behind = bool(self._items) or not self._waits
        return bytes(piece)

    async def drop(self) -> None:
        """Forget the items that were read ahead."""
        self._items.clear()
        self._begin_again(waits=False)

    def _begin_again(self, *, waits: bool) -> None:
        self._output = self._tasks.output(self._job, after=self._cursor, timeout=None if waits else 0)
        self._waits = waits
        self.is_behind = not waits


def _event_of(item: OutputItem) -> bytes:
    cursor = item.cursor.encode()
    if item.is_restart:
        return event(encode({"withdrawn": item.withdrawn}), name=b"restart", event_id=cursor)
    return event(encode({"value": item.value, "part": item.part}), event_id=cursor)


def _last_events(state: State) -> bytes:
    # `end` has no id, so that a page still sees the last item's cursor there.
    end = event(encode({"state": state}), name=b"end")
    return end + event(b"{}", name=b"closed", event_id=ENDED.encode())


async def stream_output(gateway: Gateway, call: HttpCall) -> Response:
    """Stream what a job emits as server-sent events, from its first item to its end.

    An item is an event without a name, with the data `{"value", "part"}`. The event `restart` has
    `{"withdrawn"}`, the parts whose items no longer count. The output ends with `end`, which has
    `{"state"}` and is followed by `closed`, or with `failure` and an error. A client that connects again,
    with Last-Event-ID, continues where it was. After the end, it gets the status 204.

    The ids of events are the cursors of Python and Go. An unknown job gets 404, and a malformed or expired
    cursor 400. Reading needs the same rights as reading the job's result.
    """
    last_id = header_of(call.request, b"last-event-id")
    if last_id == ENDED:
        return Response(status_code=204, headers={"Cache-Control": "no-store"})
    async with AsyncExitStack() as stack:
        stack.enter_context(gateway.readers.count_reader())
        source = _OutputSource(await tasks_of(gateway, call), call.path.job, last_id or call.query.after)
        turn = await first_turn(call.request.app.state.budget, stack)
        first_events = await source.read()  # so a wrong job, cursor or right gets its status
        if call.request.method == "HEAD":
            return Response(media_type=MEDIA_TYPE)
        opening = retry_line(RETRY_MS) + first_events
        # From here on, the response owns the turn and the stream's place among the readers.
        return EventStream(opening, source, turn, gateway.cluster.stopping, stack.pop_all())


OPERATIONS = (
    Operation(
        method="GET",
        path="/v1/apps/{app}/jobs/{job}/output",
        run=stream_output,
        query=ReadOutput,
        answer_type=MEDIA_TYPE,
        path_types=JobPath,
    ),
)
