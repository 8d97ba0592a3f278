"""What a worker's streams do when messages come, and when their time does."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from millpond._core.worker.lane import Request
from millpond._transport.worker.streams import WorkerOptions, WorkerStreams


async def test_handlers_hear_of_messages_that_become_ready_while_there_is_nothing_to_send() -> None:
    """In order, a message that has failed begins again at its time, whoever looks first."""
    desk = SimpleNamespace(concurrency=1, ready=0, is_hungry=False, pace=0.0)
    written, told = [], asyncio.Event()

    def request(_stream, _now):
        desk.ready = 1
        return Request()

    async def write(message):
        written.append(message)

    desk.request = request
    connection = SimpleNamespace(loop=asyncio.get_running_loop())
    working = WorkerStreams(connection, desk, ["t"], WorkerOptions("g", "w", order="strict"), told.set)
    stream = object()
    working._wakes[stream] = asyncio.Event()
    writing = asyncio.create_task(working._write(SimpleNamespace(write=write), stream))
    async with asyncio.timeout(60):
        await told.wait()
    writing.cancel()
    await asyncio.wait([writing])
    assert len(written) == 1, "only its name"
