"""What every TCP port of a gateway does with the sockets of its clients."""

from __future__ import annotations

import asyncio
import socket
from unittest.mock import Mock

import pytest

from millpond_gateway.shared import listener as module
from millpond_gateway.shared.budget import Budget
from millpond_gateway.shared.listener import Link, Listener


class Echo(Link):
    """Sends back what it receives. After "bye" it closes, and is asked to stop reading and to send more."""

    def __init__(self) -> None:
        super().__init__(Budget(), unsent_bytes_max=1 << 20)
        self.seen: list[bytes] = []
        self.lost = asyncio.Event()

    def received(self, data: bytes) -> None:
        self.seen.append(data)
        self.write(data[:3])
        if data.startswith(b"bye"):
            self.close()
            self.regulate(0, 0, is_busy=True)
            self.write(b"too late")

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.lost.set()


@pytest.fixture
async def connected():
    """A listener that accepts no more, the link of its one client, and that client's streams."""
    listener = Listener(Echo, None, None, "--certificate")
    port = socket.create_server(("127.0.0.1", 0))
    async with listener.accepting(port):
        reader, writer = await asyncio.open_connection(*port.getsockname())
        writer.write(b"hi!")
        assert await reader.readexactly(3) == b"hi!"
    (link,) = listener.links
    yield listener, link, reader, writer
    writer.transport.abort()
    listener.abort_all()
    await link.lost.wait()


async def test_a_client_that_keeps_sending_still_gets_the_last_frame(connected, monkeypatch):
    monkeypatch.setattr(module, "LINGER_SECONDS", 60.0)
    listener, link, reader, writer = connected
    writer.write(b"bye" + bytes(16 << 20))
    await writer.drain()
    assert await reader.read() == b"bye"
    writer.close()
    await link.lost.wait()
    assert (len(link.seen), listener.links) == (2, set())


async def test_a_client_that_never_closes_its_side_is_cut_off(connected, monkeypatch):
    monkeypatch.setattr(module, "LINGER_SECONDS", 0.0)
    listener, link, _, writer = connected
    writer.write(b"bye")
    await link.lost.wait()
    assert not listener.links


async def test_links_outlive_the_port_until_they_are_aborted(connected):
    listener, link, reader, writer = connected
    writer.write(b"one")
    assert await reader.readexactly(3) == b"one"
    listener.abort_all()
    assert await reader.read() == b""
    assert not link.is_open


async def test_a_link_with_tls_keeps_at_least_one_whole_record_while_it_is_paused():
    transport = Mock()
    Echo().connection_made(transport)
    limits = transport.set_read_buffer_limits.call_args.kwargs
    assert (1 << 14) + 2048 < limits["low"] < limits["high"] < 32 << 10


async def test_closing_the_link_of_a_client_that_has_gone_raises_nothing():
    transport = Mock(**{"is_closing.return_value": False, "write_eof.side_effect": OSError("not connected")})
    link = Echo()
    link.connection_made(transport)
    link.close()
    assert not link.is_open
