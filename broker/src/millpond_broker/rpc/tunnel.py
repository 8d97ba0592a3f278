"""Carries the bytes of an admitted client to the client port of a member that it cannot reach itself."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_address
from typing import Final

from millpond.v1.metadata_pb2 import TunnelRequest, TunnelResponse
from millpond.wire.errors import BrokerNotReady, InvalidRequest
from millpond_broker.access.context import current
from millpond_broker.broker import Broker
from millpond_broker.rpc.calls import Context, parse

TUNNELS_MAX: Final = 256
CONNECTION_TUNNELS_MAX: Final = 32
"""How many tunnels one connection of a client may have."""
PIECE_BYTES: Final = 64 << 10
"""The most data in one message. The next piece is not read until this one has found room."""
OPEN_SECONDS: Final = 5.0
"""How long it may take to name the member and to connect to it."""
IDLE_SECONDS: Final = 60.0
"""How long a direction may stand still. Clients ping every 10 s."""
_REQUEST_BYTES_MAX: Final = PIECE_BYTES + 16
_LOOPBACK_OF: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - nothing is bound here


class Tunnels:
    """The tunnels through one broker."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._callers: list[str] = []
        self._own_address = ""
        self._stopped = asyncio.Event()

    def start(self, listen: str, port: int) -> None:
        """Note where this broker listens. It may be unable to reach its own advertised address."""
        host = _host_of(listen)
        self._own_address = f"{_LOOPBACK_OF.get(host, host)}:{port}"

    def stop(self) -> None:
        """End all tunnels, so that they do not hold up the end of the broker."""
        self._stopped.set()

    async def serve(self, context: Context) -> None:
        """Serve one tunnel until either end closes. Raises InvalidRequest and BrokerNotReady."""
        with self._counted(current().address):
            try:
                async with asyncio.timeout(OPEN_SECONDS):
                    reader, writer = await self._connect(await _read(context))
            except (OSError, UnicodeError):
                raise BrokerNotReady(reason="it cannot reach the other end of the tunnel") from None
            try:
                async with asyncio.TaskGroup() as group:
                    parts = _up(context, writer), _down(reader, context), self._stopped.wait()
                    tasks = [group.create_task(part) for part in parts]
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                    for task in tasks:
                        task.cancel()
            except ExceptionGroup as failed:
                if not isinstance(first := failed.exceptions[0], OSError):  # which only ends the tunnel
                    raise first from None
            finally:
                writer.transport.abort()

    @contextmanager
    def _counted(self, caller: str) -> Iterator[None]:
        if len(self._callers) >= TUNNELS_MAX or self._callers.count(caller) >= CONNECTION_TUNNELS_MAX:
            raise BrokerNotReady(reason="it carries too many tunnels")
        self._callers.append(caller)
        try:
            yield
        finally:
            self._callers.remove(caller)

    async def _connect(
        self, first: TunnelRequest | None
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        members = self._broker.metadata().brokers
        if first is None or first.data or first.broker_id not in members:
            raise InvalidRequest(reason="a tunnel must begin with only the id of a member of the cluster")
        member = members[first.broker_id]
        is_own = first.broker_id == self._broker.options.broker_id
        address = self._own_address if is_own else client_port_of(member.address, member.peer_address)
        host, _, port = address.rpartition(":")
        return await asyncio.open_connection(host.strip("[]"), port, limit=PIECE_BYTES)


def client_port_of(advertised: str, peer_address: str) -> str:
    """Where to reach another member. If it advertises loopback, that means its own host, not this one."""
    if peer_address and _is_loopback(advertised) and not _is_loopback(peer_address):
        return f"{peer_address.rpartition(':')[0]}:{advertised.rpartition(':')[2]}"
    return advertised


def _host_of(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _is_loopback(address: str) -> bool:
    try:
        return ip_address(_host_of(address)).is_loopback
    except ValueError:
        return _host_of(address) == "localhost"


async def _read(context: Context) -> TunnelRequest | None:
    data: object = await context.read()
    return parse(TunnelRequest, data, _REQUEST_BYTES_MAX) if isinstance(data, bytes) else None


async def _up(context: Context, writer: asyncio.StreamWriter) -> None:
    while True:
        async with asyncio.timeout(IDLE_SECONDS):
            if (request := await _read(context)) is None:
                return
            writer.write(request.data)
            await writer.drain()


async def _down(reader: asyncio.StreamReader, context: Context) -> None:
    await context.write(TunnelResponse().SerializeToString())
    while True:
        async with asyncio.timeout(IDLE_SECONDS):
            if not (data := await reader.read(PIECE_BYTES)):
                return
            await context.write(TunnelResponse(data=data).SerializeToString())
