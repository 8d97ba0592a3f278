"""Links between voters that go on without gRPC, and those that cannot."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from millpond_broker.rpc.peers import voter_connection, voter_direct
from millpond_broker.rpc.peers.frames import MESSAGE_BYTES_MAX
from tests.integration.peers.voters import Recorder
from tests.integration.streams.brokers import Broker, encryption
from tests.integration.streams.conftest import MakeBroker
from tests.support.waiting import until


class Voter:
    """The links on a broker's port, and what they have told."""

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.told = Recorder(broker.id)
        self.links: Any = broker.port.links(self.told)

    async def connect(self, other: Voter) -> None:
        self.links.connect(other.broker.id, other.broker.address)
        await until(lambda: self.told.linked(other.broker.id))

    def has_moved(self, peer: int) -> bool:
        connection = self.links._links[peer]._connection
        return connection is not None and connection._has_left_grpc


MakeVoter = Callable[..., Awaitable[Voter]]


@pytest.fixture
async def voter(broker: MakeBroker) -> AsyncIterator[MakeVoter]:
    made: list[Voter] = []

    async def make(broker_id: int, **options: Any) -> Voter:
        made.append(Voter(await broker(broker_id, **options)))
        return made[-1]

    yield make
    for one in made:
        await asyncio.to_thread(one.links.close)
        assert one.told.mistakes == []


async def moved_link(voter: MakeVoter) -> tuple[Voter, Voter]:
    one, two = await voter(1), await voter(2)
    await one.connect(two)
    await until(lambda: one.has_moved(2))
    return one, two


@pytest.mark.everyday
@pytest.mark.parametrize("has_tls", [False, True])
async def test_messages_keep_their_order_while_a_link_moves(
    voter: MakeVoter, tmp_path, has_tls: bool
) -> None:
    options = {"encryption": encryption(tmp_path)} if has_tls else {}
    one, two = await voter(1, **options), await voter(2, **options)
    sent: list[bytes] = []

    def send_until_moved() -> None:
        one.told.wait(lambda: one.told.linked(2))
        while not one.has_moved(2):
            sent.append(b"%d" % len(sent))
            one.links.send(2, sent[-1:])
            two.told.wait(lambda: len(two.told.got(1)) >= len(sent) - 20)

    await asyncio.gather(asyncio.to_thread(send_until_moved), one.connect(two))
    for size in (0, 1, 60_000, 5 << 20, 2, *[60_000] * 200, 3):
        sent.append(os.urandom(size))
        one.links.send(2, sent[-1:])
    await until(lambda: len(two.told.got(1)) == len(sent))
    assert two.told.got(1) == sent
    assert one.told.events == [("connected", 2)]


async def test_the_largest_message_passes_a_direct_connection(voter: MakeVoter) -> None:
    one, two = await moved_link(voter)
    sent = [b"before", bytes(MESSAGE_BYTES_MAX), b"after"]
    one.links.send(2, sent)
    await until(lambda: len(two.told.got(1)) == len(sent))
    assert two.told.got(1) == sent


@pytest.mark.parametrize("why", ["opener", "server", "closed port", "somebody else", "silence"])
async def test_a_link_that_cannot_move_works_on_grpc(voter: MakeVoter, why: str) -> None:
    one = await voter(1, direct_port=-1 if why == "opener" else 0)
    two = await voter(2, direct_port=-1 if why == "server" else 0)
    offered = two.broker.streams.direct_port
    with socket.create_server(("127.0.0.1", 0)) as silent, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        if why == "closed port":
            offered.port = closed.getsockname()[1]
        elif why == "somebody else":
            offered.port = one.broker.streams.direct_port.port
        elif why == "silence":
            offered.port = silent.getsockname()[1]
        await one.connect(two)
        one.links.send(2, [b"at once"])
        await until(lambda: two.told.got(1) == [b"at once"])
        await until(lambda: not any(each.name.endswith("-direct") for each in threading.enumerate()))
    one.links.send(2, [b"later"])
    await until(lambda: two.told.got(1) == [b"at once", b"later"])
    assert not one.has_moved(2)
    assert one.told.events == [("connected", 2)]


@pytest.mark.parametrize("closed", ["links", "port"])
async def test_an_idle_opener_learns_that_its_peer_has_closed(voter: MakeVoter, closed: str) -> None:
    one, two = await moved_link(voter)
    await (
        asyncio.to_thread(two.links.close) if closed == "links" else two.broker.streams.direct_port.close()
    )
    await until(lambda: one.told.count("disconnected", 2) == 1)


async def test_a_link_ends_if_its_peer_gives_no_sign_of_life(
    voter: MakeVoter, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await moved_link(voter)
    monkeypatch.setattr(voter_direct, "SILENT_MS_MAX", 100)
    monkeypatch.setattr(voter_direct, "SIGN_SECONDS", 600.0)
    await until(lambda: one.told.count("connected", 2) >= 2)
    assert two.told.got(1) == []


async def test_a_link_ends_if_its_peer_does_not_read(
    voter: MakeVoter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(voter_direct, "SILENT_MS_MAX", 600_000)
    monkeypatch.setattr(voter_connection, "STALL_SECONDS_MAX", 0.3)
    one, two = await moved_link(voter)
    released = threading.Event()
    two.told.take = lambda _peer, _message: released.wait()
    try:
        one.links.send(2, [b"taken", bytes(MESSAGE_BYTES_MAX)])
        await until(lambda: one.told.count("disconnected", 2) == 1)
    finally:
        released.set()


async def test_a_link_ends_if_the_voter_has_no_room(voter: MakeVoter) -> None:
    one, two = await moved_link(voter)
    two.told.take = lambda _peer, _message: False
    one.links.send(2, [b"too much"])
    await until(lambda: one.told.count("connected", 2) == 2)


async def test_a_ticket_opens_one_connection(voter: MakeVoter) -> None:
    one, two = await moved_link(voter)
    port = two.broker.streams.direct_port
    (ticket,) = port._link_offers
    reader, writer = await asyncio.open_connection("127.0.0.1", port.port)
    writer.write(ticket)
    assert await reader.read() == b""
    writer.close()
    one.links.send(2, [b"still"])
    await until(lambda: two.told.got(1) == [b"still"])


def test_a_broken_link_with_tls_does_not_end_the_next_one_of_its_thread(tmp_path) -> None:
    """Only some builds of Python and OpenSSL keep the error."""
    contexts = encryption(tmp_path)
    serving, opening = contexts.peer_context(is_server=True), contexts.peer_context(is_server=False)
    proven = SimpleNamespace(key=bytes(32), answers_key=bytes(32))

    def link(opened: ExitStack):
        with socket.create_server(("127.0.0.1", 0)) as port, ThreadPoolExecutor(2) as pool:
            near = socket.create_connection(port.getsockname())
            opener = pool.submit(opening.wrap_socket, near, server_hostname="127.0.0.1")
            server = pool.submit(serving.wrap_socket, port.accept()[0], server_side=True)
        receiver = voter_direct.DirectReceiver(proven)
        opened.callback(receiver.close)
        assert receiver.take(server.result())
        return opened.enter_context(opener.result()), receiver

    def signs_until_the_end(opener, receiver) -> bytes:
        opener.recv(4096)  # the receipt
        signs = opener.recv(1) + opener.recv(1)
        receiver.interrupt()
        return signs

    with ExitStack() as opened, ThreadPoolExecutor(1) as pool, pytest.MonkeyPatch.context() as patch:
        patch.setattr(voter_direct, "SIGN_SECONDS", 0.01)
        for opener, receiver in [link(opened), link(opened)]:
            opener.settimeout(5)
            signs = pool.submit(signs_until_the_end, opener, receiver)
            assert list(receiver.messages()) == []
            assert signs.result() == b".."
