"""A transaction that stays open does not hold up those who read only what lies before it."""

from __future__ import annotations

import pytest

from millpond import TopicPartition
from millpond.cli.last_records import last_records
from millpond.errors import OperationTimeout
from tests.sim.cluster.script import play

LOG = TopicPartition("orders", 0)


async def read_until(client, stop):
    async with client.consumer("orders", stop=stop) as consumer:
        return [record.value async for record in consumer]


def test_readers_and_admin_calls_see_the_records_before_an_open_transaction():
    async def scenario(_world, client):
        admin = client.admin
        await admin.create_topic("orders", partitions=1)
        await admin.alter_queue("orders", "g", ttl=3600)
        async with (
            client.producer() as plain,
            client.producer(transactional_id="slow", transaction_timeout=900) as slow,
        ):
            await plain.send("orders", b"before", key=b"k")
            async with slow.transaction():
                await slow.send("orders", b"inside", key=b"k")
                await plain.send("orders", b"behind", key=b"k")

                assert await read_until(client, 1) == await read_until(client, {LOG: 1}) == [b"before"]
                ends = await admin.list_offsets("orders", at="end")
                assert [it.value for it in await last_records(client, {LOG: 0}, ends, 5)] == [b"before"]
                page = await admin.scan_queue("orders", "g", state="ready")
                assert [it.record.value for it in page.items] == [b"before"]
                assert (await admin.trace("orders", key=b"k")).record.value == b"before"
                assert await admin.replay("orders", "g", since=0, dry_run=True) == 0
                with pytest.raises(OperationTimeout):
                    await read_until(client, 3)

    play(scenario, brokers=1, voters=1)
