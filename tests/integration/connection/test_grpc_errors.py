"""gRPC has one code for all failures to connect, so the client reads their texts. This pins them."""

import asyncio
import socket
import struct
from contextlib import closing, suppress

import pytest

from millpond._core.cluster_view import Unreached
from millpond._transport.connection.channel import NOTHING, Link
from millpond._transport.connection.watch import METADATA
from millpond.wire.errors import ClusterUnavailable
from tests.support.waiting import WAIT_SECONDS


async def reason_at(address):
    link = Link(address, "tests", lambda: None)
    try:
        with pytest.raises(ClusterUnavailable) as failed:
            await link.call(METADATA, "Describe", NOTHING, WAIT_SECONDS)
    finally:
        await link.close()
    return failed.value.tried[address]


async def test_a_closed_port_is_named():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert await reason_at(f"127.0.0.1:{unused.getsockname()[1]}") is Unreached.REFUSED


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n", Unreached.HTTP_PORT),
        (b"220 mail.example ready\r\n", "something that does not speak gRPC answers there"),
        (b"", "connection timed out"),
        (None, "connection reset"),
    ],
)
async def test_a_server_that_is_not_a_broker_is_named(response, reason):
    writers = []

    async def respond(reader, writer):
        writers.append(writer)
        await reader.read(1)
        if response is None:
            reset_at_close = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset_at_close)
            writer.transport.abort()
        else:
            writer.write(response)
            with closing(writer), suppress(OSError):  # gRPC may reconnect just as the test ends
                await reader.read()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        try:
            assert await reason_at(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") == reason
        finally:
            for writer in writers:
                writer.transport.abort()
