"""A group's lag is the time for which a record has waited, whatever its timestamp (rule G8)."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from tests.sim.cluster.script import play


@pytest.mark.parametrize("shift", [timedelta(days=-2), timedelta(0), timedelta(minutes=30)])
def test_the_lag_counts_from_the_arrival_even_at_a_new_leader(shift):
    async def story(world, client):
        async def lag_seconds():
            (offset,) = (await client.admin.describe_group("g")).offsets
            return offset.lag_seconds

        await client.admin.create_topic("t", partitions=1, replicas=3)
        async with client.producer() as producer:
            await producer.send("t", b"read")
            async with client.consumer("t", group="g", stop="end") as consumer:
                assert len([record async for record in consumer]) == 1
            await asyncio.sleep(100)
            clock = world.hosts[1].broker._clock
            sent_ms = clock.now_ms()
            await producer.send("t", b"waits", timestamp=datetime.fromtimestamp(sent_ms / 1000, UTC) + shift)
        await asyncio.sleep(50)
        assert await lag_seconds() == pytest.approx(50, abs=2)

        (partition,) = (await client.admin.describe_topic("t")).partitions
        world.hosts[partition.leader].kill()
        await asyncio.sleep(50)
        assert await lag_seconds() == pytest.approx(100, abs=2)

    play(story)
