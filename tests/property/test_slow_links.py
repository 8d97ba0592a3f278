"""A slow link is not taken for a dead broker, and a dead broker is left soon (rule N4). In virtual time."""

import asyncio
import random
from collections import Counter

import pytest

import millpond
from millpond._core.producer.accumulator import Preferred
from millpond._transport.connection.watch import WATCH_FIRST_SECONDS
from millpond.backup import back_up
from millpond_broker.access.identity import Identity
from tests.sim.cluster import calls
from tests.sim.cluster.network import End
from tests.sim.cluster.script import play, state_of, within
from tests.sim.loop import OWNER
from tests.sim.mixed.admins import MemoryStore

LARGE = random.Random(0).randbytes(900_000)
BYTES_PER_SECOND = 25_000


@pytest.fixture
def opened(monkeypatch):
    """All calls share one slow queue in each direction. Counts the calls by method."""
    take, free_at, counts = End._take, Counter(), Counter()

    def queued(end, message):
        if isinstance(message, calls.Begin):
            counts[message.path.rpartition("/")[2]] += 1
        if isinstance(message, calls.Data):
            now, way = end._network.loop.time(), (end.peer_id, end.host_id)
            free_at[way] = max(now, free_at[way]) + len(message.data) / BYTES_PER_SECOND
            link = end._network.link(*way)
            with monkeypatch.context() as patch:
                patch.setattr(link, "delay", free_at[way] - now)
                take(end, message)
        else:
            take(end, message)

    monkeypatch.setattr(End, "_take", queued)
    return counts


@pytest.mark.parametrize("reader", ["consumer", "group", "worker"])
def test_a_record_that_takes_half_a_minute_each_way_needs_no_second_stream(opened, reader):
    async def story(_world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer:
            for value in (b"small", LARGE):
                await producer.send("t", value)
        options = {} if reader == "consumer" else {"group": "g"}
        source = (client.worker if reader == "worker" else client.consumer)("t", **options)
        async with asyncio.timeout(50), source:
            opened["Join"] = 0
            for value in (b"small", LARGE):
                record = await anext(source)
                assert record.value == value
                if reader == "worker":
                    await record.ack()
            assert (opened["Produce"], opened["Fetch"] + opened["Work"], opened["Join"]) == (1, 1, 0)

    play(story, brokers=1, voters=1)


def test_a_worker_whose_pongs_wait_behind_its_messages_gets_each_message_once(opened):
    count, size_bytes, handled = 6, 200_000, []

    async def handle(message):
        handled.append(message.offset)

    async def story(_world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer:
            for _ in range(count):
                await producer.send("t", LARGE[:size_bytes])
        async with client.worker("t", group="g", concurrency=4) as worker:
            run = asyncio.create_task(worker.run(handle))
            await within(1.3 * count * size_bytes / BYTES_PER_SECOND, lambda: len(handled) == count)
            await worker.close()
            await run
        assert (sorted(handled), opened["Work"]) == ([*range(count)], 1)

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("delay_s", [0.02, 0.5])
def test_a_slow_broker_gets_no_more_than_its_share_of_the_records_without_a_key(delay_s):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=6)
        async with client.producer() as producer:
            for _ in range(6):
                await producer.send("t", b"warm")
            world.network.link(2, 100).delay = delay_s
            deliveries = []
            for _ in range(600):
                deliveries.append(await producer.enqueue("t", b"v"))
                await asyncio.sleep(0.01)
            shares = Counter([state_of(world, "t", (await each).partition).leader for each in deliveries])
        assert len(shares) == 3
        assert shares[2] < 0.38 * len(deliveries)

    play(story)


async def write_large(client):
    await client.admin.create_topic("t", partitions=1)
    async with client.producer() as producer:
        await producer.send("t", LARGE)


def test_the_watch_and_a_call_wait_behind_a_large_record(opened):
    async def story(_world, client):
        await write_large(client)
        async with client.consumer("t") as consumer:
            reading = asyncio.create_task(anext(consumer))
            await asyncio.sleep(2)
            await client.admin.create_topic("u", partitions=1, timeout=60)
            await reading
        assert opened["Watch"] == 1
        assert opened["CreateTopic"] <= 3

    play(story, brokers=1, voters=1)


def test_a_transaction_with_a_large_record_commits(opened):
    async def story(_world, client):
        await write_large(client)
        async with client.producer(transactional_id="p") as producer, producer.transaction():
            await producer.send("t", LARGE)
        assert opened["Produce"] == 2

    play(story, brokers=1, voters=1)


def test_a_large_record_is_sent_once_beside_a_download(opened):
    async def story(_world, client):
        await write_large(client)
        async with client.consumer("t") as consumer, client.producer() as producer:
            reading = asyncio.create_task(anext(consumer))
            await asyncio.sleep(22)
            await producer.send("t", LARGE)
            await reading
        assert opened["Produce"] == 2

    play(story, brokers=1, voters=1)


def test_a_backup_gets_a_large_record(opened):
    async def story(_world, client):
        await write_large(client)
        await back_up(client, MemoryStore(), topics=["t"])
        assert opened["Fetch"] == 1

    play(story, brokers=1, voters=1)


def test_a_large_value_of_a_key_needs_no_second_stream(opened):
    async def story(_world, client):
        config = {"cleanup_policy": "compact", "key_index": "true"}
        await client.admin.create_topic("t", partitions=1, config=config)
        table = client.table("t", lazy=True)
        for value in (b"small", LARGE):
            await table.set(b"k", value, timeout=60)
            assert (await table.get(b"k", timeout=60)).value == value
        assert opened["Use"] == 1

    play(story, brokers=1, voters=1)


def test_large_metadata_arrive(opened, monkeypatch):
    monkeypatch.setattr("millpond._streams.pieces.PIECE_BYTES", 500)

    async def story(_world, client):
        for number in range(12):
            await client.admin.create_topic(f"{number}" + "t" * 200, partitions=1)
        monkeypatch.setitem(globals(), "BYTES_PER_SECOND", 500)
        async with millpond.connect(calls.client_address_of(1), timeout=60) as late:
            assert opened["Watch"] == 2
            assert len(await late.admin.list_topics(timeout=120)) == 12

    play(story, brokers=1, voters=1)


def test_a_consumer_that_stood_still_after_its_ping_keeps_its_stream(opened):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.consumer("t") as consumer:
            reading = asyncio.create_task(anext(consumer))
            await asyncio.sleep(1)
            back, owner, loop = world.network.link(1, 100), OWNER.get(), world.loop
            back.stalled_kind = calls.CALL
            await asyncio.sleep(3)
            for end in world.network._ends:
                end.gives_up_at = loop.time() + 20  # as the keepalive of real clients
            loop.call_later(6, loop.resume, owner, context=world.network._hosts[1].owner.context)
            owner.is_paused = True
            await asyncio.sleep(6.2)
            back.stalled_kind = ""
            for end in world.network._ends:
                end.plan()
            async with client.producer() as producer:
                await producer.send("t", b"x")
            await reading
        assert opened["Fetch"] == 1

    play(story, brokers=1, voters=1)


def test_a_worker_leaves_a_hung_broker_as_soon_as_another_leads():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer, client.worker("t", group="g") as worker:
            await producer.send("t", b"before")
            await (await anext(worker)).ack()
            await asyncio.sleep(0.5)
            hung = world.network._hosts[state_of(world, "t").leader].owner
            hung.is_paused = True
            for end in world.network._ends:
                if end.kind == calls.CALL:
                    end.gives_up_at = world.loop.time() + 20  # as the keepalive of real clients
            async with asyncio.timeout(5):
                await producer.send("t", b"after")
                message = await anext(worker)
            assert message.value == b"after"
            await message.ack()
            world.loop.resume(hung)

    play(story)


@pytest.mark.parametrize(("alias", "seconds"), [("", 0.3), ("alias-of-", 0.5)])
def test_a_new_client_waits_only_once_for_a_silent_broker(alias, seconds, monkeypatch):
    broker_of = calls.broker_of
    monkeypatch.setattr(calls, "broker_of", lambda address: broker_of(address.removeprefix("alias-of-")))

    async def story(world, client):
        await client.admin.create_topic("t", partitions=3)
        await asyncio.sleep(1)
        world.network.link(100, state_of(world, "t").leader).is_cut = True
        bootstrap = ",".join(alias + calls.client_address_of(each) for each in (1, 2, 3))
        began = world.loop.time()
        async with millpond.connect(bootstrap) as new, new.producer() as producer:
            assert (await producer.send("t", b"job", partition=Preferred(lambda *_: 0))).partition != 0
            assert world.loop.time() - began < seconds

    play(story)


@pytest.mark.parametrize("addresses", [1, 3])
def test_a_new_client_gets_into_brokers_that_accept_each_call_late(monkeypatch, addresses):
    caller = Identity.caller

    async def late(identity, credentials):
        await asyncio.sleep(1.5 * WATCH_FIRST_SECONDS)
        return await caller(identity, credentials)

    async def story(world, _client):
        monkeypatch.setattr(Identity, "caller", late)
        bootstrap = ",".join(
            calls.client_address_of(each, world.domain) for each in [*world.hosts][:addresses]
        )
        async with millpond.connect(bootstrap, timeout=30) as client:
            assert len(client.connection.view.brokers) == 3

    play(story)
