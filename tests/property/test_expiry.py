"""A lock on whole simulated brokers lasts for its time to live, whatever their clocks say (rule K5)."""

import asyncio

import pytest

from millpond.backup import back_up, restore
from tests.sim.cluster.script import play, state_of, within
from tests.sim.mixed.admins import MemoryStore

TTL = 20
HOUR_MS = 3_600_000


async def lead(world, client, broker):
    await client.admin.reassign("locks", {0: sorted(world.hosts, key=lambda each: each != broker)})
    await within(20, world.is_whole)
    await client.admin.elect_leaders()
    await within(20, lambda: state_of(world, "locks").leader == broker)


async def open_locks(world, client, leader):
    config = {"cleanup_policy": "compact", "key_index": "true"}
    await client.admin.create_topic("locks", partitions=1, config=config)
    await lead(world, client, leader)
    await asyncio.sleep(5)
    return client.table("locks", lazy=True)


async def lock(locks):
    """Take the lock, and return a function that waits for its end and returns how long it has lasted."""
    now = asyncio.get_running_loop().time
    began = now()
    await locks.set(b"door", b"mine", ttl=TTL)

    async def lifetime():
        while await locks.get(b"door", timeout=60) is not None and now() < began + 5 * TTL:
            await asyncio.sleep(0.5)
        return now() - began

    return lifetime


@pytest.mark.parametrize("voters", [1, 3])
def test_a_new_leader_whose_clock_is_ahead_frees_no_lock(voters):
    async def story(world, client):
        world.hosts[1].clock.skew_ms = 25_000
        lifetime = await lock(await open_locks(world, client, 2))
        await lead(world, client, 1)
        assert TTL - 0.1 <= await lifetime() < TTL + 4

    play(story, voters=voters)


@pytest.mark.parametrize("jump_ms", [30_000, HOUR_MS])
@pytest.mark.parametrize("brokers", [[2], [1, 2, 3]])
def test_a_jump_ahead_frees_no_lock(jump_ms, brokers):
    async def story(world, client):
        lifetime = await lock(await open_locks(world, client, 2))
        for broker in brokers:
            world.hosts[broker].clock.wrong_ms = jump_ms
        assert TTL - 0.1 <= await lifetime() < TTL + 4

    play(story)


def test_a_jump_that_is_taken_back_does_not_keep_a_lock():
    async def story(world, client):
        ended = asyncio.create_task((await lock(await open_locks(world, client, 2)))())
        for wrong_ms in HOUR_MS, 0:
            for host in world.hosts.values():
                host.clock.wrong_ms = wrong_ms
            await asyncio.sleep(5)
        assert TTL - 0.1 <= await ended < TTL + 4

    play(story)


def test_leaders_that_change_all_the_time_do_not_keep_a_lock():
    async def story(world, client):
        ended = asyncio.create_task((await lock(await open_locks(world, client, 2)))())
        while not ended.done():
            await lead(world, client, state_of(world, "locks").leader % 3 + 1)
            await asyncio.sleep(4)
        assert TTL - 0.1 <= ended.result() < TTL + 4

    play(story)


def test_a_restore_on_brokers_whose_clocks_are_ahead_frees_no_lock():
    async def story(world, client):
        now = asyncio.get_running_loop().time
        await lock(await open_locks(world, client, 2))
        began = now()
        await back_up(client, store := MemoryStore())
        await client.admin.delete_topic("locks")
        for host in world.hosts.values():
            host.clock.skew_ms = 10_000
        await restore(client, store)
        locks = client.table("locks", lazy=True)
        while await locks.get(b"door") is not None:
            await asyncio.sleep(0.5)
        assert TTL - 0.1 <= now() - began < TTL + 4

    play(story)
