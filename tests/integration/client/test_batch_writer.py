"""The writer with which gateways send batches that are encoded already."""

from __future__ import annotations

import pytest

from millpond._transport.gateways import writing
from millpond.errors import BrokerNotReady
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
