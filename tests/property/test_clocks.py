"""Whole simulated brokers whose clocks are wrong by days (rule 45)."""

import asyncio
from datetime import timedelta

import pytest

from millpond_broker.core.cluster import clocks
from tests.sim.cluster.nemesis import DAY_MS
from tests.sim.cluster.script import leaders, play, values_of
from tests.support.waiting import until


async def fill(client, topic="orders", **options):
    await client.admin.create_topic(topic, partitions=3, **options)
    async with client.producer() as producer:
        for partition in range(3):
            await producer.send_many(topic, [b"paid"] * 10, partition=partition)


async def count(client, topic="orders"):
    async with client.consumer(topic, stop="end") as consumer:
        return len([record async for record in consumer])


def kept_by(host):
    return sum(each.log.log_end - each.log.log_start for each in host.broker._partitions)


def clock_problem(host):
    return " ".join(each.text for each in host.broker.health_monitor.current if each.kind == "clock")


@pytest.mark.parametrize("wrong", [1, 2, 3])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_broker_whose_clock_is_ahead_says_so_leads_nothing_and_deletes_nothing(wrong, restarts):
    async def story(world, client):
        await fill(client)
        host = world.hosts[wrong]
        host.clock.wrong_ms = 8 * DAY_MS
        if restarts:
            host.kill()
            host.start()
        await asyncio.sleep(20)
        assert "ahead of the other brokers" in clock_problem(host)
        assert [key for key, other in world.hosts.items() if clock_problem(other)] == [wrong]
        assert wrong not in leaders(world, "orders")
        assert world.is_whole(), "it stays in sync"
        assert [kept_by(each) for each in world.hosts.values()] == [30, 30, 30]

        host.clock.wrong_ms = 0
        await until(lambda: wrong in leaders(world, "orders") and not clock_problem(host), seconds=30)

    play(story)


def test_the_only_replica_goes_by_the_time_of_the_others():
    async def story(world, client):
        await fill(client, replicas=1)
        async with client.producer() as producer:
            for number in range(48):  # so that every broker keeps some
                await producer.schedule("orders", b"tomorrow", delay=timedelta(days=1), id=f"s{number}")
        for host in world.hosts.values():
            host.clock.wrong_ms = 8 * DAY_MS
            await asyncio.sleep(15)
            host.clock.wrong_ms = 0
            await asyncio.sleep(5)
        assert await count(client) == 30

    play(story)


def test_after_a_power_cut_two_brokers_that_disagree_delete_nothing():
    async def story(world, client):
        await fill(client)
        for host in world.hosts.values():
            host.kill(power=True)
        world.hosts[1].clock.wrong_ms = 8 * DAY_MS
        world.hosts[1].start()
        world.hosts[2].start()
        await until(
            lambda: all(
                "no majority" in clock_problem(world.hosts[key]) for key in (1, 2) if world.hosts[key].broker
            ),
            seconds=30,
        )
        await asyncio.sleep(30 + 20)  # they first wait for the third log (rule 50)
        assert None not in leaders(world, "orders")
        assert [kept_by(world.hosts[key]) for key in (1, 2)] == [30, 30]

    play(story)


@pytest.mark.parametrize("wrong", [1, 2])
def test_after_a_power_cut_a_clock_that_is_behind_the_stored_time_does_not_count(wrong):
    async def story(world, client):
        await fill(client)
        await asyncio.sleep(5)
        for host in world.hosts.values():
            host.kill(power=True)
        world.hosts[wrong].clock.wrong_ms = -8 * DAY_MS
        world.hosts[1].start()
        world.hosts[2].start()
        await asyncio.sleep(25)
        async with client.producer() as producer:
            await producer.send("orders", b"today", timestamp=world.hosts[3].clock.now_ms())
            await producer.schedule("orders", b"tomorrow", delay=timedelta(days=1))
        world.hosts[3].start()
        await asyncio.sleep(20)
        assert await count(client) == 31

    play(story)


def test_the_stored_time_follows_a_jump_only_after_the_hold_and_comes_back_with_the_clocks(monkeypatch):
    monkeypatch.setattr(clocks, "JUMP_HOLD_MS", 20_000)

    async def story(world, _client):
        await until(lambda: world.image.agreed_at_ms, seconds=30)
        before_ms = world.image.agreed_at_ms
        for host in world.hosts.values():
            host.clock.wrong_ms = 8 * DAY_MS
        await asyncio.sleep(15)
        assert world.image.agreed_at_ms == before_ms
        await until(lambda: world.image.agreed_at_ms > before_ms + DAY_MS, seconds=30)
        for host in world.hosts.values():
            host.clock.wrong_ms = 0
        await until(lambda: world.image.agreed_at_ms < before_ms + DAY_MS, seconds=30)

    play(story)


def test_when_all_clocks_jump_retention_waits_and_then_goes_by_the_new_time(monkeypatch):
    monkeypatch.setattr(clocks, "JUMP_HOLD_MS", 40_000)

    async def story(world, client):
        await fill(client)
        for host in world.hosts.values():
            host.clock.wrong_ms = 8 * DAY_MS
        await asyncio.sleep(5)
        world.hosts[1].kill()  # it learns of the jump from the others
        world.hosts[1].start()
        await asyncio.sleep(25)
        assert await count(client) == 30
        assert all("has jumped" in clock_problem(host) for host in world.hosts.values())
        await until(lambda: not any(map(kept_by, world.hosts.values())), seconds=30)
        assert any("records_deleted" in line and "retention" in line for line in world.told())

    play(story)


def test_a_follower_keeps_what_only_the_clocks_of_the_others_call_old(monkeypatch):
    monkeypatch.setattr(clocks, "JUMP_HOLD_MS", 0)

    async def story(world, client):
        await fill(client)
        for key in (1, 2):
            world.hosts[key].clock.wrong_ms = 8 * DAY_MS
        await until(lambda: kept_by(world.hosts[1]) == kept_by(world.hosts[2]) == 0, seconds=30)
        for key in (1, 2):
            world.hosts[key].clock.wrong_ms = 0
        await asyncio.sleep(20)
        assert kept_by(world.hosts[3]) == 30
        assert world.is_whole()

    play(story)


def test_a_follower_whose_clock_is_behind_follows_a_trim():
    async def story(world, client):
        await fill(client)
        world.hosts[3].clock.wrong_ms = -8 * DAY_MS
        await until(lambda: 3 not in leaders(world, "orders"), seconds=30)
        await client.admin.trim_topic("orders", before="end", partition=0)
        assert kept_by(world.hosts[3]) == 20

    play(story)


def test_the_only_voter_does_not_outvote_the_other_brokers():
    async def story(world, client):
        await fill(client, replicas=1)
        for key in (3, 2, 1):
            world.hosts[key].kill(power=True)
        world.hosts[1].clock.wrong_ms = 8 * DAY_MS
        for key in (1, 2, 3):
            world.hosts[key].start()
            await asyncio.sleep(15)
        assert await count(client) == 30

    play(story, voters=1)


def test_compaction_waits_after_a_jump():
    async def story(world, client):
        lags = {"compaction_lag_ms_min": DAY_MS, "compaction_lag_ms_max": 2 * DAY_MS}
        await client.admin.create_topic("orders", partitions=1, config={"cleanup_policy": "compact", **lags})
        async with client.producer() as producer:
            for number in range(10):
                await producer.send("orders", b"%d" % number * 100, key=b"one")
        for host in world.hosts.values():
            host.clock.wrong_ms = 8 * DAY_MS
        await asyncio.sleep(60)
        assert await count(client) == 10

    play(story)


def test_files_that_were_written_by_a_clock_that_is_behind_get_the_right_time():
    async def story(world, client):
        host, dated = world.hosts[1], {}
        host.clock.wrong_ms = -8 * DAY_MS
        now_ms = world.hosts[2].clock.now_ms()
        host.disk.written_ms = lambda path: dated.get(path, now_ms - 8 * DAY_MS)
        host.disk.set_written_ms = dated.__setitem__
        for key in (2, 3):
            world.hosts[key].disk.all_written_ms = now_ms
        await client.admin.create_topic("orders", partitions=3)
        async with client.producer() as producer:
            for partition in range(3):
                await producer.send("orders", b"old", partition=partition, timestamp=now_ms - 30 * DAY_MS)
        await until(lambda: clock_problem(host), seconds=30)
        host.clock.wrong_ms = 0
        await asyncio.sleep(30)
        assert 1 in leaders(world, "orders")
        assert await count(client) == 3

    play(story)


def test_compacting_by_hand_keeps_tombstones_while_the_time_is_in_doubt():
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1, config={"cleanup_policy": "compact"})
        async with client.producer() as producer:
            await producer.send("orders", b"paid", key=b"order")
            await producer.send("orders", None, key=b"order")
        await client.admin.compact_topic("orders")  # the tombstone's day begins
        for host in world.hosts.values():
            host.clock.wrong_ms = 8 * DAY_MS
        await asyncio.sleep(10)
        await client.admin.compact_topic("orders")
        assert await values_of(client, "orders") == [None]

    play(story)
