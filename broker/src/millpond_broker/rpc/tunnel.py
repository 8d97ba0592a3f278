"""Carries the bytes of an admitted client to the client port of a member that it cannot reach itself (rule
N3).

A tunnel carries no identity: TLS and credentials inside it are the client's own. Before the first byte, this
broker tells the member whose connection it is (`cluster/tunnel_ends.py`). `rpc/server.py` registers
`Tunnels.serve` as the method `Tunnel` of MetadataService.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from typing import Final, TypeAlias

from millpond.v1.metadata_pb2 import TunnelRequest, TunnelResponse
from millpond.wire.addresses import join_address
from millpond.wire.errors import BrokerNotReady, InvalidRequest
from millpond_broker.access.context import current
from millpond_broker.access.identity import address_key
from millpond_broker.broker import Broker
from millpond_broker.cluster.tunnel_ends import NOTICE_SECONDS
from millpond_broker.core.metadata.image import BrokerImage
from millpond_broker.peers.control_messages import Failed, TunnelNotice
from millpond_broker.rpc.calls import Context, parse

HELD_PER_FREE: Final = 3
"""One user at one address gets no more tunnels once it has this many for each one that is still free. So no
user can take them all."""
CONNECTION_TUNNELS_MAX: Final = 32
"""How many tunnels one connection of a client may have."""
PIECE_BYTES: Final = 64 << 10
"""The most data in one message. The next piece is not read until this one has found room."""
OPEN_SECONDS: Final = 5.0
"""How long it may take to name the member and to connect to it."""
CONNECT_SECONDS: Final = 1.5
"""How long one address of the member may take if there is another."""
IDLE_SECONDS: Final = 60.0
"""How long a direction may stand still. Clients ping every 10 s."""
_REQUEST_BYTES_MAX: Final = PIECE_BYTES + 16
_LOOPBACK_OF: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - nothing is bound here
"""By each wildcard on which a broker may listen: the loopback address at which it is then reached."""

Locate: TypeAlias = Callable[[int, str], str]
"""Takes a member's id and its peer address, and returns the host:port behind that address, or an empty
text.
"""


class Tunnels:
    """The tunnels through one broker: at most `count_max`."""

    def __init__(self, broker: Broker, count_max: int = 0, locate: Locate | None = None) -> None:
        self._broker = broker
        self._free = count_max
        self._locate = locate
        self._others = broker.new_others()
        self._held: Counter[object] = Counter()
        """The open tunnels, counted once by their connection and once by their user and its address."""
        self._stopped = asyncio.Event()

    def start(self, listen: str, port: int) -> None:
        """Note where this broker listens."""
        self._broker.tunnel_ends.listen = f"{_host_of(listen)}:{port}"

    def stop(self) -> None:
        """End all tunnels, so that they do not hold up the end of the broker."""
        self._stopped.set()

    async def close(self) -> None:
        """End the streams to other brokers."""
        await self._others.close()

    async def serve(self, context: Context) -> None:
        """Serve one tunnel until either end closes. Raises InvalidRequest and BrokerNotReady."""
        peer = context.peer()
        if self._broker.tunnel_ends.origin_of(peer) != peer:
            raise InvalidRequest(reason="a tunnel cannot begin inside another")
        with self._counted(peer, current().principal.name):
            try:
                async with asyncio.timeout(OPEN_SECONDS):
                    member = self._member(await _read(context))
                    reader, writer = await _connect(await self._addresses_of(member))
            except (OSError, UnicodeError):
                raise BrokerNotReady(reason="it cannot reach the other end of the tunnel") from None
            try:
                host, port, *_ = writer.get_extra_info("sockname")
                notice = TunnelNotice(join_address(host, port), peer)
                await self._notify(member, notice)
                async with asyncio.TaskGroup() as group:
                    tasks = [
                        group.create_task(_copy_to_member(context, writer)),
                        group.create_task(_copy_to_client(reader, context)),
                        group.create_task(self._repeat(member, notice)),
                        group.create_task(self._stopped.wait()),
                    ]
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                    for task in tasks:
                        task.cancel()
            except ExceptionGroup as failed:
                first = failed.exceptions[0]
                if not isinstance(first, OSError):  # a broken connection or a time-out only ends the tunnel
                    raise first from None
            finally:
                writer.transport.abort()

    @contextmanager
    def _counted(self, peer: str, name: str) -> Iterator[None]:
        """Count a tunnel of this connection and principal until the block ends. Raises BrokerNotReady."""
        held = self._held
        user = (address_key(peer), name)
        if held[user] >= HELD_PER_FREE * self._free or held[peer] >= CONNECTION_TUNNELS_MAX:
            raise BrokerNotReady(reason="it carries too many tunnels")
        self._free -= 1
        held.update((peer, user))
        try:
            yield
        finally:
            self._free += 1
            for key in peer, user:
                held[key] -= 1
                if not held[key]:
                    del held[key]

    def _member(self, first: TunnelRequest | None) -> BrokerImage:
        """Return the member that a tunnel's first request names. Raises InvalidRequest."""
        members = self._broker.metadata().brokers
        if first is not None and not first.data:
            member = members.get(first.broker_id)
            if member is not None:
                return member
        raise InvalidRequest(reason="a tunnel must begin with only the id of a member of the cluster")

    async def _addresses_of(self, member: BrokerImage) -> list[str]:
        """Return the addresses at which to try a member's client port, in order."""
        listen = await self._notify(member, TunnelNotice("", ""))
        if member.broker_id == self._broker.options.broker_id:
            host, _, port = listen.rpartition(":")
            return [f"{_LOOPBACK_OF.get(host, host)}:{port}"]
        # An address that several brokers advertise is a balancer's, and may lead to any of them.
        brokers = self._broker.metadata().brokers.values()
        is_shared = sum(broker.address == member.address for broker in brokers) > 1
        advertised = "" if is_shared else member.address
        peer_address = ""
        if self._locate:
            peer_address = self._locate(member.broker_id, member.peer_address)
        return client_ports_of(advertised, listen, peer_address)

    async def _notify(self, member: BrokerImage, notice: TunnelNotice) -> str:
        """Give a member a notice, and return where it listens. Raises BrokerNotReady."""
        if member.broker_id == self._broker.options.broker_id:
            answer = self._broker.tunnel_ends.answer(notice)
            if isinstance(answer, Failed):
                raise BrokerNotReady(reason=answer.reason)
            return answer.reply.decode()
        if member.is_lost:
            raise BrokerNotReady(reason=f"broker {member.broker_id} is down")
        return (await self._others.ask(member.broker_id, notice)).decode()

    async def _repeat(self, member: BrokerImage, notice: TunnelNotice) -> None:
        """Repeat a notice, so that it stays valid. If that keeps failing, raises TimeoutError before the
        notice expires.
        """
        seconds = NOTICE_SECONDS - OPEN_SECONDS
        async with asyncio.timeout(seconds) as limit:
            while True:
                await asyncio.sleep(NOTICE_SECONDS / 3)
                with suppress(BrokerNotReady):
                    await self._notify(member, notice)
                    limit.reschedule(asyncio.get_running_loop().time() + seconds)


def client_ports_of(advertised: str, listen: str, peer_address: str) -> list[str]:
    """Return the addresses at which to try another member's client port, in order.

    `listen` is where that port is bound, and `peer_address` where brokers reach the member. A loopback
    address of the member leads to it only if the two brokers are peers over the loopback.
    """
    addresses = []
    if advertised and not _is_loopback(advertised):
        addresses.append(advertised)
    listens_everywhere = _host_of(listen) in _LOOPBACK_OF
    if listens_everywhere:
        if peer_address:
            _, _, port = listen.rpartition(":")
            addresses.append(f"{_host_of(peer_address)}:{port}")
    elif not _is_loopback(listen) or _is_loopback(peer_address):
        addresses.append(listen)
    return list(dict.fromkeys(addresses))


async def _connect(addresses: list[str]) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first of the addresses that answers. The caller's time-out bounds the last attempt."""
    for address in addresses:
        seconds = None if address == addresses[-1] else CONNECT_SECONDS
        _, _, port = address.rpartition(":")
        with suppress(OSError):
            async with asyncio.timeout(seconds):
                return await asyncio.open_connection(_host_of(address), port, limit=PIECE_BYTES)
    raise ConnectionRefusedError


def _host_of(address: str) -> str:
    """Unlike `split_address`, this accepts IPv6 without brackets, which is how members send `listen`."""
    return address.rpartition(":")[0].strip("[]")


def _is_loopback(address: str) -> bool:
    try:
        return ip_address(_host_of(address)).is_loopback
    except ValueError:
        return _host_of(address) == "localhost"


async def _read(context: Context) -> TunnelRequest | None:
    data: object = await context.read()
    if not isinstance(data, bytes):
        return None  # the client has half-closed the stream
    return parse(TunnelRequest, data, _REQUEST_BYTES_MAX)


async def _copy_to_member(context: Context, writer: asyncio.StreamWriter) -> None:
    while True:
        async with asyncio.timeout(IDLE_SECONDS):
            request = await _read(context)
            if request is None:
                return
            writer.write(request.data)
            await writer.drain()


async def _copy_to_client(reader: asyncio.StreamReader, context: Context) -> None:
    await context.write(TunnelResponse().SerializeToString())  # tells the client that the tunnel is open
    while True:
        async with asyncio.timeout(IDLE_SECONDS):
            data = await reader.read(PIECE_BYTES)
            if not data:
                return
            await context.write(TunnelResponse(data=data).SerializeToString())
