"""Messages that are received and settled without a worker, on a real broker."""

from __future__ import annotations

import asyncio

import pytest

from millpond.errors import InvalidRequest, LeaseLost
from millpond.receipts import Outcome
from millpond.testing import LocalCluster


async def test_any_client_settles_what_another_one_has_received(
    millpond_cluster: LocalCluster, millpond_topic: str
):
    """Also after the first one is gone."""
    async with millpond_cluster.client() as client:
        await client.admin.create_topic(millpond_topic, partitions=3)
        waiting = asyncio.create_task(client.receipts.receive(millpond_topic, "g", 10, wait=60.0))
        async with client.producer() as producer:
            await producer.send_many(millpond_topic, [b"a", b"b", b"c"], keys=[b"1", b"1", b"1"])
        first = await waiting
        assert first[0].value == b"a"
        messages = first + await client.receipts.receive(millpond_topic, "g", 3 - len(first) or 1)
        assert [(message.value, message.attempt) for message in messages] == [(b"a", 1), (b"b", 1), (b"c", 1)]
    a, b, c = (message.receipt for message in messages)
    async with millpond_cluster.client() as client:
        receipts = client.receipts
        outcomes = [Outcome(a), Outcome(b, "nack", delay=0.0, reason="no"), Outcome(c, "release")]
        assert await receipts.settle(outcomes) == [None, None, None]
        again = await receipts.receive(millpond_topic, "g", 10, wait=60.0)
        again += [] if len(again) == 2 else await receipts.receive(millpond_topic, "g", 10, wait=60.0)
        assert {(message.value, message.attempt) for message in again} == {(b"b", 2), (b"c", 1)}
        assert await receipts.extend([again[0].receipt], 60.0) == [None]
        (late,) = await receipts.settle([Outcome(b, "nack")])
        assert isinstance(late, LeaseLost)
        with pytest.raises(InvalidRequest, match="not a receipt"):
            await receipts.settle([Outcome(a[:-1])])
