"""The writer with which gateways send batches that are encoded already."""

from __future__ import annotations

import asyncio
import socket

import grpc
import pytest

import millpond
from millpond._streams.notices import ALIVE
from millpond._transport.gateways import writing
from millpond.errors import BrokerNotReady, ClusterUnavailable, NotLeader, Outcome
from millpond.testing import LocalCluster
from millpond.v1.produce_pb2 import ProduceRequest
from millpond.wire.records.batch import encode_batch
from millpond_broker.broker import Broker
from tests.support.scripted_broker import ScriptedBroker
from tests.support.served_broker import serving
from tests.support.waiting import WAIT_SECONDS, until


async def test_what_waits_for_a_broker_has_a_bound(millpond_cluster, millpond_topic, monkeypatch):
    batch = bytes(encode_batch([b"x" * 100], 1_700_000_000_000).data)
    monkeypatch.setattr(writing, "WAITING_BYTES_MAX", len(batch))
    async with millpond_cluster.client() as client:
        topic = await client.admin.create_topic(millpond_topic, partitions=1)
        topic = client.connection.view.topics[topic.name]
        writer = writing.BatchWriter(client.connection)
        first = writer.write(topic, 0, batch, "all")
        with pytest.raises(BrokerNotReady, match="has not taken"):
            writer.write(topic, 0, batch, "all")
        assert (await first).offset == 0
        assert (await writer.write(topic, 0, batch, "all")).offset == 1


async def test_a_batch_that_wants_no_acknowledgement_fails_with_its_stream():
    batch = bytes(encode_batch([b"x"], 1_700_000_000_000).data)
    async with LocalCluster() as cluster, cluster.client() as client, asyncio.timeout(60):
        await client.admin.create_topic("t", partitions=1)
        cluster.kill(0)
        with pytest.raises(ClusterUnavailable):  # from then on the client knows that it is not connected
            await client.admin.brokers(timeout=1.0)
        writer = writing.BatchWriter(client.connection)
        with pytest.raises(ClusterUnavailable):
            await writer.write(client.connection.view.topics["t"], 0, batch, "none")


class SilentLeader(ScriptedBroker):
    """Takes batches and answers none, as a leader does that is cut off from its followers."""

    received = 0

    def _more_services(self):
        async def produce(requests, context):
            await context.write(ALIVE)
            async for request in requests:
                if not request.startswith(b"\0"):  # a notice
                    self.received += len(ProduceRequest.FromString(request).batches)

        handler = grpc.stream_stream_rpc_method_handler(produce)
        return {"ProduceService": {"Produce": handler}}


async def test_a_batch_does_not_wait_at_a_leader_that_was_replaced():
    batch, broker = bytes(encode_batch([b"x"], 1_700_000_000_000).data), SilentLeader(partitions=2)
    await broker.start()
    try:
        async with millpond.connect(broker.address) as client:
            writer, topic = writing.BatchWriter(client.connection), client.connection.view.topics["t"]
            moved, kept = (writer.write(topic, partition, batch, "all") for partition in (0, 1))
            await until(lambda: broker.received == 2)
            broker.leaders[0], broker.version = 2, 2
            broker.changed()
            await until(moved.done)
            assert isinstance(moved.exception(), NotLeader)
            assert moved.exception().outcome is Outcome.UNKNOWN
            assert kept.cancel(), "the other partition's leader may still answer"
    finally:
        await broker.stop()


async def test_the_first_batch_waits_for_the_tunnel_that_it_needs(tmp_path, monkeypatch):
    for limit in "http2.session.CONNECT_SECONDS", "detours.PROBE_SECONDS":
        monkeypatch.setattr(f"millpond._transport.connection.{limit}", WAIT_SECONDS)
    batch, run = bytes(encode_batch([b"x"], 1_700_000_000_000).data), Broker.run
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        advertised = f"127.0.0.1:{closed.getsockname()[1]}"
        monkeypatch.setattr(Broker, "run", lambda broker, _, *rest: run(broker, advertised, *rest))
        async with serving(tmp_path) as served, asyncio.timeout(WAIT_SECONDS):
            async with millpond.connect(served.address) as client:
                await client.admin.create_topic("t", partitions=1)
                await client.admin.describe_topic("t")  # its leader is ready
            async with millpond.connect(served.address) as client:
                writer, topic = writing.BatchWriter(client.connection), client.connection.view.topics["t"]
                assert (await writer.write(topic, 0, batch, "all")).offset == 0
