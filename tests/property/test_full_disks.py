"""Whole simulated brokers whose disks are full (rule 40)."""

import asyncio
import os
from pathlib import Path

import pytest

from millpond.errors import MillpondError
from tests.sim.cluster.script import leaders, play


def test_a_send_names_the_followers_whose_full_disks_hold_it_up():
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1)
        async with client.producer(delivery_timeout=15) as producer:
            await producer.send("orders", b"first")
            await asyncio.sleep(2)
            full = set(world.hosts) - leaders(world, "orders")
            for broker in full:
                disk = world.hosts[broker].disk
                disk.capacity_bytes = 1 << 40
                disk.capacity_bytes -= disk.free_bytes(Path("/"))
            with pytest.raises(MillpondError) as refused:
                await producer.send("orders", os.urandom(5000))
        for broker in full:
            assert f"broker {broker} cannot write: no space left" in str(refused.value)

    play(story)
