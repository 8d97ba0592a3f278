"""A standby follows erasures while its brokers fail and its mirror dies (rule E6)."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from millpond import mirror
from millpond.errors import ErasureIncomplete
from millpond_broker.queues import coordinator
from tests.property.standby_site import Site
from tests.sim.cluster.nemesis import PROCESSES, Mix, Nemesis
from tests.sim.cluster.script import play, state_of, within
from tests.support.customers import DAY, KEPT, SECRET, fill, records, work_off

KEYS = (b"ann", b"bob", b"cy")


@pytest.mark.parametrize("seed", range(2))
def test_no_disk_of_a_standby_keeps_an_erased_record_and_a_promotion_has_all_others(seed):
    async def scenario(world, client):
        random = Random(seed)
        site = Site(world, brokers=random.choice((1, 3)))
        keys = {}
        erased = set()

        def new_record():
            secret = b"secret-%05d" % len(keys)
            keys[secret] = random.choice(KEYS)
            return {"value": secret, "key": keys[secret]}

        async def erase():
            key = random.choice(KEYS)
            erased.update(secret for secret, its in keys.items() if its == key)
            await client.admin.erase("events", keys=[key])

        await client.admin.create_topic("events", partitions=1)
        async with (
            await site.connect() as standby,
            client.producer(compression="none") as producer,
            client.producer(transactional_id="books", compression="none") as books,
        ):
            site.start_mirror()
            await site.settled(standby)
            copy_id = standby.connection.view.topics["events"].topic_id
            nemesis = Nemesis(site.cluster, Mix(PROCESSES, 3.0))
            nemesis.begin()
            for _ in range(12):
                await producer.schedule("events", **new_record(), delay=DAY)
                async with books.transaction():  # what lies behind its record stays staged
                    await books.send("events", **new_record())
                    await asyncio.gather(*(producer.send("events", **new_record()) for _ in range(4)))
                    await asyncio.sleep(random.choice((0, 0.5)))
                await asyncio.sleep(random.choice((0, 0.1, 2)))
                if random.random() < 0.5:
                    await erase()
                await asyncio.sleep(random.uniform(0, 0.5))
                if random.random() < 0.5:
                    site.stop_mirror()
                    site.start_mirror()
            nemesis.heal()
            await within(120, site.cluster.is_whole)
            await site.settled(standby)
            assert erased
            assert site.secrets() == keys.keys() - erased
            status = await mirror.status(standby)
            assert (status.loss, standby.connection.view.topics["events"].topic_id) == ("", copy_id)

            site.stop_mirror()
            await mirror.promote(standby)
            assert await records(standby, "events") == await records(client, "events")
            waiting = [await it.admin.list_scheduled("events", values=True) for it in (standby, client)]
            assert {it.value for it in waiting[0]} == {it.value for it in waiting[1]}

    play(scenario, seed=seed)


def test_a_partition_that_had_no_leader_at_the_erase_keeps_the_later_records_of_the_key():
    async def scenario(world, client):
        site = Site(world, brokers=1)
        await client.admin.create_topic("events", partitions=1, replicas=1)
        async with await site.connect() as standby, client.producer(compression="none") as producer:
            await producer.send("events", b"secret-00000", key=b"ann")
            site.start_mirror()
            await site.settled(standby)
            site.stop_mirror()
            host = world.hosts[state_of(world, "events").leader]
            host.kill()
            await within(30, lambda: client.connection.view.leader("events", 0) is None)
            with pytest.raises(ErasureIncomplete):
                await client.admin.erase("events", keys=[b"ann"])
            host.start()
            await producer.send("events", b"secret-00001", key=b"ann")
            site.start_mirror()
            await site.settled(standby)
            assert await records(standby, "events") == [(1, b"ann", b"secret-00001")]
            assert site.secrets() == {b"secret-00001"}

    play(scenario)


@pytest.mark.parametrize("is_erased_first", [False, True], ids=["as a standby", "before its return"])
def test_a_former_primary_loses_its_old_scheduled_messages_and_failure_reasons(is_erased_first, monkeypatch):
    monkeypatch.setattr(coordinator, "FORGET_SECONDS", 10.0)

    async def scenario(world, client):
        async def erase():
            for topic in ("events", "hooks"):
                await client.admin.erase(topic, keys=[b"ann"])

        site = Site(world, brokers=1)
        await fill(client)
        async with await site.connect() as standby:
            await fill(standby)
            await mirror.reset(standby)
            assert site.secrets() == {SECRET}
            if is_erased_first:
                await erase()
            site.start_mirror()
            await site.settled(standby)
            if not is_erased_first:
                await erase()
                await site.settled(standby)
            assert site.secrets() == set()
            site.stop_mirror()
            assert (await mirror.promote(standby)).scheduled == 1
            assert await work_off(standby) == KEPT

    play(scenario, brokers=1, voters=1)
