"""The output of a job as server-sent events (rule J15).

The id of an event is the item's cursor. So a browser that connects again, to any gateway, continues where it
was. The gateway keeps nothing between two requests. `app` serves the route.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from typing import Annotated, Final

import msgspec
from starlette.responses import Response

from millpond.errors import MillpondError, OperationTimeout
from millpond.tasks import OutputItem, State, TaskAdmin
from millpond_gateway.http.errors import encode
from millpond_gateway.http.events import (
    KEEP_ALIVE,
    KEEP_ALIVE_SECONDS,
    MEDIA_TYPE,
    EventStream,
    failure_event,
)
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.headers import header_of
from millpond_gateway.http.operations import HttpCall, Operation
from millpond_gateway.http.routes.tasks import JobPath, tasks_of

RETRY_MS: Final = 500
"""How soon a browser connects again. It is short, because a person is watching the text."""
ENDED: Final = "end"
"""The id that follows the event `end`. A browser that is not told to close the stream comes back with it."""


class ReadOutput(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Where to begin. The header Last-Event-ID counts instead, if a request has it."""

    after: Annotated[str | None, msgspec.Meta(description="The id of the last event that you have.")] = None


class _Reader:
    """Turns a job's output into events. It waits for items only after it has once found no more."""

    def __init__(self, tasks: TaskAdmin, job: str, after: str | None) -> None:
        self._tasks = tasks
        self._job = job
        self._cursor = after
        self._output = tasks.output(job, after=after, timeout=0)
        self.has_ended = False

    async def read(self) -> bytes:
        """Return the next events, which may be none. Raises MillpondError."""
        try:
            first = await anext(self._output, None)
        except OperationTimeout:
            self._output = self._tasks.output(self._job, after=self._cursor)
            return b""
        if first is None:
            assert self._output.state is not None, "an output ends with its job"
            self.has_ended = True
            return _end_event(self._output.state)
        items = [first, *self._output.take_ready()]
        self._cursor = items[-1].cursor
        return b"".join(map(_event_of, items))

    async def read_in_stream(self) -> bytes:
        """Like `read`, once it is too late for a status: an error is the last event."""
        try:
            return await self.read()
        except MillpondError as error:
            self.has_ended = True
            return failure_event(error)


def _event_of(item: OutputItem) -> bytes:
    cursor = item.cursor.encode()
    if item.is_restart:
        return b"event: restart\nid: %s\ndata: %s\n\n" % (cursor, encode({"withdrawn": item.withdrawn}))
    return b"id: %s\ndata: %s\n\n" % (cursor, encode({"value": item.value, "part": item.part}))


def _end_event(state: State) -> bytes:
    # An id without data is no event: only the browser's next request shows it.
    return b"event: end\ndata: %s\n\nid: %s\n\n" % (encode({"state": state}), ENDED.encode())


async def stream_output(gateway: Gateway, call: HttpCall) -> Response:
    """Stream what a job emits as server-sent events, from its first item to its end.

    An item is an event without a name, with the data `{"value", "part"}`. The event `restart` has
    `{"withdrawn"}`, the parts whose items no longer count. The last event is `end` with `{"state"}`, or
    `failure` with an error. A client that connects again, with Last-Event-ID, continues where it was. After
    the end, it gets the status 204.
    """
    last_id = header_of(call.request, b"last-event-id")
    if last_id == ENDED:
        return Response(status_code=204, headers={"Cache-Control": "no-store"})
    async with AsyncExitStack() as stack:
        stack.enter_context(gateway.readers.count_reader())
        reader = _Reader(await tasks_of(gateway, call), call.path.job, last_id or call.query.after)
        first_events = await reader.read()  # so a wrong job, cursor or right gets its status
        if call.request.method == "HEAD":
            return Response(media_type=MEDIA_TYPE)
        group = await stack.enter_async_context(asyncio.TaskGroup())
        events = _generate_events(reader, first_events, gateway.cluster.stopping, group)
        # From here on, the response owns the stream's tasks and its place among the readers.
        return EventStream(events, stack.pop_all())


async def _generate_events(
    reader: _Reader, first_events: bytes, stopping: asyncio.Event, group: asyncio.TaskGroup
) -> AsyncGenerator[bytes]:
    """Yield the stream's events until the job ends, the gateway stops, or there is an error."""
    yield b"retry: %d\n\n%s" % (RETRY_MS, first_events)
    stopped = group.create_task(stopping.wait(), name="gateway-output-stop")
    reading: asyncio.Task[bytes] | None = None
    try:
        while not reader.has_ended or reading is not None:
            if reading is None:
                reading = group.create_task(reader.read_in_stream(), name="gateway-output")
            await asyncio.wait(
                (reading, stopped), timeout=KEEP_ALIVE_SECONDS, return_when=asyncio.FIRST_COMPLETED
            )
            if stopped.done():
                return
            if not reading.done():
                yield KEEP_ALIVE
                continue
            events = reading.result()
            reading = None
            if events:
                yield events
    finally:
        stopped.cancel()
        if reading is not None:
            reading.cancel()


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
