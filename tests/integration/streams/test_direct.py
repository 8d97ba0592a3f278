"""Streams that go on without gRPC, and those that cannot."""

from __future__ import annotations

import asyncio
import socket
import ssl
from pathlib import Path

import pytest

from millpond_broker.peers.port import Purpose, StreamClosed, deliver
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.peers.direct_port import SERVED_PER_PEER_MAX, TICKET_BYTES
from millpond_broker.rpc.peers.direct_stream import DirectStream
from millpond_broker.rpc.peers.stream import QUEUED_BYTES_MAX, RECEIVED_BYTES_MAX, GrpcPeerStream
from millpond_broker.rpc.ticket_port import GREETINGS_MAX
from tests.integration.streams.brokers import Broker, acknowledged, encryption, push, question, receive
from tests.integration.streams.conftest import MakeBroker
from tests.integration.streams.draining import taken_until_the_end
from tests.support.waiting import until


@pytest.mark.everyday
async def test_streams_with_many_small_messages_go_on_without_grpc(broker: MakeBroker) -> None:
    one, two = await broker(1), await broker(2)
    for purpose, direct in ((Purpose.REPLICATION, True), (Purpose.QUESTIONS, True), (Purpose.CONTROL, False)):
        near, far = await one.pair(two, purpose)
        assert isinstance(near, DirectStream) is isinstance(far, DirectStream) is direct
        assert (near.peer, far.peer) == (two.me, one.me)
    assert two.came.empty(), "the stream over gRPC was handed to nobody"
    await until(lambda: len(one.streams._dials) == 1)
    await until(lambda: len(two.streams._served) == 1)


@pytest.mark.parametrize("why", ["opener", "server", "closed port", "somebody else", "silence"])
async def test_where_no_direct_connection_is_possible_grpc_is_used(broker: MakeBroker, why: str) -> None:
    one = await broker(1, direct_port=-1 if why == "opener" else 0)
    two = await broker(2, direct_port=-1 if why == "server" else 0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        if why == "closed port":
            two.streams._direct.port = 1
        elif why == "somebody else":
            two.streams._direct.port = (await broker(3)).streams._direct.port
        elif why == "silence":
            two.streams._direct.port = silent.getsockname()[1]
        near = await one.open(two, Purpose.REPLICATION)
        assert isinstance(near, GrpcPeerStream)
        near.send(acknowledged(1))
        async with asyncio.timeout(5):
            far = await two.came.get()
        far.send(push(1, b"data"))
        assert (await receive(far, 1), await receive(near, 1)) == ([acknowledged(1)], [push(1, b"data")])


async def test_the_messages_of_one_slow_turn_share_a_frame(
    broker: MakeBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("millpond_broker.rpc.peers.direct_stream.TURN_SECONDS", 0.0)
    near, far = await (await broker(1)).pair(await broker(2), Purpose.REPLICATION)
    sent = [acknowledged(number) for number in range(50)]
    for _ in range(2):
        far.send(push(1, b"answer"))
        await receive(near, 1)
        before = near._outgoing._number
        for message in sent:
            near.send(message)
        assert near._outgoing._number == before + 2, "the first ones do not wait"
        assert await receive(far, len(sent)) == sent
        assert near._outgoing._number == before + 3


async def test_with_tls_the_direct_connection_has_it_too(broker: MakeBroker, tmp_path: Path) -> None:
    one, two = [await broker(number, encryption=encryption(tmp_path)) for number in (1, 2)]
    near, far = await one.pair(two, Purpose.REPLICATION)
    for end in (near, far):
        assert isinstance(end, DirectStream)
        assert isinstance(end._connection.connection, ssl.SSLSocket)
        assert end._connection.connection.getpeercert()
    sent = [push(number, bytes([number]) * size) for number, size in enumerate((0, 100, 5 << 20, 20_000, 1))]
    for message in sent:
        far.send(message)
    near.send(acknowledged(1))
    assert (await receive(near, len(sent)), await receive(far, 1)) == (sent, [acknowledged(1)])


@pytest.mark.parametrize("who", ["opener", "server"])
@pytest.mark.parametrize("why", ["another authority", "no tls", "optional"])
async def test_an_end_without_a_trusted_certificate_gets_no_direct_connection(
    broker: MakeBroker, tmp_path: Path, who: str, why: str
) -> None:
    one = await broker(1, encryption=encryption(tmp_path, is_optional=(who, why) == ("opener", "optional")))
    two = await broker(2, encryption=encryption(tmp_path, is_optional=(who, why) == ("server", "optional")))
    direct = (one if who == "opener" else two).streams._direct
    if why != "optional":
        direct._encryption = Encryption() if why == "no tls" else encryption(tmp_path / "x", trusts=tmp_path)
    near = await one.open(two, Purpose.REPLICATION)
    assert isinstance(near, GrpcPeerStream)
    near.send(acknowledged(1))
    async with asyncio.timeout(5):
        assert await receive(await two.came.get(), 1) == [acknowledged(1)]


async def test_the_certificate_of_a_direct_port_must_have_its_host(
    broker: MakeBroker, tmp_path: Path
) -> None:
    one = await broker(1, encryption=encryption(tmp_path))
    two = await broker(2, encryption=encryption(tmp_path), listen="127.0.0.2:0")
    tls = one.streams._direct._encryption.peer_context(is_server=False)
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        await asyncio.open_connection("127.0.0.2", two.streams._direct.port, ssl=tls)


async def test_strangers_at_the_port_learn_nothing_and_keep_nobody_out_for_long(broker: MakeBroker) -> None:
    one, two = await broker(1), await broker(2)
    near, far = await one.pair(two, Purpose.REPLICATION)
    address = "127.0.0.1", two.streams._direct.port
    for data in (b"x" * TICKET_BYTES, b"GET / HTTP/1.1\r\nHost: broker\r\n\r\n"):
        reader, writer = await asyncio.open_connection(*address)
        writer.write(data)
        async with asyncio.timeout(5):
            assert not await _rest(reader)
        writer.close()
    silent = [await asyncio.open_connection(*address) for _ in range(GREETINGS_MAX + 5)]
    assert isinstance(await one.open(two, Purpose.QUESTIONS), GrpcPeerStream)
    async with asyncio.timeout(10):
        for reader, writer in silent:
            assert not await _rest(reader)
            writer.close()
    far.send(push(1, b"still here"))
    assert await receive(near, 1) == [push(1, b"still here")]


async def _rest(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.read()
    except ConnectionResetError:
        return b""


async def test_bytes_that_are_no_frame_end_only_their_stream(broker: MakeBroker) -> None:
    one, two = await broker(1), await broker(2)
    bad, far = await one.pair(two, Purpose.QUESTIONS)
    good, good_far = await one.pair(two, Purpose.QUESTIONS)
    assert isinstance(bad, DirectStream)
    bad.send(question(1))
    assert await receive(far, 1) == [question(1)]
    bad._connection.connection.send(b"noise" * 100)
    for end in (far, bad):
        with pytest.raises(StreamClosed):
            await end.receive()
    good.send(question(2))
    assert await receive(good_far, 1) == [question(2)]


async def test_the_newest_direct_connections_of_a_peer_are_served(broker: MakeBroker) -> None:
    one, two = await broker(1), await broker(2)
    pairs = [await one.pair(two, Purpose.REPLICATION) for _ in range(SERVED_PER_PEER_MAX + 1)]
    for end in pairs[0]:
        with pytest.raises(StreamClosed):
            await end.receive()
    for near, far in pairs[1:]:
        near.send(acknowledged(1))
        assert await receive(far, 1) == [acknowledged(1)]


async def test_a_broker_that_closes_ends_its_direct_connections(broker: MakeBroker) -> None:
    one = await broker(1)
    two = Broker(2)
    await two.start()
    near, far = await one.pair(two, Purpose.REPLICATION)
    back, forth = await two.pair(one, Purpose.REPLICATION)
    await two.close()
    for end in (near, far, back, forth):
        with pytest.raises(StreamClosed):
            await end.receive()


@pytest.mark.parametrize("by", ["opener", "server"])
async def test_a_direct_stream_whose_other_end_takes_nothing_is_broken_off(
    broker: MakeBroker, by: str
) -> None:
    one, two = await broker(1), await broker(2)
    pair = await one.pair(two, Purpose.REPLICATION)
    sender, other = pair if by == "opener" else tuple(reversed(pair))
    data, sent = bytes(4 << 20), 0
    while not sender.reason:  # type: ignore[attr-defined]  # a direct one has it
        sender.send(push(sent, data))
        sent += 1
        await asyncio.sleep(0.001)
    assert QUEUED_BYTES_MAX < sent * len(data) < QUEUED_BYTES_MAX + 4 * RECEIVED_BYTES_MAX
    with pytest.raises(StreamClosed, match="no_room"):
        await sender.receive()
    assert await taken_until_the_end(other) < sent


@pytest.mark.parametrize("purpose", [Purpose.REPLICATION, Purpose.CONTROL], ids=["direct", "over grpc"])
async def test_messages_are_delivered_in_order_until_the_stream_ends(
    broker: MakeBroker, purpose: Purpose
) -> None:
    one, two = await broker(1), await broker(2)
    near, far = await one.pair(two, purpose)
    sent = [push(n, b"") if purpose is Purpose.REPLICATION else question(n) for n in range(1, 301)]
    for message in sent[:100]:
        far.send(message)
    taken = await near.receive()
    delivering = asyncio.create_task(deliver(near, taken.extend))
    for number, message in enumerate(sent[100:]):
        far.send(message)
        if number % 10 == 0:
            await asyncio.sleep(0)
    await until(lambda: len(taken) == 300)
    assert taken == sent
    far.close()
    with pytest.raises(StreamClosed):
        await delivering


async def test_a_mistake_in_taking_a_message_is_raised_to_whoever_takes_them(broker: MakeBroker) -> None:
    one, two = await broker(1), await broker(2)
    near, far = await one.pair(two, Purpose.REPLICATION)

    def take(messages: list[object]) -> None:
        raise ValueError(f"{len(messages)} too many")

    delivering = asyncio.create_task(deliver(near, take))
    far.send(push(1, b""))
    with pytest.raises(ValueError, match="1 too many"):
        await delivering
    far.send(push(2, b""))
    assert await receive(near, 1) == [push(2, b"")], "the stream itself is well"
