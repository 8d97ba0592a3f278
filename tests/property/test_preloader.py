"""No reader lets the event loop of a simulated broker wait for pages that were evicted (rule 70)."""

import asyncio
import traceback
from contextlib import suppress
from random import Random
from unittest.mock import patch

import pytest

from millpond.wire.errors import BrokerNotReady, OperationTimeout
from millpond_broker.keys.leader import PartitionKeys
from millpond_broker.queues.backup import Restoring
from millpond_broker.replication import log_maintenance
from millpond_broker.replication.preloader import FRESH_SECONDS, LOADING_MAX, WAIT_SECONDS_MAX, Preloader
from millpond_broker.storage.page_cache import BLOCK_BYTES
from tests.sim.cluster.process import _ShortOfDescriptors
from tests.sim.cluster.script import play, replica, state_of, values_of, within
from tests.sim.cluster.sdk import SdkProcess
from tests.sim.disk import SimFiles, _SimFile

VALUES = [Random(number).randbytes(30_000) for number in range(24)]
KEYS = [b"%d" % number for number in range(len(VALUES))]


async def fill(client, **config):
    await client.admin.create_topic("t", partitions=1, config={"segment_bytes": 200_000, **config})
    async with client.producer() as producer:
        for key, value in zip(KEYS, VALUES, strict=True):
            await producer.send("t", value, key=key)


async def consume(client, topic, group):
    async with client.consumer(topic, group=group, stop="end") as consumer:
        assert [record async for record in consumer]


async def evict(world):
    await asyncio.sleep(2 * FRESH_SECONDS)
    for host in world.hosts.values():
        host.disk.evictions += 1
        for partition in () if host.broker is None else host.broker._running_replicas():
            for segment in partition.log._segments.sealed:
                segment._reset_indexes()  # as after a start


async def backlog_and_redelivery(world, client):
    await fill(client)
    await evict(world)
    seen = []
    async with client.worker("t", group="g", retries=[10], concurrency=50) as worker:
        async for message in worker:
            seen.append(message.value)
            message.nack() if len(seen) <= len(VALUES) else message.ack()
            if len(seen) == len(VALUES):
                await evict(world)
            elif len(seen) == 2 * len(VALUES):
                break
    assert sorted(seen) == sorted(2 * VALUES)


async def parked_behind_their_key(world, client):
    await client.admin.create_topic("t", partitions=1)
    async with client.producer() as producer:
        for number, value in enumerate(VALUES[:6]):
            await producer.send("t", value, key=KEYS[number % 2])
    async with client.worker("t", group="g", order="key", retries=[1000], concurrency=50) as worker:
        messages = aiter(worker)
        (await anext(messages)).nack()
        await anext(messages)
        await evict(world)
        await asyncio.sleep(1)
        described = await client.admin.describe_queue("t", "g")
        assert (described.waiting, described.leased) == (3, 1)


async def receipts(world, client):
    await fill(client)
    await client.admin.alter_queue("t", "g", retries=[0.1])
    for _ in range(2):
        await evict(world)
        seen = []
        while len(seen) < len(VALUES):
            seen += await client.receipts.receive("t", "g", 50, wait=5, lease=10)
        assert sorted(each.value for each in seen) == sorted(VALUES)
        await asyncio.sleep(15)


async def dead_letters(world, client):
    await fill(client)
    async with client.worker("t", group="g", concurrency=50) as worker:
        messages = aiter(worker)
        held = [await anext(messages) for _ in VALUES]
        await evict(world)
        for message in held:
            message.reject("no")
    await asyncio.sleep(5)
    assert await values_of(client, "t.dlq") == VALUES


async def single_messages(world, client):
    await fill(client)
    for number in 3, 17:
        await evict(world)
        assert await client.admin.find_message("t", "g", key=KEYS[number]) is not None


async def keys(world, client):
    await fill(client, cleanup_policy="compact")
    await evict(world)
    await client.admin.alter_topic("t", config={"key_index": "true"})
    table = client.table("t", lazy=True)
    await table.set(b"brief", VALUES[0], ttl=20)
    await evict(world)
    assert [each.value for each in await asyncio.gather(*map(table.get, KEYS))] == VALUES
    await evict(world)
    await within(30, lambda: replica(world, 1, "t").keys.entries.count == len(KEYS))


async def latest_batches_after_compaction(world, client):
    await client.admin.create_topic("t", partitions=1, config={"cleanup_policy": "compact"})
    async with client.producer() as producer:
        for value in b"old", b"new":
            await producer.send("t", value, key=b"k")
    await client.admin.compact_topic("t")
    await evict(world)
    assert await values_of(client, "t") == [b"new"]


async def times_and_lag(world, client):
    await fill(client)
    await evict(world)
    assert list((await client.admin.list_offsets("t", at=1)).values()) == [0]
    await consume(client, "t", "g")
    await client.admin.reset_offsets("g", "t", to=14)
    await evict(world)
    assert [each.lag_records for each in (await client.admin.describe_group("g")).offsets] == [10]


async def lag_behind_aborted(world, client):
    await client.admin.create_topic("t", partitions=1)
    async with client.producer(transactional_id="p") as producer:
        with suppress(LookupError):
            async with producer.transaction():
                for value in VALUES[:8]:
                    await producer.send("t", value)
                raise LookupError
        async with producer.transaction():
            await producer.send("t", VALUES[0])
    await consume(client, "t", "g")
    await client.admin.reset_offsets("g", "t", to=0)
    await evict(world)
    assert [each.lag_records for each in (await client.admin.describe_group("g")).offsets] == [1]


async def committed_schedules(world, client):
    await client.admin.create_topic("t", partitions=1)
    async with client.producer() as producer:
        await producer.schedule("t", VALUES[0], delay=100, id="gone")
    async with client.producer(transactional_id="p") as producer, producer.transaction():
        for value in VALUES[1:6]:
            await producer.schedule("t", value, delay=100, id="kept")
        await producer.cancel("t", "gone")
        await evict(world)
    assert [each.id for each in await client.admin.list_scheduled("t")] == ["kept"]


async def schedules_sent_again(world, client):
    await client.admin.create_topic("t", partitions=1)
    async with client.producer() as producer:
        await producer.schedule("t", VALUES[0], delay=1)
    with patch.object(replica(world, 1, "t"), "_append", side_effect=BrokerNotReady(reason="not yet")):
        await asyncio.sleep(2)
        await evict(world)
        await asyncio.sleep(2)
    await within(30, lambda: replica(world, 1, "t").high_watermark)
    assert await values_of(client, "t") == VALUES[:1]


async def retention(world, client):
    await fill(client)
    await evict(world)
    await client.admin.alter_topic("t", config={"retention_bytes": 250_000})
    await within(100, lambda: replica(world, 1, "t").log.log_start >= 12)


async def lost_indexes(world, client):
    await fill(client)
    await evict(world)
    sealed = replica(world, 1, "t").log._segments.sealed
    for segment in sealed:
        segment.remove_indexes()
    assert await values_of(client, "t") == VALUES
    assert all(world.hosts[1].disk.exists(each.path.with_suffix(".index")) for each in sealed)


async def schedules(world, client):
    await client.admin.create_topic("t", partitions=1)
    async with client.producer() as producer:
        for key, value in zip(KEYS, VALUES, strict=True):
            await producer.schedule("t", value, delay=20, id=key.decode())
        await evict(world)
        assert await producer.cancel("t", "0")
    await evict(world)
    assert len(await client.admin.list_scheduled("t")) == len(VALUES) - 1
    await evict(world)
    await asyncio.sleep(20)
    assert sorted(await values_of(client, "t")) == sorted(VALUES[1:])


async def fail_over_and_catching_up(world, client):
    await client.admin.create_topic("later", partitions=1)
    async with client.producer() as producer:
        for name in "abcdefgh":
            await producer.schedule("later", b"", delay=3600, id=name)
            await producer.send("later", b"")
            await consume(client, "later", name)
    await fill(client)
    await evict(world)
    world.hosts[2].stop()
    await within(30, lambda: world.hosts[2].owner is None)
    assert len(await client.admin.list_scheduled("later")) == 8
    async with client.producer() as producer:
        await producer.send_many("t", VALUES)
    await evict(world)
    world.hosts[2].start()
    await within(30, lambda: 2 in state_of(world, "t").isr)


async def keys_of_an_earlier_leaders_messages(world, client):
    """The leader needs them when their worker dies."""
    await fill(client)
    held = {}
    host = world.hosts[1]

    async def hold(its_client):
        async with its_client, its_client.worker("t", group="g", order="key", concurrency=50) as worker:
            async for message in worker:
                held[message.offset] = message

    process = SdkProcess(world, 101, "worker")
    process.run(hold)
    await within(30, lambda: len(held) == len(VALUES))
    host.stop()
    await within(30, lambda: host.owner is None)
    host.start()
    await within(30, world.is_whole)
    await asyncio.sleep(2)
    process.crash()
    await evict(world)
    await asyncio.sleep(30)
    assert (await client.admin.describe_queue("t", "g")).leased == 0


async def lag_behind_forgotten_markers(world, client):
    await client.admin.create_topic("t", partitions=1, config={"segment_bytes": 200_000})
    async with client.producer(transactional_id="p") as producer, producer.transaction():
        await producer.send("t", VALUES[0])
    async with client.producer() as producer:
        await producer.send("t", b"".join(VALUES[:8]))
    await consume(client, "t", "g")
    await client.admin.reset_offsets("g", "t", to=1)
    await evict(world)
    transactions = type(replica(world, 1, "t").log.producers.transactions)
    with patch.object(transactions, "count_hidden", return_value=0):
        assert [each.lag_records for each in (await client.admin.describe_group("g")).offsets] == [2]


async def schedules_trimmed_while_they_are_produced(world, client):
    host = world.hosts[1]
    await client.admin.create_topic("t", partitions=1)
    async with client.producer() as producer:
        due_ms = host.clock.now_ms() + 10_000
        for _ in range(2):
            await producer.schedule("t", b"of one batch", at=due_ms)
            for value in 2 * VALUES:
                await producer.schedule("t", value, delay=3600)
    with patch.object(replica(world, 1, "t"), "_append", side_effect=BrokerNotReady(reason="not yet")):
        await asyncio.sleep(12)
        coordinators = host.broker.schedules()._coordinators.here()
        (log,) = [each.host for each in coordinators if each.host.messages.batches]
        await evict(world)
        await host.owner.context.run(asyncio.create_task, log._trim())
    await within(30, lambda: replica(world, 1, "t").high_watermark == 2)


async def locks_after_a_jump_of_the_clock(world, client):
    await client.admin.create_topic(
        "t", partitions=1, config={"cleanup_policy": "compact", "key_index": "true"}
    )
    table = client.table("t", lazy=True)
    await table.set(b"door", VALUES[0], ttl=100)
    with patch.object(PartitionKeys, "work", return_value=False):  # or it might read the record first
        world.hosts[1].clock.wrong_ms = 110_000
        await evict(world)
        assert (await table.get(b"door")).value == VALUES[0]


async def follower_whose_clock_is_behind(world, client):
    await fill(client)
    follower = next(each for each in world.hosts if each != state_of(world, "t").leader)
    world.hosts[follower].clock.wrong_ms = -8 * 86_400_000
    await asyncio.sleep(20)
    await evict(world)
    await client.admin.trim_topic("t", before=20, partition=0)
    assert replica(world, follower, "t").log.log_start == 20


@pytest.mark.parametrize("stays_cold", [False, True], ids=["evicted", "no probe succeeds"])
@pytest.mark.parametrize(
    "reader",
    [
        backlog_and_redelivery,
        parked_behind_their_key,
        receipts,
        dead_letters,
        single_messages,
        keys,
        latest_batches_after_compaction,
        times_and_lag,
        lag_behind_aborted,
        committed_schedules,
        schedules_sent_again,
        retention,
        lost_indexes,
        schedules,
        fail_over_and_catching_up,
        keys_of_an_earlier_leaders_messages,
        lag_behind_forgotten_markers,
        schedules_trimmed_while_they_are_produced,
        locks_after_a_jump_of_the_clock,
        follower_whose_clock_is_behind,
    ],
)
def test_a_reader_gets_cold_pages_through_a_thread(reader, stays_cold):
    async def story(world, client):
        for host in world.hosts.values():
            host.disk.is_cold = stays_cold
        async with asyncio.timeout(120):
            await reader(world, client)
        assert [read for host in world.hosts.values() for read in host.cold_reads_on_loop] == []

    size = 3 if reader in (fail_over_and_catching_up, follower_whose_clock_is_behind) else 1
    play(story, brokers=size, voters=size)


async def replay(world, client):
    await fill(client)
    await evict(world)
    assert await values_of(client, "t") == VALUES


@pytest.mark.parametrize(
    "reader", [replay, lost_indexes, backlog_and_redelivery, single_messages, times_and_lag, retention]
)
def test_a_reader_gets_closed_files_through_a_thread(reader, monkeypatch):
    opened_on_loop, open_file, evict_pages = [], SimFiles.open, evict

    async def evict_and_close(world):
        await evict_pages(world)
        for partition in world.hosts[1].broker._running_replicas():
            partition.log.rest()

    async def story(world, client):
        def watched_open(disk, path, *, create=False):
            calls = [frame.f_code.co_name for frame, _ in traceback.walk_stack(None)]
            if not world.hosts[1].owner.is_in_thread and "append" not in calls:
                opened_on_loop.append(f"{path} in {' < '.join(calls[:14])}")
            return open_file(disk, path, create=create)

        with patch.object(SimFiles, "open", watched_open):
            await reader(world, client)
        assert opened_on_loop == []

    monkeypatch.setattr(_ShortOfDescriptors, "is_short_of_descriptors", lambda _: False)
    monkeypatch.setitem(globals(), "evict", evict_and_close)
    play(story, brokers=1, voters=1)


def test_a_reader_that_does_not_ask_stops_the_loop():
    async def story(world, client):
        await fill(client)
        await evict(world)
        host = world.hosts[1]
        host.owner.context.run(replica(world, 1, "t").read, 0, 1)
        assert host.cold_reads_on_loop
        assert host.owner.blocked_until > world.loop.time()

    play(story, brokers=1, voters=1)


def test_more_readers_than_a_partition_serves_at_once_all_get_their_turn():
    async def story(world, client):
        await fill(client)
        await evict(world)
        world.hosts[1].disk.is_cold = True
        preloader, coming = replica(world, 1, "t").preloader, []

        async def read(offset):
            while not preloader.is_cached(offset, 1, (woken := asyncio.Event()).set):
                coming.append(len(preloader._loading))
                await woken.wait()

        await asyncio.wait_for(asyncio.gather(*map(read, range(3 * LOADING_MAX))), 10)
        assert max(coming) == LOADING_MAX

    play(story, brokers=1, voters=1)


def test_fresh_batches_need_no_probe_and_others_one_for_a_block(monkeypatch):
    async def story(world, client):
        probes = []
        monkeypatch.setattr(_SimFile, "is_cached", lambda *asked: not probes.append(asked))
        await fill(client, segment_bytes=1 << 20)
        assert await values_of(client, "t") == VALUES
        assert not probes
        await asyncio.sleep(2 * FRESH_SECONDS)
        partition = replica(world, 1, "t")
        assert all(map(partition.is_cached, range(len(VALUES))))
        assert 0 < len(probes) <= partition.log.size_bytes // BLOCK_BYTES + 1

    monkeypatch.setattr(
        _ShortOfDescriptors, "is_short_of_descriptors", lambda _: False
    )  # a closed file is cold
    play(story, brokers=1, voters=1)


class Hung:
    """Holds up the threads of one part of a broker, until `go_on` is set."""

    def __init__(self, part):
        self.disk, part._disk = part._disk, self
        self.calls, self.go_on = 0, asyncio.Event()

    async def run(self, call):
        self.calls += 1
        await self.go_on.wait()
        return await self.disk.run(call)


def test_a_read_that_hangs_holds_up_only_the_retention_of_its_partition():
    async def story(world, client):
        await fill(client)
        await client.admin.create_topic("u", partitions=1)
        await evict(world)
        hung, partition = Hung(world.hosts[1].broker._partitions.cold_reads), replica(world, 1, "t")
        await client.admin.alter_topic("t", config={"retention_bytes": 250_000})
        await within(100, lambda: hung.calls)
        other = replica(world, 1, "u")
        with patch.object(log_maintenance, "retain", wraps=log_maintenance.retain) as retain:
            await within(100, lambda: sum(call.args[0] is other for call in retain.call_args_list) >= 3)
        assert (hung.calls, partition.log.log_start) == (1, 0)
        with pytest.raises(BrokerNotReady, match="disk has not answered"):
            await asyncio.wait_for(partition.preloader.wait(0), 2 * WAIT_SECONDS_MAX)
        hung.go_on.set()
        await within(100, lambda: partition.log.log_start >= 12)
        assert world.hosts[1].cold_reads_on_loop == []

    play(story, brokers=1, voters=1)


def test_a_restore_stops_waiting_for_a_write_that_hangs():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1, config={"restoring": "1"})
        partitions = world.hosts[1].broker._partitions
        await asyncio.sleep(1)
        Hung(partitions.background_writer)
        with pytest.raises(OperationTimeout, match="restored records"):
            await Restoring(partitions, None, None, None).begin(*replica(world, 1, "t").key, 5)

    play(story, brokers=1, voters=1)


def test_a_message_is_not_produced_while_its_committed_cancellation_waits_for_the_disk():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer:
            await producer.schedule("t", VALUES[0], delay=8, id="x")
        go_on, wait_for_each = asyncio.Event(), Preloader.wait_for_each

        async def late_for_releases(preloader, offsets):
            if isinstance(offsets, list):
                await go_on.wait()
            await wait_for_each(preloader, offsets)

        with patch.object(Preloader, "wait_for_each", late_for_releases):
            async with client.producer(transactional_id="p") as producer, producer.transaction():
                await producer.cancel("t", "x")
                await evict(world)
                world.hosts[1].disk.is_cold = True
            await asyncio.sleep(10)
        go_on.set()
        async with client.producer() as producer:
            await producer.schedule("t", b"next", delay=1, id="x")
        await asyncio.sleep(3)
        assert await values_of(client, "t") == [b"next"]

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("restarts", [False, True])
def test_commits_that_wait_for_the_disk_take_effect_in_their_order(restarts):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer:
            await producer.schedule("t", VALUES[0], delay=500, id="x")
        go_on, wait_for_each = asyncio.Event(), Preloader.wait_for_each

        async def late_for_releases(preloader, offsets):
            if isinstance(offsets, list):
                await go_on.wait()
            await wait_for_each(preloader, offsets)

        with patch.object(Preloader, "wait_for_each", late_for_releases):
            async with client.producer(transactional_id="outer") as outer, outer.transaction():
                await outer.schedule("t", b"committed last", delay=15, id="x")
                async with client.producer(transactional_id="inner") as inner, inner.transaction():
                    await inner.cancel("t", "x")
                    await evict(world)
                    world.hosts[1].disk.is_cold = True
                await asyncio.sleep(1)
            await asyncio.sleep(1)
        if restarts:
            world.hosts[1].kill()
            world.hosts[1].start()
        go_on.set()
        await asyncio.sleep(20)
        assert await values_of(client, "t") == [b"committed last"]

    play(story, brokers=1, voters=1)


def test_the_age_of_a_stuck_queue_shows_although_its_file_is_closed_at_each_scrape():
    async def story(world, client):
        await fill(client)
        await client.admin.alter_queue("t", "g", retries=3)
        for _ in range(4):
            await asyncio.sleep(15)
            gauges = {name: value for name, _, value in world.hosts[1].broker.gauges()}
        assert gauges["queue_oldest_seconds"] >= 60

    with patch.object(_ShortOfDescriptors, "is_short_of_descriptors", return_value=True):
        play(story, brokers=1, voters=1)
