"""An old copy of a data directory registers only if an operator asks for that (rule 83)."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from millpond.client import Client
from millpond.errors import NotADataDirectory
from millpond_broker.cluster.starts import RESTORED, UNREGISTERED_MAX
from millpond_broker.core.metadata.commands import RegisterBroker
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.storage.document import read_document, write_document
from tests.sim.cluster.process import DATA_DIR, BrokerHost
from tests.sim.cluster.script import play, within
from tests.sim.cluster.world import World
from tests.sim.disk import SimFiles


async def restart(host: BrokerHost, disk: SimFiles | None = None) -> None:
    host.kill(power=True)
    host.disk = disk or host.disk
    host.start()
    await within(30, lambda: host.is_ready)


async def assert_refused(host: BrokerHost, disk: SimFiles) -> None:
    world, errors = host.world, []
    epoch = world.image.brokers[host.broker_id].epoch
    host.kill()
    host.disk = disk
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world, "broker_failed", lambda _host, error: errors.append(error))
        host.start()
        await within(30, lambda: errors)
    assert [type(error) for error in errors[0].exceptions] == [NotADataDirectory]
    assert world.image.brokers[host.broker_id].epoch == epoch


def copy_of(host: BrokerHost) -> SimFiles:
    copy = host.disk.clone(Random(1))
    copy.crash()
    return copy


@pytest.mark.parametrize("broker_id", [3, 4], ids=["voter", "observer"])
@pytest.mark.parametrize("is_from_before_the_upgrade", [False, True])
def test_an_old_copy_is_refused_and_the_original_returns(broker_id, is_from_before_the_upgrade):
    async def story(world: World, _client: Client) -> None:
        host = world.hosts[broker_id]
        original, copy = host.disk, copy_of(host)
        if is_from_before_the_upgrade:
            identity = read_document(copy, DATA_DIR / "identity", "identity") | {"feature_level": 26}
            del identity["starts"]
            write_document(copy, DATA_DIR / "identity", "identity", identity)
        await restart(host)
        for _ in range(2):
            await assert_refused(host, copy)
        await restart(host, original)

    play(story, brokers=4)


def test_a_deliberate_restore_replaces_the_original():
    async def story(world: World, _client: Client) -> None:
        host = world.hosts[4]
        original, copy = host.disk, copy_of(host)
        await restart(host)
        copy.open(DATA_DIR / RESTORED, create=True).close()
        await restart(host, copy)
        assert not copy.exists(DATA_DIR / RESTORED)
        await assert_refused(host, original)
        await restart(host, copy)

    play(story, brokers=4)


@pytest.mark.parametrize("has_registered", [False, True])
def test_a_broker_returns_after_any_number_of_power_failures_around_its_registration(has_registered):
    async def story(world: World, _client: Client) -> None:
        host, propose, reached = world.hosts[4], Metadata.propose, []

        async def hang_at_registration(self, command, *arguments):
            if not isinstance(command, RegisterBroker):
                return await propose(self, command, *arguments)
            if has_registered:
                await propose(self, command, *arguments)
            reached.append(command)
            return await asyncio.Event().wait()

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Metadata, "propose", hang_at_registration)
            for _ in range(UNREGISTERED_MAX + 3):
                reached.clear()
                host.kill(power=True)
                host.start()
                await within(30, lambda: reached)
        await restart(host)
        assert host.disk.list(DATA_DIR)["identity"] == 2 * 512, "a full disk has no room for more"

    play(story, brokers=4)
