"""The gateway's HTTP server closes connections whose requests do not come."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

import pytest

from millpond_gateway import process
from millpond_gateway.http import server as module
from millpond_gateway.http.server import Server


async def answer(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"ok"})


@pytest.fixture
async def port(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "IDLE_SECONDS", 0.3)
    monkeypatch.setattr(module, "HEAD_SECONDS", 0.3)
    server = Server(answer)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(server.serve(sockets=[listener]))
        yield listener.getsockname()[1]
        server.stop()
        await serving


async def test_a_request_has_to_begin_and_its_headers_to_end(port: int):
    """However slowly they come. Others are answered meanwhile."""
    for head in (b"", b"GET / HTTP/1.1\r\nHost: a\r\n", b"GET / HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\nHost: "):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(head)
        found = await reader.read()
        assert found.count(b"200 OK") == head.count(b"\r\n\r\n")
        writer.close()
        await writer.wait_closed()


async def test_a_connection_is_kept_for_a_while_after_each_answer(port: int):
    """And closed then, whether it had one request or several."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    for _ in range(3):
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        assert (await reader.readuntil(b"ok")).startswith(b"HTTP/1.1 200 ")
    assert await reader.read() == b""
    writer.close()
    await writer.wait_closed()


async def test_headers_without_end_are_refused(port: int):
    """Before the time is over; what the caller still sends may hide why."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET / HTTP/1.1\r\n" + b"X-Header: 0123456789\r\n" * 10_000)
    with suppress(ConnectionError):
        assert (await reader.read()).startswith(b"HTTP/1.1 400 ")
    writer.close()
    with suppress(ConnectionError):
        await writer.wait_closed()


def test_answers_do_not_wait_for_acknowledgements():
    """Headers and body are two packets."""
    with (
        process._listen("127.0.0.1:0") as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as accepted,
    ):
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
