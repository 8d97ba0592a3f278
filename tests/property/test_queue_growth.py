"""Whole simulated brokers are asked for more partitions just after a queue's fail-over (rule Q7)."""

import asyncio

import pytest

from millpond.errors import InvalidRequest
from tests.sim.cluster.script import play, state_of, within
from tests.sim.cluster.sdk import SdkProcess


@pytest.mark.parametrize(
    ("options", "dies", "grows"), [({"order": "key"}, False, False), ({}, False, True), ({}, True, True)]
)
def test_a_new_leader_knows_the_order_of_workers_that_have_not_returned(options, dies, grows):
    held = asyncio.Queue()

    async def work(client):
        async with client.worker("jobs", group="g", **options) as worker:
            async for message in worker:
                held.put_nowait(message)

    async def story(world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            await producer.send("jobs", b"first", key=b"key")
        process, leader = SdkProcess(world, 101, "worker"), state_of(world, "jobs").leader
        process.run(work)
        await within(20, held.qsize)
        if dies:
            process.crash()
        else:
            process.pause(3)
        await client.admin.reassign("jobs", {0: sorted(world.hosts, key=lambda each: each == leader)})
        await client.admin.elect_leaders()
        await within(1, lambda: state_of(world, "jobs").leader != leader)
        growing = client.admin.alter_topic("jobs", partitions=2, reorder_keys=True, timeout=20)
        (result,) = await asyncio.gather(growing, return_exceptions=True)
        assert len(result.partitions) == 2 if grows else isinstance(result, InvalidRequest)

    play(story)
