"""Tunnels on the simulated network (rule N3).

The SDK's `Detours` and `open_tunnel` and the broker's `Tunnels` are real. Replaced are the sockets at both
ends, and HTTP/2 inside: each call has a tunnel of its own, in which its messages travel as lines of text.
"""

from __future__ import annotations

import asyncio
import base64
import pickle
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from types import SimpleNamespace
from typing import Any, Final, Self
from unittest.mock import patch

from millpond._transport.connection import channel as links
from millpond._transport.connection import detours
from millpond._transport.connection import tunnel as near_end
from millpond._transport.connection.connection import Connection
from millpond_broker.peers.port import PeerUnreachable, StreamClosed
from millpond_broker.rpc import tunnel as far_end
from tests.sim.cluster.calls import CALL, CONNECT_SECONDS, Channel, broker_of
from tests.sim.cluster.network import End
from tests.sim.cluster.world import World
from tests.sim.loop import OWNER, Owner

_CHOICES: Final = {name: getattr(Connection, name) for name in ("_on_unreached", "_entry")}
"""What `sdk.installed` turns off."""


def _line_of(message: Any) -> bytes:
    return base64.b64encode(pickle.dumps(message)) + b"\n"


class _Lines:
    """Puts messages together from pieces."""

    def __init__(self) -> None:
        self._rest = b""

    def messages(self, piece: bytes) -> list[Any]:
        *lines, self._rest = (self._rest + piece).split(b"\n")
        return [pickle.loads(base64.b64decode(line)) for line in lines]


class _Socket:
    """One of a pair within a process. To a `SimCall`, the near one is an `End`."""

    def __init__(self) -> None:
        self.other: _Socket
        self._unread = b""
        self._is_closed = False
        self._changed = asyncio.Event()
        self._lines = _Lines()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def settimeout(self, _seconds: float) -> None:
        """It never blocks."""

    def close(self) -> None:
        for each in (self, self.other):
            each._is_closed = True
            each._changed.set()

    def put(self, data: bytes) -> None:
        if not self._is_closed:
            self.other._unread += data
            self.other._changed.set()

    async def sendall(self, data: bytes) -> None:
        if self._is_closed:
            raise BrokenPipeError
        self.put(data)

    async def recv(self, size: int) -> bytes:
        while not self._unread and not self._is_closed:
            self._changed.clear()
            await self._changed.wait()
        data = self._unread[:size]
        self._unread = self._unread[size:]
        return data

    def send(self, message: Any) -> None:
        self.put(_line_of(message))

    async def receive(self) -> list[Any]:
        while data := await self.recv(near_end.PIECE_BYTES):
            if messages := self._lines.messages(data):
                return messages
        raise StreamClosed


def _socket_pair() -> tuple[_Socket, _Socket]:
    near = _Socket()
    far = near.other = _Socket()
    far.other = near
    return near, far


class _TunnelChannel(Channel):
    """What a link has in place of its own HTTP/2."""

    dial: Any

    async def _connect(self, _seconds: float) -> Any:
        try:
            async with asyncio.timeout(far_end.OPEN_SECONDS):
                return await self.dial()
        except TimeoutError:
            raise PeerUnreachable("the tunnel does not answer") from None
        except OSError:
            raise PeerUnreachable("the entry refuses") from None

    def leave_connection(self) -> None:
        """No two calls share one."""


class _MemberConnection:
    """A broker's connection to the client port of a member, as both a stream reader and a writer."""

    def __init__(self, end: End, port: int) -> None:
        self.transport = SimpleNamespace(abort=end.close)
        self._end = end
        self._port = port
        self._lines = _Lines()
        self._unread = b""

    def get_extra_info(self, _name: str) -> tuple[str, int]:
        return f"host-{self._end.host_id}", self._port

    def write(self, data: bytes) -> None:
        for message in self._lines.messages(data):
            self._end.send(message)

    async def drain(self) -> None:
        """The network takes all."""

    async def read(self, size: int) -> bytes:
        try:
            self._unread = self._unread or b"".join(map(_line_of, await self._end.receive()))
        except StreamClosed:
            return b""
        data = self._unread[:size]
        self._unread = self._unread[size:]
        return data


@contextmanager
def tunnelling(world: World) -> Iterator[None]:
    """While it lasts, inside `sdk.installed`, clients look for tunnels, and brokers carry them."""
    network = world.network
    ports = count(1)

    def here() -> tuple[Owner, int]:
        owner = OWNER.get()
        assert owner is not None, "some process does it"
        return owner, network.hosts_of[owner]

    def channel(address: str, *_options: Any) -> _TunnelChannel:
        return _TunnelChannel(network, *here(), address)

    async def connect(addresses: list[str]) -> tuple[_MemberConnection, _MemberConnection]:
        owner, host_id = here()
        target = broker_of(addresses[0])
        if target == host_id:  # a host has no link to itself, and a client that gets here needs no tunnel
            raise ConnectionRefusedError
        try:
            end = await network.open(owner, host_id, target, CALL, CONNECT_SECONDS)
        except PeerUnreachable:
            raise ConnectionRefusedError from None
        world.count("tunnels carried")
        carried = _MemberConnection(end, next(ports))
        return carried, carried

    sockets = SimpleNamespace(socketpair=_socket_pair, socket=_Socket)
    with ExitStack() as stack:
        for change in (
            *((Connection, name, real) for name, real in _CHOICES.items()),
            (links, "_without_core", lambda: SimpleNamespace(Channel=channel)),
            (near_end, "socket", sockets),
            (detours, "socket", sockets),
            (world.loop, "sock_recv", _Socket.recv),
            (world.loop, "sock_sendall", _Socket.sendall),
            (far_end, "_connect", connect),
        ):
            stack.enter_context(patch.object(*change))
        yield
