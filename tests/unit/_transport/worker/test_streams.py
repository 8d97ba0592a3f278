"""What a worker's streams do when messages come, and when their time does."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from millpond._core.worker.lane import Request
from millpond._transport.worker.streams import WorkerOptions, WorkerStreams


async def test_handlers_hear_of_messages_that_become_ready_while_there_is_nothing_to_send() -> None:
    """In order, a message that has failed begins again at its time, whoever looks first."""
    prefetcher = SimpleNamespace(concurrency=1, ready=0, is_hungry=False, pace=0.0)
    told = asyncio.Event()

    def request(_stream, _now):
        prefetcher.ready = 1
        return Request()

    prefetcher.request = request
    connection = SimpleNamespace(loop=asyncio.get_running_loop())
    working = WorkerStreams(connection, prefetcher, ["t"], WorkerOptions("g", "w", order="strict"), told.set)
    requests = working._requests(object())
    assert isinstance(next(requests), bytes), "its name"
    assert next(requests) is None
    assert told.is_set()
