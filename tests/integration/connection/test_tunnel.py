"""A client that reaches only one address of a cluster (rule N3)."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from functools import partial

import grpc
import pytest

from millpond._platform.background import Tasks
from millpond._transport.connection import detours
from millpond._transport.connection.channel import WRITE_ERRORS, Link
from millpond._transport.connection.connection import METADATA
from millpond._transport.connection.stream_pump import StreamPump
from millpond._transport.producer.stream import PRODUCE
from millpond.testing import LocalCluster
from millpond.v1.metadata_pb2 import TunnelRequest
from millpond_broker.rpc.tunnel import CONNECTION_TUNNELS_MAX, PIECE_BYTES, client_ports_of
from tests.support.cluster import values

pytestmark = pytest.mark.proofs


async def test_records_cross_tunnels_with_tls_and_a_token_until_there_is_a_direct_way(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(detours, "DIRECT_AGAIN_SECONDS", 0.5)
    open_channel, go_through = Link._open, Link.go_through
    async with LocalCluster(3, secure=True, config={"security.required": True}) as cluster:
        blocked = cluster.bootstrap.split(",")[1:]
        returned = asyncio.Queue()

        def behind_a_firewall(link):
            address = link.address
            link.address = nowhere if address in blocked else address
            channel, link.address = open_channel(link), address
            return channel

        def noting_returns(link, dial):
            if link.is_tunnelled and dial is None:
                link._channel = open_channel(link)
                returned.put_nowait(link.address)
            go_through(link, dial)

        monkeypatch.setattr(Link, "_open", behind_a_firewall)
        monkeypatch.setattr(Link, "go_through", noting_returns)
        sent = [os.urandom(300_000) for _ in range(12)]
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            nowhere = f"127.0.0.1:{closed.getsockname()[1]}"
            async with asyncio.timeout(100), cluster.client() as client, client.producer() as producer:
                await client.admin.create_topic("far", partitions=3)
                for index, value in enumerate(sent[:9]):
                    await producer.send("far", value, partition=index % 3)
                assert sorted(await values(client, "far")) == sorted(sent[:9])
                far = next(each for each in client.connection.links.values() if each.is_tunnelled)
                stream = partial(StreamPump, Tasks("test"), far, PRODUCE, "Produce", print)
                async with stream() as repeatable, stream(may_break=False) as other:
                    blocked.clear()
                    while await returned.get() != far.address:
                        pass
                    assert (repeatable.call.done(), other.call.done()) == (True, False)
                for index, value in enumerate(sent[9:]):
                    await producer.send("far", value, partition=index)
                assert sorted(await values(client, "far")) == sorted(sent)
    assert caplog.text.count("using a tunnel") == 1


async def test_a_tunnel_leads_only_to_a_member_and_within_bounds() -> None:
    async def opened(broker):
        call = link.stream(METADATA, "Tunnel")
        with suppress(*WRITE_ERRORS):
            await call.write(TunnelRequest(broker_id=broker))
        await call.read()
        return call

    async def read_on(call):
        while await call.read() is not grpc.aio.EOF:
            pass

    async with LocalCluster() as cluster, asyncio.timeout(60):
        link = Link(cluster.bootstrap, "tests", lambda: None)
        try:
            with pytest.raises(grpc.aio.AioRpcError, match="id of a member"):
                await opened(77)
            call = await opened(1)
            await call.write(TunnelRequest(data=bytes(PIECE_BYTES + 100)))
            with pytest.raises(grpc.aio.AioRpcError, match="more than the limit"):
                await read_on(call)
            held = await asyncio.gather(*(opened(1) for _ in range(CONNECTION_TUNNELS_MAX)))
            with pytest.raises(grpc.aio.AioRpcError, match="too many tunnels"):
                await link.stream(METADATA, "Tunnel").read()
            assert not any(each.done() for each in held)
        finally:
            await link.close()


@pytest.mark.parametrize(
    ("advertised", "listen", "peer", "expected"),
    [
        ("127.0.0.1:9000", "0.0.0.0:7080", "peer:7071", ["peer:7080"]),
        ("public:9000", ":::7080", "peer:7071", ["public:9000", "peer:7080"]),
        ("", "192.0.2.2:7080", "peer:7071", ["192.0.2.2:7080"]),
        ("", "127.0.0.2:7080", "127.0.0.1:7071", ["127.0.0.2:7080"]),
        ("localhost:7080", "127.0.0.1:7080", "peer:7071", []),
    ],
)
def test_where_a_member_is_tried(advertised, listen, peer, expected) -> None:
    assert client_ports_of(advertised, listen, peer) == expected
