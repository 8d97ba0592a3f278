"""Whole simulated brokers whose deferred messages meet lost brokers, unreadable batches and upgrades (rules
Q17 to Q19).
"""

import asyncio
from contextlib import asynccontextmanager
from contextvars import Context

import pytest

from millpond.errors import BrokerNotReady, UnsupportedFormat
from millpond.wire.partitioner import partition_for
from millpond.wire.records import compression
from millpond_broker.core.cluster.internal_topics import QUEUES
from millpond_broker.queues import transfers
from tests.property.damaging import damage
from tests.sim.cluster.group import COORDINATORS, small_coordinators
from tests.sim.cluster.script import play, state_of, within
from tests.sim.loop import OWNER
from tests.support.small_bounds import small_bounds

GROUP = "hands"
BY_KEY = pytest.mark.parametrize("options", [{"order": "key"}, {"fair": "key"}], ids=["order", "fair"])


@pytest.fixture(autouse=True)
def _small_bounds():
    with small_bounds(), small_coordinators(0):
        yield


async def send(client, keys, **options):
    """Send one batch, with a job for each letter."""
    async with client.producer(**options) as producer:
        await producer.send_many("orders", [bytes(200)] * len(keys), keys=[key.encode() for key in keys])


@asynccontextmanager
async def working(client, *, fails_for=None, **options):
    """Yield the messages that a worker has begun. Those with the key `x` fail once, if there is a delay."""
    begun = []

    async def handle(message):
        begun.append(message)
        if fails_for and message.key == b"x" and message.attempt == 1:
            message.nack(fails_for)

    async with client.worker("orders", group=GROUP, **options) as worker:
        running = asyncio.create_task(worker.run(handle))
        yield begun
        await worker.close()
        await running


def table_of(world):
    queues = world.hosts[state_of(world, "orders").leader].broker.queues()
    return queues._dispatchers.running(GROUP, world.image.topic_ids["orders"], 0)


def assert_each_once(begun, offsets, options):
    assert sorted(each.offset for each in begun) == offsets
    for key in {each.key for each in begun} if "order" in options else ():
        of_key = [each.offset for each in begun if each.key == key]
        assert of_key == sorted(of_key)


async def defer(world, client):
    """Let 100 jobs fail. Return their coordinator, and a broker that has nothing of their state."""
    await client.admin.create_topic("orders", partitions=1)
    await send(client, "x" * 100)
    async with working(client, fails_for=10) as begun:
        await within(5, lambda: len(begun) == 100)
    coordinator = state_of(world, QUEUES.name, partition_for(GROUP.encode(), COORDINATORS)).leader
    other = min(world.hosts.keys() - {coordinator, state_of(world, "orders").leader})
    return world.hosts[coordinator], other


async def retry_all_at(world, client, leader):
    await client.admin.reassign("orders", {0: [leader, *sorted(world.hosts.keys() - {leader})]})
    await within(120, lambda: state_of(world, "orders").leader == leader)
    async with working(client) as begun:
        await within(60, lambda: len(begun) >= 100)
    assert sorted((each.offset, each.attempt) for each in begun) == [(at, 2) for at in range(100)]


def test_a_state_arrives_whole_although_its_coordinator_dies_between_two_parts(monkeypatch):
    async def story(world, client):
        coordinator, leader = await defer(world, client)
        more, asked, owner = transfers.Transfers.more, [], coordinator.owner

        def dying(self, line):
            asked.append(line)
            if len(asked) == 1:
                world.loop.call_soon(coordinator.kill, context=Context())
            return more(self, line)

        monkeypatch.setattr(transfers.Transfers, "more", dying)
        await retry_all_at(world, client, leader)
        assert owner.is_dead

    play(story)


def test_a_state_that_is_one_transfer_too_many_comes_once_an_abandoned_one_has_expired(monkeypatch):
    async def story(world, client):
        _, leader = await defer(world, client)
        first, refusals, abandoned = transfers.Transfers.first, [], []

        def crowded(self, reply):
            try:
                if not abandoned and getattr(reply, "load", 0):
                    abandoned.append(first(self, reply))
                return first(self, reply)
            except BrokerNotReady:
                refusals.append(world.loop.time())
                raise

        monkeypatch.setattr(transfers, "TRANSFERS_MAX", 1)
        monkeypatch.setattr(transfers.Transfers, "first", crowded)
        await retry_all_at(world, client, leader)
        assert 0 < refusals[-1] - refusals[0] <= transfers.KEEP_SECONDS

    play(story)


@BY_KEY
@pytest.mark.parametrize("is_lost", [False, True], ids=["damaged", "lost"])
@pytest.mark.parametrize("is_deferred", [False, True], ids=["new", "deferred"])
def test_a_bad_batch_takes_no_other_job_with_it(options, is_lost, is_deferred):
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1)
        for _ in range(4):
            await send(client, "aab" * 10)
        if is_deferred:
            async with client.worker("orders", group=GROUP, concurrency=5, **options) as worker:
                held = [message for _ in range(3) for message in await worker.poll(5, 0.5)]
                await asyncio.sleep(1)
                for message in held:
                    message.release()
            assert 70 in table_of(world).progress.deferred
        struck = world.hosts if is_lost else state_of(world, "orders").replicas[:2]
        await damage(world, dict.fromkeys(struck, (60,)))
        if is_lost:
            assert await client.admin.give_up_damaged("orders", partition=0) == [range(60, 90)]
        left = [at for at in range(120) if not (is_lost and 60 <= at < 90)]
        async with working(client, **options) as begun:
            await within(60, lambda: len(begun) >= len(left) and table_of(world).progress.head == 120)
        assert_each_once(begun, left, options)

    play(story)


@BY_KEY
def test_workers_get_a_batch_that_the_broker_cannot_decompress(options, monkeypatch):
    async def story(world, client):
        functions, ours, refused = compression._codec_functions, OWNER.get(), []

        def only_here(codec):
            if codec is compression.Codec.GZIP and OWNER.get() is not ours:
                refused.append(codec)
                raise UnsupportedFormat(what="gzip compression is not installed")
            return functions(codec)

        await client.admin.create_topic("orders", partitions=1)
        for codec in ("none", "gzip", "none"):
            await send(client, "xab" * 10, compression=codec)
        monkeypatch.setattr(compression, "_codec_functions", only_here)
        async with working(client, fails_for=0.05, **options) as begun:
            await within(60, lambda: len(begun) >= 120)
        assert refused
        assert_each_once([it for it in begun if it.key != b"x" or it.attempt > 1], [*range(90)], options)

    play(story)
