"""The writer with which gateways send batches that are encoded already."""

from __future__ import annotations

import asyncio

import pytest

from millpond._transport.gateways import writing
from millpond.errors import BrokerNotReady, ClusterUnavailable
from millpond.testing import LocalCluster
from millpond.wire.batch import encode_batch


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
