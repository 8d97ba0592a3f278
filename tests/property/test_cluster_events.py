"""Failovers, ISR changes and moves are listed, logged and counted once, with their reasons."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter

import pytest

from millpond.client import Client
from millpond.errors import InvalidRequest
from millpond.wire.cluster_events import PartitionChange
from millpond_broker.cluster.event_recorder import LINES_MAX
from millpond_broker.core.cluster import events as buffered
from millpond_broker.core.metadata import history
from millpond_broker.core.metadata.apply import BrokerState
from tests.sim.cluster.script import leaders, play, state_of, within
from tests.sim.cluster.world import World


@pytest.fixture
def logged():
    """The name and fields of each line that the recorder logs at `info`."""
    lines = []
    handler = logging.Handler(logging.INFO)
    handler.emit = lambda record: lines.append((record.getMessage(), record.millpond_fields))
    logger = logging.getLogger("millpond_broker.cluster.event_recorder")
    logger.addHandler(handler)
    yield lines
    logger.removeHandler(handler)


def counters(world: World) -> Counter:
    found = Counter()
    for host in world.hosts.values():
        for name, labels, value in host.broker.gauges() if host.broker else ():
            if name.startswith(("isr_", "leader_elections")):
                found[name, *labels.values()] += value
    return +found


def other_than_controller(world: World) -> list[int]:
    return [key for key in world.hosts if key != world.image.controller_id]


def summary(events) -> list[tuple]:
    return [(it.kind, it.reason, it.broker, it.partition_count) for it in events]


def test_a_killed_leader_is_followed_logged_and_counted_and_its_restart_adds_no_duplicates(logged):
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        victim = other_than_controller(world)[0]
        led = next(at for at in range(3) if state_of(world, "orders", at).leader == victim)
        before = state_of(world, "orders", led)
        followed = []

        async def follow() -> None:
            async for event in client.admin.follow_events(topic="orders"):
                followed.append(event)  # noqa: PERF401 - it never ends

        following = asyncio.create_task(follow())
        await asyncio.sleep(1)
        world.hosts[victim].kill()
        await within(3, lambda: len(followed) >= 3)
        assert set(summary(followed)) == {
            ("broker_fenced", "unreachable", victim, 0),
            ("leader_elected", "broker_fenced", victim, 1),
            ("isr_shrunk", "broker_fenced", victim, 3),
        }
        after = state_of(world, "orders", led)
        change = ("orders", led, victim, after.leader, before.isr, after.isr, before.replicas, after.replicas)
        assert [it.partitions for it in followed if it.kind == "leader_elected"] == [(change,)]

        world.hosts[victim].start()
        await within(30, lambda: followed[-1].reason == "preferred")
        following.cancel()
        listed = await client.admin.events(topic="orders")
        assert summary(listed[-len(followed) :]) == summary(followed)
        assert "gap" not in {it.kind for it in listed}
        assert summary(await client.admin.events(topic="orders", limit=1)) == summary(followed[-1:])
        assert counters(world) == {
            ("leader_elections_total", "broker_fenced"): 1,
            ("leader_elections_total", "preferred"): 1,
            ("isr_shrinks_total", str(victim)): 3,
            ("isr_expansions_total", str(victim)): 3,
        }
        kinds = Counter(name for name, fields in logged if fields.get("topic") == "orders")
        assert kinds == {"leader_elected": 2, "isr_shrunk": 3, "isr_expanded": 3}

    play(story)


def test_a_follower_that_loses_its_link_to_the_leader_leaves_with_the_leaders_reason(logged):
    async def story(world: World, client: Client) -> None:
        leader, follower = other_than_controller(world)
        await client.admin.create_topic("orders", partitions=1)
        await client.admin.reassign("orders", {0: [leader, follower, world.image.controller_id]}, wait=True)
        await client.admin.elect_leaders("orders")
        await within(10, lambda: leaders(world, "orders") == {leader})
        await asyncio.sleep(1)
        world.network.cut(leader, follower)
        async with client.producer() as producer:
            await producer.send("orders", b"x", timeout=60)
        (event,) = (it for it in await client.admin.events(topic="orders") if it.kind == "isr_shrunk")
        assert (event.broker, event.reason in ("lagging", "disconnected")) == (follower, True)
        assert [fields["reason"] for name, fields in logged if name == "isr_shrunk"] == [event.reason]

    play(story)


def test_many_partitions_are_logged_as_one_summary_and_listed_up_to_the_limit(logged):
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=LINES_MAX + 1)
        victim = other_than_controller(world)[0]
        world.hosts[victim].pause()
        await within(10, lambda: world.image.brokers[victim].state is BrokerState.FENCED)
        events = {it.kind: it for it in await client.admin.events(topic="orders", partitions_max=2)}
        assert events["broker_fenced"].reason == "no_heartbeats"
        assert (len(events["isr_shrunk"].partitions), events["isr_shrunk"].partition_count) == (2, 11)
        assert [fields["topics"] for name, fields in logged if name == "isr_shrunk"] == [{"orders": 11}]
        assert not any(it.partitions for it in await client.admin.events(topic="other"))
        with pytest.raises(InvalidRequest):
            await client.admin.events(limit=-1)

    play(story)


def test_a_move_and_a_restart_of_all_brokers():
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=1, replicas=1)
        (source,) = state_of(world, "orders").replicas
        target = source % 3 + 1
        await client.admin.reassign("orders", {0: [target]}, wait=True)
        moves = [it for it in await client.admin.events(topic="orders") if it.kind.startswith("move")]
        assert [(it.kind, it.partitions[0].old_replicas, it.partitions[0].new_replicas) for it in moves] == [
            (kind, (source,), (target,)) for kind in ("move_started", "move_finished")
        ]
        version = world.image.version
        for host in world.hosts.values():
            host.kill()
        await asyncio.sleep(1)
        for host in world.hosts.values():
            host.start()
        await within(
            60, lambda: world.is_whole() and all(it.epoch > version for it in world.image.brokers.values())
        )
        gap, *events = await client.admin.events()
        assert (gap.kind, gap.time) == ("gap", None)
        assert min(it.index for it in events) > version
        assert Counter(it.kind for it in events)["broker_joined"] == 3

    play(story)


def test_a_single_broker_that_restarts_is_not_called_unreachable():
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=1, replicas=1)
        version = world.image.version
        world.hosts[1].kill()
        await asyncio.sleep(1)
        world.hosts[1].start()
        await within(30, lambda: world.is_whole() and world.image.brokers[1].epoch > version)
        events = summary(await client.admin.events(topic="orders"))
        assert {("broker_fenced", "restarted", 1, 0), ("partition_offline", "broker_fenced", 1, 1)} <= {
            *events
        }

    play(story, brokers=1, voters=1)


def test_a_broker_that_skips_more_changes_than_an_image_remembers_has_a_gap(monkeypatch):
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        monkeypatch.setattr(history, "CHANGES_KEPT", 1)
        paused, restarted = 4, other_than_controller(world)[0]
        world.hosts[paused].pause()
        world.hosts[restarted].kill()
        await asyncio.sleep(5)
        world.hosts[restarted].start()
        await asyncio.sleep(5)
        world.hosts[paused].resume()
        await within(30, world.is_whole)
        assert len(world.image.history.changes) == 1
        assert len(world.hosts[paused].broker.events().covered) > 1

    play(story, brokers=4)


def test_the_buffer_drops_whole_indexes_beyond_its_bounds():
    def event(index, partitions=0):
        change = PartitionChange("orders", 0, 1, 2, (), (), (), ())
        return buffered.Event(index, 0, "leader_elected", "", None, (change,) * partitions, False)

    buffer = buffered.EventBuffer()
    buffer.add(0, 1, [event(1), event(1)])
    buffer.add(1, 2000, [event(index) for index in range(2, buffered.EVENTS_MAX + 1)])
    assert (buffer.events[0].index, list(buffer.covered)) == (2, [(1, 2000)])
    buffer.add(2005, 2007, [event(2006, buffered.PARTITIONS_MAX), event(2007, 1)])
    assert ([it.index for it in buffer.events], list(buffer.covered)) == ([2007], [(2006, 2007)])


def test_planned_moves_and_restarts_are_counted_apart_from_failures():
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("orders", partitions=3)
        restarted, removed = other_than_controller(world)
        await client.admin.create_topic("single", partitions=1, replicas=1)  # its ISR shrinks only later
        await client.admin.reassign("single", {0: [restarted]}, wait=True)
        before = counters(world)
        world.hosts[restarted].stop()
        await within(30, lambda: world.hosts[restarted].broker is None)
        world.hosts[restarted].start()
        await within(30, lambda: all(len(state_of(world, "orders", it).isr) == 3 for it in range(3)))
        await client.admin.reassign("orders", {0: [world.image.controller_id, restarted]}, wait=True)
        added = counters(world) - before
        shrinks = {key[1:]: count for key, count in added.items() if key[0] == "isr_shrinks_total"}
        assert shrinks == {(str(restarted), "broker_stopping"): 4, (str(removed), "reassigned"): 1}

    play(story)
