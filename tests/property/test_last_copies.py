"""Whole simulated brokers in which one replica is the last to have some records (rule 5)."""

import asyncio
import json

import pytest

from millpond_broker.replication import health_monitor, segment_repairer
from millpond_broker.storage.set_aside import copies_in
from tests.sim.cluster.disks import forgettable
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.script import health_problems, play, replica, state_of, values_of, within

VALUES = [b"%d" % number for number in range(9)]
FORGETFUL, WHOLE = 2, 3


async def send(client, *values):
    async with client.producer(delivery_timeout=60) as producer:
        for value in values:
            await producer.send("orders", value)


async def fill(client, **settings):
    await client.admin.create_topic("orders", partitions=1, replicas=2, **settings)
    await client.admin.reassign("orders", {0: [FORGETFUL, WHOLE]}, wait=True)
    await send(client, *VALUES)


async def elect_in_doubt(world, *, forgotten):
    """The power fails, one disk forgets so many records, and the other replica stays off."""
    places = forgettable(replica(world, FORGETFUL, "orders").log)
    for host in world.hosts.values():
        host.kill(power=True)
    if forgotten:
        world.hosts[FORGETFUL].disk.cut(*places[-forgotten])
    world.hosts[1].start()
    world.hosts[FORGETFUL].start()
    await within(60, lambda: state_of(world, "orders").recovering_epoch is not None)


def values_set_aside(world):
    values = []
    for host in world.hosts.values():
        for path in copies_in(host.disk, DATA_DIR):
            file = host.disk.open(path)
            values += [
                json.loads(line)["value"].encode() for line in file.read_at(0, file.size()).splitlines()
            ]
            file.close()
    return values


@pytest.mark.parametrize("forgotten", [0, 3])
def test_a_replaced_replica_sets_aside_exactly_what_the_others_lack(forgotten):
    async def story(world, client):
        await fill(client)
        directory = replica(world, WHOLE, "orders").log.directory
        await elect_in_doubt(world, forgotten=forgotten)
        await client.admin.reassign("orders", {0: [FORGETFUL, 1]}, wait=True)
        await send(client, b"later", b"and later")
        world.hosts[WHOLE].start()
        await within(20, lambda: not world.hosts[WHOLE].disk.exists(directory))
        assert values_set_aside(world) == VALUES[len(VALUES) - forgotten :]
        await within(5, lambda: (WHOLE in health_problems(world, "records_set_aside")) == bool(forgotten))

    play(story)


def test_a_compacted_replica_that_starts_over_sets_aside_what_a_second_round_would_have_found():
    async def story(world, client):
        config = {"cleanup_policy": "compact", "unclean_election": True}
        await client.admin.create_topic("orders", partitions=1, replicas=2, min_insync=1, config=config)
        await client.admin.reassign("orders", {0: [4, 5]}, wait=True)
        acknowledged = set()

        async def write(name, count):
            async with client.producer(delivery_timeout=60) as producer:
                for number in range(count):
                    value = f"{name} {number}".encode()
                    await producer.send("orders", value, key=value)
                    acknowledged.add(value)
            await asyncio.sleep(20)  # until a checkpoint has the high watermark

        await write("both", 2)
        world.hosts[5].kill()
        await asyncio.sleep(10)
        world.hosts[4].stop()  # so that the next records begin an epoch
        await asyncio.sleep(20)
        world.hosts[4].start()
        await write("first", 3)
        for name, count, leaving, coming in [("second", 4, 4, 5), ("third", 3, 5, 4), ("fourth", 1, 4, 5)]:
            world.hosts[leaving].kill()
            await asyncio.sleep(10)
            world.hosts[coming].start()
            await write(name, count)
        world.hosts[4].start()
        await within(60, world.is_whole)
        assert {*await values_of(client, "orders"), *values_set_aside(world)} == acknowledged

    play(story, brokers=5, voters=3)


def test_an_election_in_doubt_is_reported_for_a_while_and_another_is_not(monkeypatch):
    async def story(world, client):
        await fill(client)
        world.hosts[FORGETFUL].kill()
        await within(10, lambda: state_of(world, "orders").leader == WHOLE)
        world.hosts[FORGETFUL].start()
        await within(20, world.is_whole)
        assert not health_problems(world, "election_in_doubt")
        await elect_in_doubt(world, forgotten=0)
        await asyncio.sleep(2)
        reported = (await client.admin.status()).troubles[FORGETFUL]
        assert [each.kind for each in reported if "(orders-0)" in each.text].count("election_in_doubt") == 1
        await within(10, lambda: not health_problems(world, "election_in_doubt"))

    monkeypatch.setattr(health_monitor, "DOUBT_CHECKS", 10)
    play(story)


def test_a_replaced_replica_without_room_keeps_its_log_until_a_later_start(monkeypatch):
    async def story(world, client):
        await fill(client)
        host, directory = world.hosts[WHOLE], replica(world, WHOLE, "orders").log.directory
        await elect_in_doubt(world, forgotten=1)
        await client.admin.reassign("orders", {0: [FORGETFUL, 1]}, wait=True)
        with monkeypatch.context() as patch:
            patch.setattr(host.disk, "free_bytes", lambda path: 10 if path.name == "set-aside" else 1 << 40)
            host.start()
            await asyncio.sleep(10)
            assert str(directory) in health_problems(world, "records_set_aside")[WHOLE]
        host.kill()
        host.start()
        await within(20, lambda: not host.disk.exists(directory))
        assert values_set_aside(world) == VALUES[-1:]

    play(story)


def test_a_replaced_replica_keeps_its_log_while_the_partition_has_no_leader():
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1, replicas=2, min_insync=1)
        await client.admin.reassign("orders", {0: [4, 5]}, wait=True)
        await send(client, *VALUES)
        directory = replica(world, 4, "orders").log.directory
        world.hosts[5].kill()
        await client.admin.reassign("orders", {0: [4]}, wait=True)
        world.hosts[4].kill()
        remove_segments(world.hosts[4], directory)
        await within(20, lambda: state_of(world, "orders").leader is None)
        world.hosts[5].start()
        await asyncio.sleep(10)
        world.hosts[4].start()
        await within(20, lambda: not world.hosts[5].disk.exists(directory))
        assert values_set_aside(world) == VALUES

    play(story, brokers=5)


def remove_segments(host, directory):
    for name in host.disk.list(directory):
        if name.endswith(".log"):
            host.disk.unlink(directory / name)


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_a_leader_that_skips_its_lost_records_does_not_make_a_follower_delete_them(end):
    async def story(world, client):
        await fill(client, min_insync=1, config={"unclean_election": "true"})
        directory = replica(world, FORGETFUL, "orders").log.directory
        for broker in WHOLE, FORGETFUL:
            getattr(world.hosts[broker], end)()
            await asyncio.sleep(20)
        remove_segments(world.hosts[FORGETFUL], directory)
        world.hosts[FORGETFUL].start()
        await send(client, b"later")
        world.hosts[WHOLE].start()
        await within(30, world.is_whole)
        assert values_set_aside(world) == VALUES

    play(story)


def test_a_damaged_replica_that_is_copied_anew_sets_aside_what_the_leader_lacks(monkeypatch):
    async def story(world, client):
        await fill(client)
        log, disk = replica(world, WHOLE, "orders").log, world.hosts[WHOLE].disk
        await elect_in_doubt(world, forgotten=2)
        disk.flip_bit(log._segments.last.path, 8 * 40)
        world.hosts[WHOLE].start()
        await within(30, lambda: world.is_whole() and WHOLE in health_problems(world, "records_set_aside"))
        assert values_set_aside(world) == VALUES[-2:]
        assert await values_of(client, "orders") == VALUES[:-2]
        await within(5, lambda: not any(name.endswith(".aside") for name in disk.list(log.directory)))

    monkeypatch.setattr(segment_repairer, "ATTEMPTS_BEFORE_COPY", 0)
    play(story)
