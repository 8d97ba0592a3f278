"""A consumer that waits for an earlier one of its own client, on whole simulated brokers."""

import asyncio
import logging

import pytest

from millpond import group_consumer
from tests.sim.cluster.script import play


@pytest.mark.parametrize(("earlier", "warnings"), [("abandoned", 1), ("polling", 0), ("closed", 0)])
def test_only_an_abandoned_member_is_warned_of(caplog, monkeypatch, earlier, warnings):
    async def poll_often(consumer):
        for _ in range(20):
            await consumer.poll()

    async def scenario(_world, client):
        await client.admin.create_topic("orders", partitions=2)
        async with client.consumer("orders", group="g") as first:
            await first.poll()
            async with client.consumer("orders", group="g") as second:
                if earlier == "closed":
                    await first.close()
                await asyncio.gather(*map(poll_often, [first, second] if earlier == "polling" else [second]))

    monkeypatch.setattr(group_consumer, "_log", logging.getLogger("member"))  # a simulation takes "millpond"
    play(scenario, brokers=1, voters=1)
    assert len([record for record in caplog.records if record.name == "member"]) == warnings
