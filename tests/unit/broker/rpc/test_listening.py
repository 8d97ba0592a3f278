"""Listeners are bound to every address of their host name, or refuse to start."""

from __future__ import annotations

import asyncio
import socket
from unittest.mock import AsyncMock, Mock

import pytest

from millpond.errors import InvalidConfig
from millpond_broker.observe.http import HttpServer
from millpond_broker.rpc.peers.server import PeerPortOptions, PeerServer
from millpond_broker.rpc.server import RpcOptions, RpcServer

NAME = "broker.test"


async def for_clients(listen):
    server = RpcServer(Mock(new_others=AsyncMock), RpcOptions(listen=listen))
    try:
        return await server.start(), lambda: server.stop(0)
    except InvalidConfig:
        await server.stop(0)
        raise


async def for_peers(listen):
    server = PeerServer(PeerPortOptions(listen=listen))
    return server.start(), lambda: asyncio.to_thread(server.stop, 5)


async def for_http(listen):
    server = HttpServer({}, listen)
    address = await server.start()
    return int(address.rpartition(":")[2]), server.stop


@pytest.fixture(params=[for_clients, for_peers, for_http], ids=lambda start: start.__name__)
def start(request):
    """Start one of the broker's listeners on host:port; its port, and what stops it."""
    return request.param


@pytest.fixture
def resolve(monkeypatch):
    """Have the name stand for these addresses."""
    real = socket.getaddrinfo

    def resolve(*addresses):
        def getaddrinfo(host, *args, **kwargs):
            hosts = addresses if host == NAME else (host,)
            return [found for each in hosts for found in real(each, *args, **kwargs)]

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    return resolve


def without_ipv6(monkeypatch):
    real = socket.socket

    class Socket(real):
        def __init__(self, family=-1, *args, **kwargs):
            if family == socket.AF_INET6:
                raise OSError(97, "Address family not supported by protocol")
            super().__init__(family, *args, **kwargs)

    monkeypatch.setattr(socket, "socket", Socket)


def held(address, port=0):
    """A listener of another program. Skips the test on a machine that does not have the address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        return socket.create_server((address, port), family=family)
    except OSError as error:
        pytest.skip(f"{address}: {error}")


def is_served(address, port):
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as client:
        return client.connect_ex((address, port)) == 0


async def test_every_address_of_a_name_is_bound_to_the_same_port(start, resolve):
    resolve("127.0.0.2", "127.0.0.3", "127.0.0.2")
    port, stop = await start(f"{NAME}:0")
    assert is_served("127.0.0.2", port)
    assert is_served("127.0.0.3", port)
    assert not is_served("127.0.0.4", port)
    await stop()


async def test_an_address_in_use_keeps_the_listener_from_starting(start, resolve):
    resolve("127.0.0.2", "127.0.0.3")
    with held("127.0.0.3") as other:
        port = other.getsockname()[1]
        with pytest.raises(InvalidConfig, match=rf"listen: cannot listen on 127.0.0.3:{port}.*{NAME}:{port}"):
            await start(f"{NAME}:{port}")
        assert not is_served("127.0.0.2", port)


async def test_an_address_that_the_machine_does_not_have_is_left_out(start, resolve, monkeypatch):
    resolve("::1", "127.0.0.2")
    without_ipv6(monkeypatch)
    port, stop = await start(f"{NAME}:0")
    assert is_served("127.0.0.2", port)
    await stop()


async def test_a_name_without_any_address_of_this_machine_is_refused(start, resolve, monkeypatch):
    resolve("::1")
    without_ipv6(monkeypatch)
    with pytest.raises(InvalidConfig, match="listen: cannot listen on"):
        await start(f"{NAME}:7070")


@pytest.mark.parametrize("taken", ["127.0.0.1", "::1"])
@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]"])
@pytest.mark.parametrize("start", [for_clients, for_peers], ids=lambda start: start.__name__)
async def test_all_interfaces_are_those_of_ipv4_and_ipv6(start, wildcard, taken):
    """For gRPC, either wildcard means both."""
    with held(taken) as other, pytest.raises(InvalidConfig, match="Address already in use"):
        await start(f"{wildcard}:{other.getsockname()[1]}")


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]"])
async def test_a_wildcard_takes_a_free_port(start, wildcard):
    address = "127.0.0.1" if wildcard == "0.0.0.0" else "::1"
    held(address).close()
    port, stop = await start(f"{wildcard}:0")
    assert is_served(address, port)
    await stop()
