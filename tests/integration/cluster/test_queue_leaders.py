"""What the leaders of a queue's partitions know together, with real brokers (rule Q7)."""

from __future__ import annotations

import pytest

from millpond._transport.admin.topics import alter_topic
from millpond.errors import InvalidRequest
from tests.support.cluster import healed
from tests.support.waiting import until


async def test_brokers_let_no_client_add_partitions_under_an_ordered_worker(client, name):
    async def grow():
        deadline = client.connection.deadline(None)
        return await alter_topic(
            client.connection,
            name,
            deadline,
            partitions=4,
            config={},
            unset=(),
            min_insync=None,
            reorder_keys=True,
        )

    await healed(client, elect=False)
    await client.admin.create_topic(name, partitions=3)
    async with (
        client.producer() as producer,
        client.worker(name, group=name, order="key", concurrency=3) as worker,
    ):
        for number in range(3):
            await producer.send(name, b"job", key=b"%d" % number, partition=number)
        held = [(await until(lambda: worker.poll(1)))[0] for _ in range(3)]
        with pytest.raises(InvalidRequest, match="has not settled 3 messages"):
            await grow()
        for message in held:
            await message.ack()
        assert len((await grow()).partitions) == 4
