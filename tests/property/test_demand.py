"""The demand of queues on whole simulated brokers (rule Q23)."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from random import Random

import pytest

from millpond.receipts import Outcome
from millpond.wire.demand import KEY_SPACE, KEYS_MAX, DemandShare, LimitedKey
from millpond_broker.core.queues import demand as counting
from millpond_broker.core.queues.placement import deferring
from tests.sim.cluster.script import leaders, play

SETTLE_SECONDS = 5
"""Virtual time in which workers have seen every message that they have room for."""


async def measure(client, topic="jobs"):
    (found,) = [each.demand for each in await client.admin.measure_demand(topic) if each.topic == topic]
    return found


async def demand(client, topic="jobs"):
    """The figure as soon as there is one."""
    async with asyncio.timeout(60):
        while (found := await measure(client, topic)) is None:
            await asyncio.sleep(0.1)
    return found


async def send(client, keys, partitions=3):
    """Spread the messages of each key over all partitions, as the jobs of a task are."""
    await client.admin.create_topic("jobs", partitions=partitions, exist_ok=True)
    await client.admin.alter_queue("jobs", "g")
    async with client.producer() as producer:
        for number in range(partitions):
            if share := keys[number::partitions]:
                await producer.send_many("jobs", [b""] * len(share), keys=share, partition=number)


@asynccontextmanager
async def working(client, may_begin=lambda _: True, *, ends=False, concurrency=200, **options):
    """Run a worker whose jobs never end, unless `ends`. Yields the keys of those that have begun."""
    begun = []

    async def handle(message):
        if may_begin(message):
            begun.append(message.key)
            await asyncio.sleep(0 if ends else 3600)

    async with client.worker("jobs", group="g", concurrency=concurrency, **options) as worker:
        running = asyncio.create_task(worker.run(handle, grace=0))
        await asyncio.sleep(SETTLE_SECONDS)
        yield begun
        running.cancel()
        await asyncio.wait([running])
    await asyncio.sleep(1)


@pytest.mark.parametrize("seed", range(4))
def test_a_limit_counts_once_for_all_partitions_with_workers_and_without(seed, monkeypatch):
    random = Random(seed)
    limits = {b"key %d" % number: random.randint(1, 6) for number in range(random.randint(1, 12))}
    keys = [key for key in limits for _ in range(random.choice([1, 3, 40, 90]))]
    random.shuffle(keys)
    expected = sum(min(count, limits[key]) for key, count in Counter(keys).items())
    if seed % 2:
        monkeypatch.setattr(deferring, "WAITING_MAX", 20)  # long lines are deferred

    async def story(world, client):
        await send(client, keys)
        assert await demand(client) == len(keys), "no worker has told the limits yet"
        async with working(client, lambda it: it.take_slot(limits[it.key], it.key)) as begun:
            assert await demand(client) == len(begun) == expected
        # Messages that were given back have lost their limit, and count beside the first ones of their key.
        without_workers = await demand(client)
        assert expected <= without_workers <= 2 * expected
        world.hosts[min(leaders(world, "jobs"))].kill()
        assert await measure(client) in (None, without_workers), "a part is never taken for the whole"
        await asyncio.sleep(SETTLE_SECONDS)
        assert await demand(client) == without_workers

    play(story)


def test_free_slots_count_while_all_workers_are_busy():
    async def story(_, client):
        await send(client, [b"a"] * 300)
        async with working(client, lambda it: it.take_slot(10, "a")):
            pass
        async with working(client, lambda it: it.take_slot(10, "a"), concurrency=2) as begun:
            assert len(begun) == 2
            assert 10 <= await demand(client) <= 20

    play(story)


def test_many_limited_keys_are_estimated_from_a_sample():
    random = Random(0)
    keys = [random.randrange(KEY_SPACE) for _ in range(20 * KEYS_MAX)]

    def total(taken):
        counts = dict.fromkeys(keys, LimitedKey(waiting=5, taken=taken, slots=3, at_once=3))
        share = DemandShare(limited=5 * len(keys), keys=counts)
        whole = DemandShare().plus(share).plus(share)
        assert len(whole.keys) == KEYS_MAX
        return whole.total(is_paused=False)

    assert 0.8 * len(keys) < total(taken=1) < 1.2 * len(keys)
    assert total(taken=2) == 1, "a key outside the sample may need a worker"


def test_a_partition_with_more_keys_than_it_lists_is_still_counted(monkeypatch):
    monkeypatch.setattr(counting, "KEYS_MAX", 8)
    monkeypatch.setattr(deferring, "WAITING_MAX", 20)

    async def story(_, client):
        await send(client, [b"%d" % number for number in range(20)] * 15, partitions=1)
        async with working(client, lambda it: it.take_slot(1, it.key)) as begun:
            assert (len(begun), await demand(client)) == (20, 21)
        assert 30 < await demand(client) < 80

    play(story, brokers=1, voters=1)


def test_a_key_that_awaits_its_token_counts_when_that_comes_also_without_workers():
    async def story(_, client):
        await send(client, [b"a"] * 30)
        async with working(client, lambda it: it.take_token(1 / 100, "a"), ends=True) as begun:
            assert (len(begun), await demand(client)) == (1, 0)
        assert await demand(client) == 0
        await asyncio.sleep(100)
        assert await demand(client) == 1

    play(story, brokers=1, voters=1)


def test_a_pause_a_rate_and_a_retry_hold_messages_back():
    async def story(_, client):
        await send(client, [b"a"] * 50)
        await client.admin.alter_queue("jobs", "g", rate=7)
        assert await demand(client) == 7
        await client.admin.alter_queue("jobs", "g", rate=None)
        received = await client.receipts.receive("jobs", "g", max_messages=3, lease=600)
        await client.admin.pause_queue("jobs", "g")
        assert await demand(client) == len(received) > 0
        await client.admin.resume_queue("jobs", "g")
        await client.receipts.settle([Outcome(received[0].receipt, "nack", delay=60)])
        assert await demand(client) == 49
        await asyncio.sleep(61)
        assert await demand(client) == 50

    play(story)


@pytest.mark.parametrize(("order", "expected"), [("key", 4), ("strict", 1)])
def test_an_order_lets_one_message_of_each_key_count(order, expected):
    async def story(_, client):
        await send(client, [b"a", b"b", b"c", b"d"] * 100, partitions=1)
        if order == "strict":  # deferred messages show a worker's order by key, but not this one
            await client.admin.alter_queue("jobs", "g", order=order)
        async with working(client, order=order, concurrency=2):
            assert await demand(client) == expected
        assert await demand(client) == 1, "the next worker finds out more"

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("is_by_key", [False, True])
def test_long_jobs_at_a_low_rate_ask_for_a_quarter_more_when_the_workers_are_full(is_by_key):
    async def story(_, client):
        await send(client, [b"a"] * 100, partitions=1)
        if not is_by_key:
            await client.admin.alter_queue("jobs", "g", rate=1)
        async with working(
            client, lambda it: not is_by_key or it.take_token(1, "a"), concurrency=16
        ) as begun:
            await asyncio.sleep(60)
            assert len(begun) == 16
            assert 20 <= await demand(client) <= 24

    play(story, brokers=1, voters=1)


def test_priorities_and_redriven_letters_count_and_a_queue_on_dead_letters_has_its_own_figure():
    async def story(_, client):
        await send(client, [b"a"])
        (message,) = await client.receipts.receive("jobs", "g")
        await client.receipts.settle([Outcome(message.receipt, "reject")])
        async with client.producer() as producer:
            await producer.send("jobs", b"", priority="high")
        await asyncio.sleep(SETTLE_SECONDS)
        await client.admin.alter_queue("jobs.dlq", "auditor")
        assert (await demand(client), await demand(client, "jobs.dlq")) == (1, 1)
        await client.admin.redrive("jobs", "g")
        assert await demand(client) == 2

    play(story)
