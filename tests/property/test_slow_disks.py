"""Whole brokers avoid one whose disk is far slower than theirs (rule 54), in virtual time."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random
from statistics import median

import pytest

from millpond.client import Client
from tests.sim.cluster.script import health_problems, leaders, play, state_of, values_of, within
from tests.sim.cluster.world import World


async def send_for(client: Client, seconds: float, partitions=(0, 1, 2)) -> list[float]:
    """How long each round of sends to the partitions took."""
    now, times = asyncio.get_running_loop().time, []
    async with client.producer() as producer:
        until = now() + seconds
        while (began := now()) < until:
            await asyncio.gather(*(producer.send("orders", b"x", partition=at) for at in partitions))
            times.append(now() - began)
            await asyncio.sleep(0.25)
    return times


def isrs(world: World, topic: str = "orders") -> set[tuple[int, ...]]:
    return {tuple(sorted(state_of(world, topic, at).isr)) for at in range(3)}


def epochs(world: World) -> list[int]:
    return [state_of(world, "orders", at).partition_epoch for at in range(3)]


def test_a_slow_broker_is_avoided_and_named_until_it_is_well():
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        before = await send_for(client, 4)
        world.hosts[3].speed.stall = 0.4
        await send_for(client, 8)
        assert (isrs(world), leaders(world, "orders")) == ({(1, 2)}, {1, 2})
        settled = epochs(world)
        assert median(await send_for(client, 4)) <= 1.5 * median(before)
        world.voters.depose()
        await asyncio.sleep(20)  # it catches up, and the new controller would prefer it by now
        assert epochs(world) == settled
        assert list(health_problems(world, "disk_slow")) == [3]

        world.hosts[3].speed.stall = 0.0
        await asyncio.sleep(8)
        assert epochs(world) == settled
        await within(12, lambda: isrs(world) == {(1, 2, 3)} and 3 in leaders(world, "orders"))
        assert not health_problems(world, "disk_slow")

    play(story)


def test_a_slow_replica_is_in_sync_wherever_it_is_needed():
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        await client.admin.create_topic("strict", partitions=3, min_insync=3)
        await client.admin.create_topic("pairs", partitions=3, replicas=2, min_insync=1)
        world.hosts[3].speed.stall = 0.4
        sent = await send_for(client, 10)
        assert isrs(world) == {(1, 2)}
        assert (isrs(world, "strict"), leaders(world, "strict")) == ({(1, 2, 3)}, {1, 2})
        assert set(map(len, isrs(world, "pairs"))) == {2}

        world.hosts[1].kill()
        await within(5, lambda: isrs(world) == {(2, 3)})
        sent += await send_for(client, 2)
        world.hosts[1].start()
        await within(10, lambda: isrs(world) == {(1, 2)})
        assert len(await values_of(client, "orders")) == 3 * len(sent)

    play(story)


@pytest.mark.parametrize(
    "stalls", [(0.3, 0.4, 0.6), (0, 0.4, 0.4), (0, 0, 0.04)], ids=["all", "most", "a little"]
)
def test_nothing_changes_unless_a_disk_stands_out(stalls):
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        settled = epochs(world)
        for host, stall in zip(world.hosts.values(), stalls, strict=True):
            host.speed.stall = stall
        await send_for(client, 10)
        await asyncio.sleep(16)
        assert epochs(world) == settled
        reports = [host.broker._heartbeats._disks.report() for host in world.hosts.values()]
        assert reports == [None] * 3, "idle disks are left alone"

    play(story)


def test_a_process_that_rarely_gets_the_processor_has_no_slow_disk():
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        host, longest_ms = world.hosts[3], 0
        async with asyncio.TaskGroup() as tasks:
            sending = tasks.create_task(send_for(client, 12))
            while not sending.done():
                host.pause()
                await asyncio.sleep(0.15)
                host.resume()
                await asyncio.sleep(0.0001)
                assert not health_problems(world, "disk_slow")
                if report := host.broker._heartbeats._disks.report():
                    longest_ms = max(longest_ms, report.sync_ms)
        assert longest_ms >= 150, "by the clock alone, it is slow"

    play(story)


def test_commits_wait_for_a_slow_replica_that_a_majority_needs():
    """With a minimum of one, the high watermark would run away from it."""

    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3, min_insync=1)
        unmoved = [at for at in range(3) if state_of(world, "orders", at).leader == 2]
        world.hosts[3].speed.stall = 0.6
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(send_for(client, 20, unmoved))
            await asyncio.sleep(12)
            assert isrs(world) == {(1, 2)}
            world.hosts[1].stop()
            await within(6, lambda: isrs(world) == {(2, 3)})

    play(story)


def test_a_slow_controller_asks_another_voter_to_lead():
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        controller, asked = world.image.controller_id, []
        for key, host in world.hosts.items():  # simulated voters cannot hand over
            host.broker._heartbeats._disks._hand_over = lambda key=key: asked.append(key)
        world.hosts[controller].speed.stall = 0.4
        await send_for(client, 20)
        assert asked == [controller] * 2

    play(story)


@pytest.mark.parametrize("fault", ["stops", "is full"])
def test_a_slow_replica_stands_in_for_a_leader_that(fault):
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        world.hosts[3].speed.stall = 0.4
        await send_for(client, 10)
        assert isrs(world) == {(1, 2)}
        host = world.hosts[1]
        if fault == "stops":
            host.broker.options = replace(host.broker.options, stop_seconds_max=30)
            host.stop()
            await within(4, lambda: isrs(world) != {(1, 2)})
            assert all(len(isr) > 1 for isr in isrs(world))
        else:
            host.disk.capacity_bytes = 0
        async with asyncio.timeout(15), client.producer() as producer:
            for number in range(3):
                await producer.send("orders", Random(1).randbytes(8000), partition=number)
        assert all(3 in isr for isr in isrs(world))

    play(story)


def test_a_reassignment_that_needs_a_slow_replica_ends_under_steady_writes():
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        (unmoved,) = (at for at in range(3) if state_of(world, "orders", at).leader == 2)
        world.hosts[3].speed.stall = 0.6
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(send_for(client, 20, [unmoved]))
            await asyncio.sleep(12)
            assert isrs(world) == {(1, 2)}
            await client.admin.reassign("orders", {unmoved: [2, 3]}, wait=False)
            await within(6, lambda: state_of(world, "orders", unmoved).replicas == (2, 3))

    play(story)
