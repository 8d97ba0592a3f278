"""A stream of a job's output is kept alive, reads no further than its caller, and leaves no task."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from millpond_gateway.http.events import KEEP_ALIVE, EventStream
from millpond_gateway.http.routes import job_output


class Reader:
    """It has events for `count` reads, and then waits."""

    has_ended = False

    def __init__(self, count):
        self.count = count
        self.reads = 0

    async def read_in_stream(self):
        self.reads += 1
        if self.reads > self.count:
            await asyncio.Event().wait()
        return b"data: 1\n\n"


@pytest.mark.parametrize(("count", "stuck_at"), [(0, KEEP_ALIVE), (100, b"data: 1\n\n")])
async def test_a_caller_that_stops_reading_and_leaves_has_cost_one_read(monkeypatch, count, stuck_at):
    monkeypatch.setattr(job_output, "KEEP_ALIVE_SECONDS", 0.001)
    before = asyncio.all_tasks()
    reader = Reader(count)
    is_stuck = asyncio.Event()

    async def send(message):
        if message.get("body") == stuck_at:
            is_stuck.set()
            await asyncio.Event().wait()

    async def receive():
        await is_stuck.wait()
        return {"type": "http.disconnect"}

    stack = AsyncExitStack()
    group = await stack.enter_async_context(asyncio.TaskGroup())
    stream = EventStream(job_output._generate_events(reader, b"", asyncio.Event(), group), stack)
    await stream({"type": "http"}, receive, send)
    assert asyncio.all_tasks() == before
    assert reader.reads == 1
