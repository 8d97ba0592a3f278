"""A cluster that begins with one broker."""

from __future__ import annotations

import asyncio

from millpond.testing import LocalCluster


async def test_groups_of_a_broker_that_was_alone_are_replicated_once_others_join() -> None:
    """Rule H1: and what they commit then is on a majority."""
    async with LocalCluster(brokers=3, voters=1) as cluster:
        for other in (1, 2):
            await cluster.aio.stop(other)
        async with cluster.client(timeout=30.0) as client:
            await client.admin.create_topic("t", partitions=1, replicas=1)
            async with client.producer() as producer:
                await producer.send("t", b"a")
            async with client.consumer("t", group="g") as consumer:
                assert (await anext(consumer)).value == b"a"
                await consumer.commit()
            assert (await client.admin.describe_topic("__groups")).min_insync == 1
            await cluster.aio.restart(1, 2)
            async with asyncio.timeout(60):
                while (await client.admin.describe_topic("__groups")).min_insync != 2:
                    await asyncio.sleep(0.05)
            partitions = (await client.admin.describe_topic("__groups")).partitions
            assert all(len(partition.isr) >= 2 for partition in partitions)
            async with client.producer() as producer:
                await producer.send("t", b"b")
            async with client.consumer("t", group="g") as consumer:
                assert (await anext(consumer)).value == b"b"
