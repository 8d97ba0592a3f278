"""The controller keeps an issuer's keys current (rule A2). These clusters run in virtual time."""

import asyncio

import pytest

from millpond.errors import BrokerNotReady, Unauthenticated
from millpond_broker.access import issuers
from tests.sim.cluster.provider import URL, SimulatedProvider, name_at
from tests.sim.cluster.script import health_problems, play, within


@pytest.fixture
def provider():
    made = SimulatedProvider()
    with made.installed():
        yield made


async def brokers_with_issuer(world, client):
    await client.admin.add_issuer("corp", URL, audience="millpond", check=False)
    await asyncio.sleep(2)
    return [host.broker for host in world.hosts.values()]


def test_unknown_keys_cause_one_fetch_a_minute_and_a_new_key_only_waits(provider):
    async def story(world, client):
        brokers = await brokers_with_issuer(world, client)
        with pytest.raises(Unauthenticated, match="not signed by any key"):
            await name_at(brokers[0], 99)
        provider.published.append(1)
        for broker in brokers * 10:
            await asyncio.sleep(1)
            with pytest.raises(BrokerNotReady):
                await name_at(broker, 1)
        assert provider.fetches == 2
        await asyncio.sleep(31)
        assert await asyncio.gather(*(name_at(broker, 1) for broker in brokers)) == ["corp:ann"] * 3
        assert provider.fetches == 3

    play(story)


def test_keys_outlast_an_outage_with_a_warning_and_a_withdrawn_one_ends(provider, monkeypatch):
    monkeypatch.setattr(issuers, "REFRESH_MS", 10_000)

    async def story(world, client):
        brokers = await brokers_with_issuer(world, client)
        provider.is_down = True
        await within(90, lambda: health_problems(world, "issuer_unreachable"))
        assert [(it.keys, it.error) for it in await client.admin.list_issuers()] == [(1, "it is down")]
        assert [await name_at(broker, 0) for broker in brokers] == ["corp:ann"] * 3
        provider.is_down = False
        provider.published = [1]
        await within(150, lambda: not health_problems(world, "issuer_unreachable"))
        with pytest.raises(Unauthenticated, match="not signed by any key"):
            await name_at(brokers[0], 0)

    play(story)
