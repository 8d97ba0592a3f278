"""Tunnels behind a real relay, and what the brokers at their ends know and refuse (rule N3)."""

from __future__ import annotations

import asyncio
import os
import socket
import tomllib
from contextlib import asynccontextmanager, suppress
from functools import partial

import grpc
import pytest

import millpond
from millpond._local.up.checks import CONFIG
from millpond._platform.background import Tasks
from millpond._transport.admin import status
from millpond._transport.admin.schemas import ask_now
from millpond._transport.connection.channel import WRITE_ERRORS, Link
from millpond._transport.connection.connection import METADATA, NOTHING
from millpond._transport.connection.core_channels import LEFT_MAX
from millpond._transport.connection.tunnel import open_tunnel
from millpond._transport.gateways.writing import BatchWriter
from millpond.errors import BrokerNotReady, ClusterUnavailable
from millpond.testing import LocalCluster
from millpond.v1.metadata_pb2 import TunnelRequest
from millpond.wire.records.header import HEADER_BYTES
from millpond_broker.cluster import tunnel_ends
from millpond_broker.peers.control_messages import Failed, TunnelNotice
from millpond_broker.rpc import metadata, server, tunnel
from tests.support.cluster import values
from tests.support.proxy import Wire
from tests.support.served_broker import serving

pytestmark = pytest.mark.proofs

WAIT_SECONDS = 60


@asynccontextmanager
async def linked(address, entry=None, broker=1):
    link, tasks = Link(address, "tests", lambda: None), Tasks("tests")
    if entry is not None:
        link.go_through(partial(open_tunnel, lambda: entry, broker, tasks))
    try:
        async with asyncio.timeout(WAIT_SECONDS):
            yield link
    finally:
        await link.close()
        await tasks.stop()


async def opened(link):
    call = link.stream(METADATA, "Tunnel")
    with suppress(*WRITE_ERRORS):
        await call.write(TunnelRequest(broker_id=1))
    await call.read()
    return call


async def test_all_brokers_advertise_one_balancer(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(status, "ANSWER_SECONDS", WAIT_SECONDS)

    def listener(index):
        config = tomllib.loads((tmp_path / f"broker-{index + 1}" / CONFIG).read_text())
        return "127.0.0.1", int(config["broker"]["listen"].rpartition(":")[2])

    class Balancer(Wire):
        chosen = 0
        _target = property(lambda self: listener(self.chosen), lambda *_: None)

    with Balancer(None) as balancer:
        connect = partial(millpond.connect, balancer.address, timeout=WAIT_SECONDS)
        async with LocalCluster(
            3, data_dir=tmp_path, config={"broker.advertise": balancer.address}
        ) as cluster:
            async with connect() as client:
                found = await status.survey(client.connection, client.connection.deadline(None))
                assert (len(found.brokers), found.silent) == (3, {})
                await client.admin.create_topic("far", partitions=3)
                await client.admin.register_schema("far-value", {"type": "integer"})
            for balancer.chosen in 1, 0:  # at least one of them is not the registry
                async with connect() as client:
                    assert "far-value" in str(ask_now(client.connection, "List", {}, WAIT_SECONDS))
            async with linked(balancer.address) as entry, linked(balancer.address, entry, 2) as inner:
                with pytest.raises(grpc.aio.AioRpcError, match="inside another"):
                    await inner.stream(METADATA, "Tunnel").read()

            async with connect() as client:
                await client.admin.create_topic("unanswered", partitions=3)
                for partition in range(3):  # so that each leader is ready
                    async with client.producer() as producer:
                        await producer.send("unanswered", b"first", partition=partition)
                async with connect() as new, new.producer(acks="none") as producer:
                    await asyncio.gather(*(producer.send("unanswered", b"x", partition=n) for n in range(3)))
                async with asyncio.timeout(WAIT_SECONDS):
                    while sum((await client.admin.list_offsets("unanswered", at="end")).values()) != 6:
                        pass

            sent = []
            async with connect() as client, client.producer() as producer:

                async def send():
                    for partition in range(3):
                        sent.append(os.urandom(200_000))
                        await producer.send("far", sent[-1], partition=partition)

                await send()
                balancer.chosen = 1
                await asyncio.gather(cluster.aio.stop(0), send())
                await cluster.aio.restart(0)
                await send()
                balancer.chosen = 2
                cluster.kill(1)
                await send()
                assert sorted(await values(client, "far")) == sorted(sent)


async def test_a_batch_without_an_answer_is_not_sent_on_a_stream_that_is_refused(tmp_path) -> None:
    async with serving(tmp_path) as served, millpond.connect(served.address) as client:
        await client.admin.create_topic("t", partitions=1)
        connection = client.connection
        topic = await connection.topic("t", connection.deadline(None))
        async with linked(served.address) as misled:
            misled.broker_id = 2
            link = connection.link
            connection.link = lambda where: misled if where == 1 else link(where)
            with pytest.raises(ClusterUnavailable, match="another broker"):
                await BatchWriter(connection).write(topic, 0, bytes(HEADER_BYTES), "none")


async def test_each_watch_that_a_broker_ends_is_followed_by_a_new_connection(tmp_path, monkeypatch) -> None:
    (service,) = (each for each in vars(metadata).values() if hasattr(each, "_send_updates"))
    send_updates, peers = service._send_updates, set()

    async def cut_off_at_first(self, context, *more):
        peers.add(context.peer())
        if len(peers) > 3:
            await send_updates(self, context, *more)

    monkeypatch.setattr(service, "_send_updates", cut_off_at_first)
    async with serving(tmp_path) as served, millpond.connect(served.address, timeout=WAIT_SECONDS):
        assert len(peers) > 3


async def test_connections_that_were_left_have_a_bound_and_last_as_long_as_their_calls(tmp_path) -> None:
    async with serving(tmp_path) as served, linked(served.address) as link:
        calls = []
        for _ in range(LEFT_MAX + 3):
            calls.append(await opened(link))
            await link.reconnect()
        assert len(link._channel._calls) == LEFT_MAX + 1
        assert all(call.cancel() for call in calls), "none had ended"
        asking = asyncio.create_task(link.call(METADATA, "Describe", NOTHING, WAIT_SECONDS))
        await asyncio.sleep(0)
        await link.reconnect()
        await asking
        await link.reconnect()
        assert not link._channel._calls


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_tunnel_begins_elsewhere_if_the_entry_gives_none(tmp_path, monkeypatch, is_silent) -> None:
    serve, peers = tunnel.Tunnels.serve, []

    async def not_on_the_first_connection(self, context):
        peers.append(context.peer())
        if peers[-1] != peers[0]:
            return await serve(self, context)
        if is_silent and len(peers) > 1:
            await asyncio.Future()
        raise BrokerNotReady(reason="it is full")

    monkeypatch.setattr(tunnel.Tunnels, "serve", not_on_the_first_connection)
    async with serving(tmp_path) as served:
        with Wire(("127.0.0.1", int(served.address.rpartition(":")[2]))) as balancer:
            async with millpond.connect(balancer.address) as client, linked(served.address) as entry:
                with pytest.raises(grpc.aio.AioRpcError, match="it is full"):
                    await entry.stream(METADATA, "Tunnel").read()
                detours = client.connection.detours
                detours._entry = lambda: entry
                while True:  # on a busy machine, a handshake may run out of time
                    with suppress(OSError), await asyncio.wait_for(detours._dial(1), WAIT_SECONDS / 6):
                        break


async def test_credentials_are_checked_under_the_address_of_the_client(tmp_path, monkeypatch) -> None:
    async with serving(tmp_path) as served, linked(served.address) as entry, linked("far:1", entry) as inner:
        seen, caller = [], served.broker.identity.caller
        monkeypatch.setattr(
            served.broker.identity, "caller", lambda shown: seen.append(shown.address) or caller(shown)
        )
        await inner.call(METADATA, "Describe", NOTHING, WAIT_SECONDS)
    outside, inside = seen
    assert inside == outside


async def test_one_user_leaves_tunnels_for_others_and_all_have_a_bound(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(server, "DIRECT_STREAMS_MAX", 4)
    held = []
    async with serving(tmp_path) as served, linked(served.address) as link:
        for host, granted in ("one", 3), ("two", 1), ("three", 0):
            monkeypatch.setattr(tunnel, "address_key", lambda _, host=host: host)
            held += [await opened(link) for _ in range(granted)]
            with pytest.raises(grpc.aio.AioRpcError, match="too many tunnels"):
                await link.stream(METADATA, "Tunnel").read()


async def test_a_tunnel_that_names_nobody_is_ended_and_frees_its_place(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(server, "DIRECT_STREAMS_MAX", 1)
    monkeypatch.setattr(tunnel, "OPEN_SECONDS", 0.01)
    async with serving(tmp_path) as served, linked(served.address) as link:
        for _ in range(2):
            with pytest.raises(grpc.aio.AioRpcError, match="cannot reach"):
                await link.stream(METADATA, "Tunnel").read()


async def test_an_end_that_does_not_read_holds_up_the_sender_until_the_tunnel_is_closed(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(tunnel, "IDLE_SECONDS", 1.0)
    async with serving(tmp_path) as served, linked(served.address) as link:
        with socket.create_server(("127.0.0.1", 0)) as deaf:
            served.broker.tunnel_ends.listen = f"127.0.0.1:{deaf.getsockname()[1]}"
            call, taken = await opened(link), 0
            with suppress(*WRITE_ERRORS):
                while True:
                    await call.write(TunnelRequest(data=bytes(tunnel.PIECE_BYTES)))
                    taken += tunnel.PIECE_BYTES
                    assert taken < 32 << 20


async def test_notices_run_out_and_have_a_bound(monkeypatch) -> None:
    monkeypatch.setattr(tunnel_ends, "NOTICES_MAX", 1)
    ends = tunnel_ends.TunnelEnds()
    ends.answer(TunnelNotice("[::1]:5", "client"))
    assert ends.origin_of("ipv6:%5B::1%5D:5") == "client"
    assert isinstance(ends.answer(TunnelNotice("[::1]:6", "other")), Failed)
    monkeypatch.setattr(tunnel_ends, "NOTICE_SECONDS", 0)
    ends.answer(TunnelNotice("[::1]:5", "client"))
    assert ends.origin_of("ipv6:[::1]:5") == "ipv6:[::1]:5"
    assert not isinstance(ends.answer(TunnelNotice("[::1]:6", "other")), Failed)
