"""Calls against a server that does what HTTP/2 allows and proxies do, but brokers do not."""

import asyncio
import struct
from contextlib import asynccontextmanager, suppress

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import StreamEnded
from hyperframe.frame import GoAwayFrame

from millpond._runtime import process
from millpond._transport.connection.channel import Link, may_have_arrived
from millpond._transport.connection.connection import METADATA, NOTHING
from millpond._transport.connection.http2 import session
from millpond._transport.connection.http2.channels import Channel
from millpond.errors import ClusterUnavailable, Unauthenticated
from tests.support.waiting import WAIT_SECONDS, until

GRPC = [(":status", "200"), ("content-type", "application/grpc+proto")]
EMPTY = bytes(5)


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(session, "CONNECT_SECONDS", WAIT_SECONDS)


@asynccontextmanager
async def serving(answer):
    """Yield the address and the connections. What `answer(h2, stream)` returns goes before its frames."""
    writers = {}

    async def serve(reader, writer):
        writers[writer] = asyncio.current_task()
        h2 = H2Connection(H2Configuration(client_side=False))
        h2.initiate_connection()
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                events = h2.receive_data(data)
                writer.write(h2.data_to_send())
                for event in events:
                    if isinstance(event, StreamEnded):
                        writer.write((answer(h2, event.stream_id) or b"") + h2.data_to_send())
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", writers
        finally:
            for writer in writers:
                writer.close()
            await asyncio.gather(*writers.values())


def page(status):
    def answer(h2, stream):
        h2.send_headers(stream, [(":status", str(status)), ("content-type", "text/html")])
        h2.send_data(stream, b"<html></html>", end_stream=True)

    return answer


def reset(code, *, has_begun=False):
    def answer(h2, stream):
        if has_begun:
            h2.send_headers(stream, GRPC)
        h2.reset_stream(stream, code)

    return answer


def body(data, status="0", *trailers):
    def answer(h2, stream):
        h2.send_headers(stream, GRPC)
        h2.send_data(stream, data)
        h2.send_headers(stream, [("grpc-status", status), *trailers], end_stream=True)

    return answer


def goaway(last, code=0):
    return lambda *_: GoAwayFrame(last_stream_id=last, error_code=code).serialize()


@asynccontextmanager
async def calling(answer):
    async with serving(answer) as (address, writers):
        channel = Channel(address, None, 100)
        try:
            yield lambda: channel.unary_unary("/s/m", bytes, bytes)(b"", timeout=WAIT_SECONDS), writers
        finally:
            await channel.close()


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (page(200), "UNKNOWN"),
        (page(400), "INTERNAL"),
        (page(401), "UNAUTHENTICATED"),
        (page(403), "PERMISSION_DENIED"),
        (page(404), "UNIMPLEMENTED"),
        (page(413), "UNKNOWN"),
        (page(503), "UNAVAILABLE"),
        (reset(0), "INTERNAL"),
        (reset(7), "UNAVAILABLE"),
        (reset(8), "CANCELLED"),
        (reset(11), "RESOURCE_EXHAUSTED"),
        (reset(12), "PERMISSION_DENIED"),
        (reset(999), "INTERNAL"),
        (body(struct.pack(">?I", False, 101)), "RESOURCE_EXHAUSTED"),
        (body(struct.pack(">?I", True, 0)), "INTERNAL"),
        (body(EMPTY + EMPTY[:3]), "INTERNAL"),
        (body(EMPTY, "77"), "UNKNOWN"),
    ],
)
async def test_each_failure_has_the_status_that_grpc_specifies(answer, code):
    async with calling(answer) as (call, _):
        with pytest.raises(AioRpcError) as failed:
            await call()
    assert failed.value.code() is StatusCode[code]


async def test_joined_binary_trailers_are_split_and_damaged_ones_left_out():
    async with calling(body(b"", "5", ("two-bin", "YQ,Yg=="), ("bad-bin", "Y"))) as (call, _):
        trailers = await call().trailing_metadata()
    assert [pair for pair in trailers if "-bin" in pair[0]] == [("two-bin", b"a"), ("two-bin", b"b")]


async def test_an_accepted_call_is_finished_after_a_goaway_and_then_its_connection_is_closed():
    async with calling(lambda h2, stream: body(EMPTY)(h2, stream) or goaway(stream)()) as (call, writers):
        assert [await call(), await call()] == [b"", b""]
        await until(lambda: [writer.is_closing() for writer in writers] == [True, True])


async def test_new_calls_get_a_new_connection_while_one_drains_and_closing_ends_both():
    async with calling(goaway(1)) as (call, writers):
        accepted, refused = call(), call()
        assert await refused.code() is StatusCode.UNAVAILABLE
        later = call()
        await later.wait_for_connection()
        assert (len(writers), accepted.done()) == (2, False)
    assert [await accepted.code(), await later.code()] == [StatusCode.CANCELLED] * 2


async def error_of(answer, kind):
    async with serving(answer) as (address, _):
        link = Link(address, "tests", lambda: None)
        try:
            with pytest.raises(kind) as failed:
                await link.call(METADATA, "Describe", NOTHING, WAIT_SECONDS)
        finally:
            await link.close()
    return failed.value


@pytest.mark.parametrize(
    ("answer", "is_in_doubt"),
    [
        (reset(7), False),
        (goaway(0), False),
        (reset(7, has_begun=True), True),
        (reset(2), True),
        (goaway(1, 2), True),
    ],
)
async def test_only_a_call_that_was_not_accepted_cannot_have_arrived(answer, is_in_doubt, monkeypatch):
    monkeypatch.setattr(process, "is_grpc_usable", False)
    assert may_have_arrived(await error_of(answer, ClusterUnavailable)) == is_in_doubt


@pytest.mark.parametrize("has_core", [True, False])
@pytest.mark.parametrize(
    ("answer", "kind", "words"),
    [
        (page(401), Unauthenticated, "HTTP status 401"),
        (page(403), Unauthenticated, "HTTP status 403"),
        (page(413), ClusterUnavailable, "HTTP status 413"),
        (reset(2), ClusterUnavailable, "was reset"),
    ],
)
async def test_what_a_proxy_does_is_not_blamed_on_the_broker(has_core, answer, kind, words, monkeypatch):
    monkeypatch.setattr(process, "is_grpc_usable", has_core)
    assert words in str(await error_of(answer, kind))
