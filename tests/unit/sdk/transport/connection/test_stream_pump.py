"""How a stream to a broker ends."""

from __future__ import annotations

import asyncio
import itertools

import grpc
import grpc.aio
import pytest

from millpond._platform.background import Tasks
from millpond._streams.message_writer import MessageWriter
from millpond._transport.connection.stream_pump import StreamPump
from millpond._transport.consumer.stream import FETCH
from millpond.v1.fetch_pb2 import FetchResponse


class Stream:
    """A link and its only stream. `script` has the results of reads; after those, a read never returns."""

    def __init__(self, *script, code=grpc.StatusCode.OK):
        self.script, self._code = list(script), code
        self.has_ended = self.is_cancelled = self.is_tunnelled = False
        self.breakable = set()

    def raw_stream(self, _service, _method, **_):
        return self

    def leave_if_silent(self):
        return

    def error_of(self, error, method):
        return method, error.code()

    async def read(self):
        if not self.script:
            await asyncio.Future()
        result = self.script.pop(0)
        self.has_ended = not isinstance(result, bytes)
        if isinstance(result, Exception):
            raise result
        return result

    async def code(self):
        return self._code

    async def details(self):
        return None

    initial_metadata = trailing_metadata = write = details

    def done(self):
        return self.has_ended

    def cancel(self):
        self.is_cancelled = True


PONGS = [FetchResponse(pong=1), FetchResponse(pong=2)]
BROKEN = grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize(
    ("last", "code", "error"),
    [
        (grpc.aio.EOF, grpc.StatusCode.OK, None),
        (grpc.aio.EOF, BROKEN, ("Fetch", BROKEN)),
        (grpc.aio.AioRpcError(BROKEN, None, None), BROKEN, ("Fetch", BROKEN)),
    ],
)
async def test_responses_arrive_in_order_and_a_read_or_the_status_says_why_they_end(last, code, error):
    stream, received = Stream(*(each.SerializeToString() for each in PONGS), last, code=code), []
    async with StreamPump(Tasks("test"), stream, FETCH, "Fetch", received.append) as pump:
        pump.start_writer(MessageWriter(None for _ in itertools.count()))
        await pump.wait()
        assert not pump.is_running
        assert await pump.result() == error
    assert received == PONGS
    assert not stream.is_cancelled


async def test_a_stream_that_the_broker_does_not_end_is_cancelled_and_leaves_no_task():
    stream, before = Stream(), asyncio.all_tasks()
    async with StreamPump(Tasks("test"), stream, FETCH, "Fetch", print) as pump:
        pump.start_writer(MessageWriter(None for _ in itertools.count()))
        assert await pump.result(timeout=0) is None
    assert stream.is_cancelled
    assert asyncio.all_tasks() - before == set()
