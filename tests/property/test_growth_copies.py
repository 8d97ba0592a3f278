"""The order through a growth survives a restore and a promotion, also after a loss or an erase (rules 85 and
87).
"""

import asyncio

import pytest

from millpond import TopicPartition, mirror
from millpond.backup import back_up, restore
from millpond.wire.partitioner import partition_for
from tests.property.keyed_rounds import KEYS, by_key, read, send_round
from tests.property.losing import NEVER_SYNCED, end_of_file, lose_since
from tests.property.standby_site import Site
from tests.sim.cluster.script import play
from tests.sim.mixed.admins import MemoryStore


async def write(client, *rounds):
    async with client.producer() as producer:
        for number in rounds:
            await send_round(producer, number)


async def grow_twice(world, client, damage, copy=None):
    """Write rounds 0 to 4 with 1, 2 and 4 partitions. Returns the numbers that each key has afterwards.

    `copy` is awaited before each growth.
    """
    await client.admin.create_topic("t", partitions=1, config=NEVER_SYNCED if damage == "loss" else {})
    await write(client, 0)
    end = end_of_file(world, "t")
    await write(client, 1, 2)
    for count, number in ((2, 3), (4, 4)):
        if copy is not None:
            await copy()
        await client.admin.alter_topic("t", partitions=count)
        await write(client, number)
    expected = {key: [0, 1, 2, 3, 4] for key in KEYS}
    if damage == "loss":  # partition 0 then ends before both its cuts
        await lose_since(world, end)
        expected = {
            key: [0, *(number for count, number in ((2, 3), (4, 4)) if partition_for(key, count))]
            for key in KEYS
        }
    elif damage == "erase":  # these keys have the last records before the cuts
        await client.admin.erase("t", keys=KEYS[-8:])
        expected = {key: expected[key] for key in KEYS[:-8]}
    return expected


async def check_order(client, expected, group):
    async with asyncio.timeout(60):
        assert by_key(await read(client)) == by_key(await read(client, group=group)) == expected
        async with client.consumer("t") as consumer:
            consumer.pause(TopicPartition("t", 0))
            assert await consumer.poll(timeout=3) == [], "all other partitions descend from this one"
        options = {"group": f"{group}-shared"}
        async with client.consumer("t", **options) as one, client.consumer("t", **options) as two:
            records = []
            while len(records) < sum(map(len, expected.values())):
                for member in (two, one):
                    records += await member.poll(timeout=0.3)
        assert by_key(records) == expected


async def check_copy(client, expected):
    """The copy has the order, and keeps it when it is written and grows again."""
    await check_order(client, expected, "first")
    await write(client, 5)
    await client.admin.alter_topic("t", partitions=8)
    await write(client, 6)
    await check_order(client, {key: [*expected.get(key, ()), 5, 6] for key in KEYS}, "second")


@pytest.mark.parametrize("damage", ["none", "loss", "erase"])
def test_a_restored_topic_has_the_order(damage):
    async def story(world, client):
        expected = await grow_twice(world, client, damage)
        await check_order(client, expected, "source")
        await back_up(client, store := MemoryStore())
        await client.admin.delete_topic("t")
        await restore(client, store, topics=["t"])
        await check_copy(client, expected)

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize(
    ("damage", "follows_growths"), [("none", False), ("none", True), ("loss", False), ("erase", True)]
)
def test_a_promoted_standby_has_the_order(damage, follows_growths):
    async def story(world, client):
        site = Site(world, brokers=1)
        async with await site.connect() as standby:
            if follows_growths:
                site.start_mirror()
                expected = await grow_twice(world, client, damage, lambda: site.settled(standby))
            else:
                expected = await grow_twice(world, client, damage)
                site.start_mirror()
            await site.settled(standby)
            site.stop_mirror()
            await mirror.promote(standby)
            await check_copy(standby, expected)

    play(story, brokers=1, voters=1)
