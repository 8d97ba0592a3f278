"""A client finds its cluster past dead addresses, and never changes it in silence (rules N1 and N2)."""

import asyncio
import socket
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

import millpond
from millpond._core.cluster_view import Unreached
from millpond._runtime import process
from millpond._transport.admin.topics import ADMIN
from millpond._transport.connection import channel, search, watch
from millpond._transport.connection.channel import Link, may_have_arrived
from millpond._transport.connection.connection import METADATA, NOTHING
from millpond._transport.connection.stream_pump import read_response
from millpond._transport.connection.tls import NOT_A_BROKER
from millpond._transport.gateways import sign_in
from millpond._transport.producer.stream import PRODUCE
from millpond.errors import (
    BrokerNotReady,
    ClusterUnavailable,
    InvalidConfig,
    PartialDelivery,
    Unauthenticated,
)
from millpond.v1 import admin_pb2, metadata_pb2
from tests.support.scripted_broker import ScriptedBroker
from tests.support.served_broker import serving
from tests.support.waiting import WAIT_SECONDS, until

OURS, OTHER = b"c" * 16, b"d" * 16
FOR_EVER = 3600.0


@pytest.fixture(params=["grpc", "forked"])
def _carrier(request, monkeypatch):
    monkeypatch.setattr(process, "is_grpc_usable", request.param == "grpc")


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(watch, "WATCH_FIRST_SECONDS", FOR_EVER)


@pytest_asyncio.fixture
async def pair():
    """Two brokers. The first tells its clients of the second."""
    one, two = ScriptedBroker(), ScriptedBroker()
    one.others = [metadata_pb2.Broker(id=2, address=two.address)]
    await one.start()
    await two.start()
    yield one, two
    await one.stop()
    await two.stop()


def connect(*addresses):
    return millpond.connect(",".join(addresses), timeout=WAIT_SECONDS)


async def searched_in_vain(broker):
    """Wait until a whole search has begun and ended. One asks a broker at most twice."""
    broker.described.clear()
    await until(lambda: len(broker.described) > 4)


@pytest.mark.usefixtures("_carrier")
async def test_a_new_client_neither_waits_for_dead_addresses_nor_examines_them(pair, monkeypatch):
    hung, alive = pair
    hung.stalled = True
    monkeypatch.setattr(channel, "why_unreached", examine := AsyncMock(return_value=None))
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as rude:
        cutting = f"127.0.0.1:{rude.sockets[0].getsockname()[1]}"
        async with connect(cutting, hung.address, alive.address) as client:
            assert client.connection.view.brokers[1].address == alive.address
    examine.assert_not_called()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_a_port_that_closes_each_connection_is_not_reported_as_refusing_it(host):
    """A Kafka port does that. gRPC also tries localhost over IPv6, where the connection is refused."""
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        address = f"{host}:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(ClusterUnavailable) as failed:
            await millpond.connect(address, timeout=1)
    assert failed.value.tried == {address: NOT_A_BROKER}


async def test_a_client_that_lost_its_watch_does_not_wait_for_a_silent_broker(pair):
    one, hung = pair
    hung.stalled = True
    third = ScriptedBroker()
    third.version = 9
    one.others.append(metadata_pb2.Broker(id=3, address=third.address))
    await third.start()
    async with connect(one.address) as client:
        await one.stop()
        await until(lambda: client.connection.view.version == 9)
    await third.stop()


async def test_signing_in_does_not_wait_for_a_silent_address(tmp_path, monkeypatch):
    monkeypatch.setattr(sign_in, "ANSWER_SECONDS", FOR_EVER)
    patient = dict(channel._OPTIONS) | {"grpc.min_reconnect_backoff_ms": 3_600_000}
    monkeypatch.setattr(channel, "_OPTIONS", tuple(patient.items()))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with serving(tmp_path) as served, asyncio.timeout(WAIT_SECONDS):
            bootstrap = f"127.0.0.1:{silent.getsockname()[1]},{served.address}"
            async with sign_in.ScramExchange(bootstrap, "tests", None) as exchange:
                assert (await exchange.challenge("n,,n=anna,r=abc")).startswith("r=abc")


async def test_bootstrap_addresses_of_different_clusters_are_an_error(pair, monkeypatch):
    monkeypatch.setattr(search, "COMPARE_SECONDS", FOR_EVER)
    one, two = pair
    two.cluster_id = OTHER
    with pytest.raises(InvalidConfig, match=f"different clusters.*{two.address} for {OTHER.hex()}"):
        await connect(one.address, two.address)


async def test_another_cluster_that_answers_late_is_named_and_never_followed(pair, caplog):
    one, go = pair[0], asyncio.Event()

    class Late(ScriptedBroker):
        async def _describe(self, request, context):
            await go.wait()
            return await super()._describe(request, context)

    late = Late()
    late.cluster_id, one.others = OTHER, []
    await late.start()
    async with connect(late.address, one.address) as client:
        go.set()
        await until(lambda: "different clusters" in caplog.text)
        await one.stop()
        await searched_in_vain(late)
        assert client.connection.view.cluster_id == OURS
    await late.stop()


async def test_another_cluster_at_a_learnt_address_is_neither_followed_nor_called(pair):
    one, two = pair
    two.cluster_id, two.topics = OTHER, False
    async with connect(one.address) as client:
        connection = client.connection
        await one.stop()
        await searched_in_vain(two)
        request, deadline = admin_pb2.CreateTopicRequest(name="t"), connection.deadline(None)
        with pytest.raises(ClusterUnavailable, match="another cluster"):
            await connection.call_any(ADMIN, "CreateTopic", request, deadline, enough=lambda: True)
        assert (connection.view.cluster_id, two.topics) == (OURS, False)
        two.cluster_id, two.version = OURS, 2
        await until(lambda: connection.view.version == 2)
        assert await client.admin.list_topics() == []


@pytest.mark.parametrize("refusal", [BrokerNotReady(reason="it starts"), Unauthenticated(reason="expired")])
async def test_a_new_cluster_is_not_followed_while_a_broker_may_be_of_the_old_one(pair, refusal, monkeypatch):
    monkeypatch.setattr(watch, "REFUSED_AGAIN_SECONDS", 0.05)
    one, two = pair
    two.refuses, two.version = refusal, 2
    async with connect(one.address) as client:
        await one.stop()
        one.cluster_id = OTHER
        await one.start()
        await searched_in_vain(one)
        two.refuses = None
        await until(lambda: client.connection.view.version == 2)
        assert client.connection.view.cluster_id == OURS


@pytest.mark.usefixtures("_carrier")
async def test_a_broker_refuses_what_is_meant_for_another_cluster_whatever_its_credentials(tmp_path):
    async with serving(tmp_path) as served:
        link = Link(served.address, "tests", lambda: None, None, "Bearer of-that-cluster")
        link.cluster_id = OTHER
        for attempt in (
            lambda: link.call(METADATA, "Describe", NOTHING, WAIT_SECONDS),
            lambda: asyncio.to_thread(link.call_now, METADATA, "Describe", NOTHING, WAIT_SECONDS),
            lambda: read_response(link.stream(PRODUCE, "Produce"), link, "Produce"),
        ):
            with pytest.raises(ClusterUnavailable) as refused:
                await attempt()
            assert refused.value.tried == {served.address: Unreached.OTHER_CLUSTER}
            assert not may_have_arrived(refused.value)
        await link.close()


@pytest.mark.usefixtures("_carrier")
async def test_a_cluster_made_anew_is_followed_with_a_warning_but_not_by_calls_under_way(tmp_path, caplog):
    async with serving(tmp_path / "old") as served:
        client = await connect(served.address)
    connection, old = client.connection, client.connection.view.cluster_id
    under_way = asyncio.gather(
        client.admin.create_topic("for-the-old", partitions=1),
        connection.newer_than(10**9, connection.deadline(None)),
        return_exceptions=True,
    )
    async with serving(tmp_path / "new", listen=served.address):
        for error in await under_way:
            assert isinstance(error, ClusterUnavailable)
            assert "another has replaced it" in str(error)
        await client.admin.create_topic("for-the-new", partitions=1)
        assert [topic.name for topic in await client.admin.list_topics()] == ["for-the-new"]
        await client.close()
    assert caplog.text.count(f"cluster {old.hex()} answers at no known address") == 1


async def test_a_foreign_bootstrap_address_that_was_down_at_first_is_not_followed(pair):
    one, two = (each.address for each in pair)
    answers = {one: OURS}

    async def ask(link):
        if link.address not in answers:
            raise ClusterUnavailable(tried={link.address: Unreached.REFUSED})
        if answers[link.address] != OURS and link is connection.link(link.address):  # it names our cluster
            raise ClusterUnavailable(tried={link.address: Unreached.OTHER_CLUSTER})
        return answers[link.address]

    async with millpond.connect(one) as client:
        connection = client.connection
        searching = search.Search((one, two), connection._tasks, connection.link, connection._new_link, ask)
        assert await searching.first((one, two)) == (one, OURS)
        answers = {two: OTHER}
        assert await searching.again((one, two), OURS) is None
        answers = {one: OTHER}
        assert await searching.again((one, two), OURS) == (one, OTHER)


async def test_records_that_wait_for_room_do_not_go_to_the_next_cluster(tmp_path):
    async with serving(tmp_path / "next") as other, millpond.connect(other.address) as client:
        await client.admin.create_topic("t", partitions=1)
    async with serving(tmp_path / "first") as first:
        client = await millpond.connect(first.address)
        await client.admin.create_topic("t", partitions=1)
        producer = await client.producer(buffer_bytes=1 << 20)
        await producer.send("t", b"first")
    sending = asyncio.ensure_future(producer.send_many("t", [bytes(100_000)] * 30))
    async with serving(tmp_path / "next", listen=first.address), client:
        with pytest.raises(PartialDelivery):
            await sending
        assert (await producer.send("t", b"new")).offset == 0
