"""Paths to a healthy broker that are slow to open, or fall silent (rule N4)."""

import asyncio
from contextlib import suppress

import grpc.aio
import pytest

import millpond
from millpond._runtime import process
from millpond._streams.frame_socket import connect
from millpond._transport.connection import channel, stream_pump
from millpond._transport.connection.http2 import session
from millpond._transport.gateways import writing
from millpond.errors import BrokerNotReady, MillpondError
from millpond.wire.errors import Outcome
from millpond.wire.records.header import HEADER_BYTES
from millpond_broker.serving.produce import ProduceSession
from tests.support.served_broker import serving
from tests.support.waiting import WAIT_SECONDS, until

pytestmark = pytest.mark.proofs

PING_FRAME = b"\0\0\x08\x06\0\0\0\0\0"


class Path:
    """Carries the connections of clients to a broker."""

    def __init__(self, served):
        self.served, self.opening_seconds = served, 0.0
        self.connections, self.silent, self.sent = {}, [], bytearray()

    def fall_silent(self):
        """As a NAT that has forgotten the connections so far."""
        self.silent = list(self.connections)

    async def serve(self, reader, writer):
        me = asyncio.current_task()
        self.connections[me] = writer

        async def carry(source, sink):
            with suppress(OSError):
                while data := await source.read(1 << 16):
                    self.sent += data if source is reader else b""
                    if me not in self.silent:
                        sink.write(data)
            sink.close()

        await asyncio.sleep(self.opening_seconds)
        far_reader, far_writer = await asyncio.open_connection(*self.served.address.split(":"))
        await asyncio.gather(carry(reader, far_writer), carry(far_reader, writer))


@pytest.fixture(params=["grpc", "forked"])
async def path(request, tmp_path, monkeypatch):
    async with serving(tmp_path) as served:
        async with millpond.connect(served.address) as client:
            await client.admin.create_topic("t", partitions=1)
        made, real = Path(served), grpc.aio.insecure_channel
        async with await asyncio.start_server(made.serve, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            monkeypatch.setattr(process, "is_grpc_usable", request.param == "grpc")
            monkeypatch.setattr(
                grpc.aio, "insecure_channel", lambda _, **how: real(f"127.0.0.1:{port}", **how)
            )
            monkeypatch.setattr(session, "connect", lambda *_, **__: connect("127.0.0.1", port))
            change_options(monkeypatch, keepalive_time_ms=3_600_000)
            monkeypatch.setattr(session, "KEEPALIVE_SECONDS", 3600.0)
            yield made
            server.close()
            for writer in made.connections.values():
                writer.close()
            await until(lambda: all(each.done() for each in made.connections))


def change_options(monkeypatch, **changed):
    options = dict(channel._OPTIONS) | {f"grpc.{name}": value for name, value in changed.items()}
    monkeypatch.setattr(channel, "_OPTIONS", tuple(options.items()))


def client_of(path):
    return millpond.connect(path.served.address, direct=False, timeout=WAIT_SECONDS)


async def test_a_handshake_may_take_longer_than_calls_wait_for_it(path, monkeypatch):
    change_options(monkeypatch, min_reconnect_backoff_ms=100, max_reconnect_backoff_ms=100)
    monkeypatch.setattr(session, "CONNECT_SECONDS", 0.1)
    path.opening_seconds = 0.6
    async with client_of(path) as client, client.producer() as producer:
        assert (await producer.send("t", b"x")).offset == 0


@pytest.mark.parametrize("words", ["tcp handshaker shutdown", "Handshake read failed (Endpoint closing)"])
async def test_the_time_may_also_run_out_during_tcp_or_tls(words):
    link = channel.Link("127.0.0.1:1", "tests", lambda: None)
    details = f"failed to connect to all addresses; last error: {words}"
    link.error_of(grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, None, None, details), "Watch")
    await link.close()
    assert link._is_late


async def test_a_busy_connection_gets_no_ping_whose_answer_would_wait_behind_data(path):
    async with client_of(path) as client, client.producer() as producer, client.consumer("t") as consumer:
        await producer.send("t", b"x" * 200_000)
        await anext(consumer)
        assert PING_FRAME not in path.sent


async def test_a_producer_leaves_a_silent_connection_for_a_new_one(path, monkeypatch):
    monkeypatch.setattr("millpond._core.producer.sender.SenderOptions.stall_s", 1000.0)
    monkeypatch.setattr("millpond._transport.producer.stream.PROBE_SECONDS", 0.02)
    monkeypatch.setattr(channel, "SILENT_SECONDS", 0.1)
    async with client_of(path) as client, client.producer() as producer:
        await producer.send("t", b"x")
        path.fall_silent()
        async with asyncio.timeout(WAIT_SECONDS):
            assert (await producer.send("t", b"y")).offset == 1


async def test_a_broker_without_room_is_not_taken_for_silent(path, monkeypatch):
    monkeypatch.setattr("millpond._transport.producer.stream.PROBE_SECONDS", 0.02)
    monkeypatch.setattr("millpond_broker.rpc.streams.SIGN_SECONDS", 0.02)
    probe, results, room = stream_pump.StreamPump.probe, [], asyncio.Event()
    monkeypatch.setattr(stream_pump.StreamPump, "probe", lambda pump: results.append(probe(pump)) or True)
    monkeypatch.setattr(ProduceSession, "has_room", lambda _: room.is_set())
    monkeypatch.setattr(ProduceSession, "room", lambda _: room.wait())
    async with client_of(path) as client, client.producer() as producer:
        delivery = await producer.enqueue("t", b"x")
        try:
            await until(lambda: any(results[2 * stream_pump.GRPC_PROBES_MAX :]))
        finally:
            room.set()
        await delivery


async def test_a_gateway_gives_a_silent_stream_up(path, monkeypatch):
    monkeypatch.setattr(writing, "REPLACED_SECONDS", 0.01)
    async with client_of(path) as client, asyncio.timeout(WAIT_SECONDS):
        writer, topic = writing.BatchWriter(client.connection), client.connection.view.topics["t"]
        with pytest.raises(MillpondError):
            await writer.write(topic, 0, bytes(HEADER_BYTES), "all")  # any answer will do
        monkeypatch.setattr(writing, "PROBE_SECONDS", 0.02)
        path.fall_silent()
        with pytest.raises(BrokerNotReady, match="silent") as raised:
            await writer.write(topic, 0, bytes(HEADER_BYTES), "all")
        assert raised.value.outcome is Outcome.UNKNOWN
