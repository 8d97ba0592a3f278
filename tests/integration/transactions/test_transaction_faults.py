"""Transactions that are unusual: over very many partitions, with a topic that goes meanwhile, and with a
record that is refused.
"""

from __future__ import annotations

import asyncio

import pytest

from millpond import TopicPartition
from millpond.errors import TransactionAborted
from millpond.gateways import transaction_delegate
from millpond.testing import LocalCluster
from tests.integration.transactions.committed import read

pytestmark = pytest.mark.proofs


PARTITIONS = 500


async def test_a_transaction_over_500_partitions_is_whole() -> None:
    async with asyncio.timeout(100), LocalCluster() as cluster, cluster.client(timeout=60.0) as client:
        await client.admin.create_topic("wide", partitions=PARTITIONS)
        async with client.producer(transactional_id="x") as producer:
            for _ in range(2):
                async with producer.transaction():
                    for number in range(PARTITIONS):
                        await producer.enqueue("wide", b"%d" % number, partition=number)
        values = await read(client, "wide")
    assert len(values) == 2 * PARTITIONS
    assert len(set(values)) == PARTITIONS


@pytest.mark.parametrize("is_made_anew", [False, True])
@pytest.mark.parametrize("through", ["producer", "gateway"])
async def test_a_transaction_is_aborted_if_one_of_its_topics_is_deleted(
    millpond_cluster: LocalCluster, millpond_topic: str, is_made_anew: bool, through: str
) -> None:
    stays, passing = millpond_topic, f"{millpond_topic}-passing"

    async def delete() -> None:
        await client.admin.delete_topic(passing)
        if is_made_anew:
            await client.admin.create_topic(passing, partitions=1)

    async with asyncio.timeout(60), millpond_cluster.client() as client:
        for topic in (stays, passing):
            await client.admin.create_topic(topic, partitions=1)
        if through == "gateway":
            delegate = transaction_delegate(client, stays, timeout_ms=60_000)
            await delegate.take()
            delegate.add_topics([passing])
            await delete()
            with pytest.raises(TransactionAborted, match="deleted"):
                await delegate.end([TopicPartition(passing, 0)], commit=True)
            return
        async with client.producer(transactional_id=stays) as producer:
            async with producer.transaction() as transaction:
                await producer.send(stays, b"half")
                await producer.send(passing, b"the other half")
                await delete()
                with pytest.raises(TransactionAborted, match="deleted"):
                    await transaction.commit()
            async with producer.transaction():
                await producer.send(stays, b"next")
        assert await read(client, stays) == [b"next"]


async def test_nothing_of_a_transaction_counts_if_a_broker_refuses_one_of_its_records() -> None:
    """The coordinator is asked to commit while the records are on their way, and waits for them in vain."""
    async with asyncio.timeout(60), LocalCluster() as cluster, cluster.client() as client:
        await client.admin.create_topic("orders", partitions=3)
        await client.admin.create_topic("settings", partitions=1, config={"cleanup_policy": "compact"})
        async with client.producer(transactional_id="x") as producer:
            for number in range(3):
                transaction = await producer.transaction().__aenter__()
                await producer.enqueue("orders", b"lost")
                await producer.enqueue("settings", b"without a key")
                with pytest.raises(TransactionAborted, match="key"):
                    await transaction.commit()
                async with producer.transaction():
                    await producer.enqueue("orders", b"%d" % number, partition=number)
        assert sorted(await read(client, "orders"), key=str) == [b"0", b"1", b"2"]
        assert await read(client, "settings") == []
