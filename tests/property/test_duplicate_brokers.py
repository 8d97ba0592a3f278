"""Two processes that claim one broker cause a warning with both addresses, and a restart does not."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from millpond.client import Client
from millpond.errors import NotADataDirectory
from millpond_broker import app
from millpond_broker.cluster.duplicates import EXPIRE_SECONDS
from millpond_broker.observe.metrics import BrokerMetrics
from tests.sim.cluster.calls import client_address_of
from tests.sim.cluster.peers import SimPeerStreams
from tests.sim.cluster.ports import ProcessFiles, SimBlocking
from tests.sim.cluster.process import BrokerHost, config_of
from tests.sim.cluster.script import health_problems, play, within
from tests.sim.cluster.world import World
from tests.sim.loop import Owner

KIND = "duplicate_broker"
MACHINE = 50
ADDRESS = "copy.sim:7070"


def start_copy(world: World, broker_id: int) -> asyncio.Future[NotADataDirectory]:
    """Start a broker with the same ID and directory ID on another machine. Return its refusal.

    The simulation has one Raft node for each ID, so the copy observes a voter, as a real one does.
    """
    host = BrokerHost(world, broker_id)
    assert host.directory_id == world.hosts[broker_id].directory_id
    owner, random, refusal = Owner("copy"), Random(1), world.loop.create_future()
    world.network.add(MACHINE)
    world.network.up(MACHINE, owner)

    async def run() -> None:
        files = ProcessFiles(host.disk, owner)
        disk = SimBlocking(world.loop, owner, random, host.speed)
        streams = SimPeerStreams(world.network, owner, MACHINE, world.doors)
        broker = app.assemble(
            config_of(broker_id, None),
            files,
            syncs=disk,
            disk=disk,
            clock=host.clock,
            metrics=BrokerMetrics(),
            new_id=lambda: random.randbytes(16),
            streams=streams,
            open_metadata=lambda directory: host._open_subscribed(directory, files, streams, disk),
        )
        try:
            await broker.run(ADDRESS, lambda: None, asyncio.Event())
        except* NotADataDirectory as errors:
            refusal.set_result(errors.exceptions[0])

    world.loop.call_soon(lambda: world.loop.create_task(run()), context=owner.context)
    return refusal


def broker_with(world: World, role: str) -> int:
    controller = world.image.controller_id
    return {"controller": controller, "voter": controller % 3 + 1, "observer": 4}[role]


def collect_warnings(world: World) -> list[str]:
    """The names of the warnings that brokers log from now on, or the kinds of their health problems."""
    found = []
    world.on_warning.append(lambda name, fields: found.append(fields.get("kind", name)))
    return found


@pytest.mark.parametrize("role", ["controller", "voter", "observer"])
def test_a_copy_is_reported_once_with_both_addresses_and_then_gives_up(role):
    async def story(world: World, client: Client) -> None:
        broker_id = broker_with(world, role)
        addresses = client_address_of(broker_id, world.domain), ADDRESS
        warnings = collect_warnings(world)
        events = client.admin.follow_events(limit=0)
        followed = asyncio.ensure_future(anext(events))
        refusal = start_copy(world, broker_id)
        event = await asyncio.wait_for(followed, 25)
        await events.aclose()
        assert (event.kind, event.broker, event.addresses) == (KIND, broker_id, addresses)

        assert addresses[0] in (await asyncio.wait_for(refusal, 10)).reason
        ((trouble,),) = (await client.admin.status()).troubles.values()
        assert trouble.kind == KIND
        assert all(address in text for address in addresses for text in (trouble.text, event.message))
        assert [it.index for it in await client.admin.events() if it.kind == KIND] == [event.index]
        assert (warnings[0], set(warnings[1:])) == (KIND, {"not_registered_yet"})
        assert world.is_whole()

        await within(EXPIRE_SECONDS + 2, lambda: not health_problems(world, KIND))

    play(story, brokers=4)


@pytest.mark.parametrize("role", ["controller", "observer"])
@pytest.mark.parametrize("how", ["restart", "new address", "pause"])
def test_replacing_a_dead_or_paused_process_is_no_warning(role, how):
    async def story(world: World, client: Client) -> None:
        host = world.hosts[broker_with(world, role)]
        epoch = world.image.brokers[host.broker_id].epoch
        warnings = collect_warnings(world)
        (host.pause if how == "pause" else host.kill)()
        if how == "restart":
            host.start()
        else:
            start_copy(world, host.broker_id)
        await within(20, lambda: world.image.brokers[host.broker_id].epoch > epoch)
        await asyncio.sleep(EXPIRE_SECONDS)
        assert not {KIND, "not_registered_yet"} & set(warnings)

    play(story, brokers=4)


def test_a_dead_process_that_cannot_be_fenced_is_no_duplicate(monkeypatch):
    async def story(world: World, client: Client) -> None:
        monkeypatch.setattr("millpond_broker.cluster.controller.plan", lambda *_: [])
        epoch = world.image.brokers[4].epoch
        warnings = collect_warnings(world)
        world.hosts[4].kill()
        world.hosts[4].start()
        await asyncio.sleep(2 * EXPIRE_SECONDS)
        assert world.image.brokers[4].epoch == epoch
        assert KIND not in warnings

    play(story, brokers=4)
