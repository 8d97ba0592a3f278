"""Streams move to direct connections without losing order, and stay on gRPC where they cannot (rule N5)."""

import asyncio
import gc
import os
import signal
import socket
import urllib.request

import pytest

import millpond
from millpond._streams.frame_socket import FrameSocket, connect, framed
from millpond._streams.notices import TICKET_BYTES
from millpond._transport.connection import channel, stream_pump
from millpond.errors import Forbidden, InvalidConfig
from millpond.testing import LocalCluster
from millpond_broker.rpc.streams import OFFER_AFTER_MESSAGES, Stream
from millpond_broker.serving.produce import ProduceSession
from tests.support.served_broker import serving
from tests.support.waiting import until

ENOUGH = 2 * OFFER_AFTER_MESSAGES


@pytest.fixture
async def served(tmp_path):
    async with serving(tmp_path) as made:
        async with millpond.connect(made.address) as client:
            await client.admin.create_topic("t", partitions=1)
        yield made


def moved(served):
    return served.broker.metrics.direct_streams


async def send_some(producer):
    return [(await producer.send("t", b"x")).offset for _ in range(ENOUGH)]


async def test_records_of_any_size_keep_their_order_while_both_streams_move(served):
    values = [b"%d" % number * (1 + (number % 7 == 0) * 30_000) for number in range(600)]
    async with (
        millpond.connect(served.address) as client,
        client.producer() as producer,
        client.consumer("t") as consumer,
    ):
        for number, value in enumerate(values):
            delivery = await producer.enqueue("t", value)
            await (delivery if number % 5 == 0 else asyncio.sleep(0))
        await producer.flush()
        assert [(await anext(consumer)).value for _ in values] == values
        await until(lambda: moved(served) == 2)
    await until(lambda: moved(served) == 0)


async def test_a_worker_moves_and_settles_every_job(served):
    async with (
        millpond.connect(served.address) as client,
        client.producer() as producer,
        client.worker("t", group="g") as worker,
    ):
        for offset in range(3 * ENOUGH):
            await producer.send("t", b"x")
            message = await anext(worker)
            assert (message.offset, message.attempt) == (offset, 1)
            await message.ack()
        assert moved(served) == 2


async def test_a_direct_connection_that_breaks_loses_and_doubles_nothing(served, monkeypatch):
    monkeypatch.setattr(stream_pump, "DIRECT_AGAIN_SECONDS", 0.0)
    async with millpond.connect(served.address) as client, client.producer() as producer:
        offsets = []
        for _ in range(3):
            offsets += await send_some(producer)
            await until(lambda: moved(served) == 1)
            offsets += await send_some(producer)
            served.syncs.hold()
            delivery = producer.send_nowait("t", b"x")
            await until(lambda: served.syncs.waiting)
            for each in gc.get_objects():
                if type(each) is FrameSocket and not each.is_closed:
                    each.connection.shutdown(socket.SHUT_RDWR)
                    break
            served.syncs.release()
            offsets.append((await delivery).offset)
        assert offsets == list(range(len(offsets)))


async def directly(producer):
    """Send until both directions have moved. Returns the stream, and the last offset."""
    while True:
        offset = (await send_some(producer))[-1]
        for each in gc.get_objects():
            if type(each) is stream_pump.StreamPump and each._direct_ended and not each._socket.is_closed:
                return each, offset


async def test_a_silent_direct_connection_is_left_without_waiting_for_the_stall(served, monkeypatch):
    monkeypatch.setattr("millpond._core.producer.sender.SenderOptions.stall_s", 1000.0)
    monkeypatch.setattr("millpond._transport.producer.stream.PROBE_SECONDS", 0.02)
    async with millpond.connect(served.address) as client, client.producer() as producer:
        pump, offset = await directly(producer)
        pump._socket.pause()
        assert (await producer.send("t", b"x")).offset == offset + 1


@pytest.mark.parametrize("is_full", [False, True])
async def test_a_broker_that_waits_for_its_disk_keeps_the_direct_connection(served, monkeypatch, is_full):
    monkeypatch.setattr("millpond._transport.producer.stream.PROBE_SECONDS", 0.02)
    monkeypatch.setattr("millpond_broker.rpc.streams.SIGN_SECONDS", 0.02)
    async with millpond.connect(served.address) as client, client.producer() as producer:
        pump, _ = await directly(producer)
        probe, results, room = pump.probe, [], asyncio.Event()
        pump.probe = lambda: results.append(probe()) or True
        if is_full:
            monkeypatch.setattr(ProduceSession, "has_room", lambda _: room.is_set())
            monkeypatch.setattr(ProduceSession, "room", lambda _: room.wait())
        served.syncs.hold()
        delivery = producer.send_nowait("t", b"x")
        await until(lambda: len(results) > 2 * stream_pump.PROBES_MAX)
        served.syncs.release()
        room.set()
        await delivery
        del pump.probe
        assert all(results)


@pytest.mark.parametrize("sender", ["client", "broker"])
async def test_a_part_of_a_frame_is_a_sign_of_life(served, monkeypatch, sender):
    async with millpond.connect(served.address) as client, client.producer() as producer:
        pump, _ = await directly(producer)
        monkeypatch.setattr("millpond_broker.rpc.streams.SIGN_SECONDS", 0.0)
        end, before = pump._socket, pump.progress_at
        if sender == "broker":
            ends = (each._socket for each in gc.get_objects() if type(each) is Stream)
            end = next(each for each in ends if each is not None and not each.is_closed)
        end.send_unframed((1 << 20).to_bytes(4, "big"))
        await until(lambda: end.send_unframed(b"x") or pump.progress_at > before)
        end.close()


async def test_a_stream_does_not_wait_for_a_port_that_never_answers(served, monkeypatch):
    tried = asyncio.Event()

    async def dropped(*_):
        tried.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(channel, "connect", dropped)
    async with millpond.connect(served.address) as client, client.producer() as producer:
        await send_some(producer)
        await until(tried.is_set)
        assert await send_some(producer) == list(range(ENOUGH, 2 * ENOUGH))
        assert moved(served) == 0


async def test_a_stream_that_has_moved_is_freed_without_the_garbage_collector(served):
    gc.collect()
    earlier = {each for each in gc.get_objects() if type(each) is stream_pump.StreamPump}
    gc.disable()
    try:
        async with millpond.connect(served.address) as client, client.producer() as producer:
            await send_some(producer)
            await until(lambda: moved(served) == 1)
            await send_some(producer)
        assert {each for each in gc.get_objects() if type(each) is stream_pump.StreamPump} <= earlier
    finally:
        gc.enable()


async def test_a_full_socket_that_does_not_raise_leaves_the_event_loop_free():
    turns = []

    class Full(socket.socket):
        def send(self, _data):
            assert not turns, "written again within one turn of the loop"
            turns.append(asyncio.get_running_loop().call_soon(turns.clear))
            return 0

    ours, theirs = socket.socketpair()
    with theirs:
        frames = FrameSocket(Full(fileno=ours.detach()), 100)
        frames.send(b"x")
        await asyncio.sleep(0.01)
        assert not frames.is_closed
        frames.close()


async def test_the_peer_notices_the_end_although_a_forked_child_has_the_socket_too():
    ours, theirs = socket.socketpair()
    with theirs, socket.socket(fileno=os.dup(ours.fileno())):
        FrameSocket(ours, 100).close()
        assert theirs.recv(1, socket.MSG_DONTWAIT) == b""


async def test_streams_stay_on_grpc_in_a_program_that_sigpipe_would_end(served):
    before = signal.signal(signal.SIGPIPE, lambda *_: None)
    try:
        async with millpond.connect(served.address) as client, client.producer() as producer:
            await send_some(producer)
            assert not served.server._direct._offers
    finally:
        signal.signal(signal.SIGPIPE, before)


@pytest.mark.parametrize("how", ["argument", "variable", "another port"])
async def test_streams_stay_on_grpc_if_asked_or_behind_a_proxy(served, monkeypatch, how):
    if how == "variable":
        monkeypatch.setenv("MILLPOND_DIRECT", "0")
    if how == "another port":
        monkeypatch.setattr(channel, "wish", lambda *_, **__: "1")
    async with (
        millpond.connect(served.address, direct=False if how == "argument" else None) as client,
        client.producer() as producer,
    ):
        await send_some(producer)
        assert not served.server._direct._offers


def test_a_variable_that_is_neither_on_nor_off_is_refused(monkeypatch):
    monkeypatch.setenv("MILLPOND_DIRECT", "perhaps")
    with pytest.raises(InvalidConfig, match="MILLPOND_DIRECT"):
        millpond.connect()


@pytest.mark.parametrize("greeting", [bytes(TICKET_BYTES), b"", bytes(1000)])
async def test_a_connection_without_a_ticket_is_closed(served, greeting):
    stranger = await framed(await connect("127.0.0.1", served.server._direct._port), 100, None)
    stranger.send(greeting)
    with pytest.raises(ConnectionResetError):
        await stranger.receive()


async def test_streams_with_tls_and_a_token_move_too():
    def count():
        with urllib.request.urlopen(f"http://{cluster.http_address()}/metrics") as answer:
            return next(
                float(line.split()[1]) for line in answer if line.startswith(b"millpond_direct_streams")
            )

    values = [bytes([number]) * (1 + number * 4001) for number in range(100)]
    async with (
        LocalCluster(secure=True) as cluster,
        cluster.client() as client,
        client.producer() as producer,
    ):
        await client.admin.create_topic("t", partitions=1)
        async with client.consumer("t") as consumer:
            for value in values:
                await producer.send("t", value)
                assert (await anext(consumer)).value == value
            await until(lambda: count() == 2)


async def test_errors_lack_the_prefix_of_a_tenant_whoever_has_started_the_sync():
    async with LocalCluster(config={"security.required": True}) as cluster, cluster.client() as client:
        await client.admin.add_members("tenant:acme", "bob")
        for topic in ("acme.open", "acme.closed", "other"):
            await client.admin.create_topic(topic, partitions=1)
        await client.admin.add_rule("bob", "write", "topic:acme.open")
        await client.admin.add_rule("bob", "read", "topic:acme.closed")
        async with (
            cluster.client(token=await client.admin.create_token("bob")) as bob,
            bob.producer() as producer,
            client.producer() as other,
        ):
            for _ in range(4 * ENOUGH):
                written = other.send_nowait("other", b"x"), producer.send_nowait("open", b"x")
                with pytest.raises(Forbidden, match="topic:closed"):
                    await producer.send_nowait("closed", b"x")
                for delivery in written:
                    await delivery
