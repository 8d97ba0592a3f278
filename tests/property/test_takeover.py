"""Five simulated brokers lose two of three voters, and the third takes over with all logs (rule 77)."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

import pytest

from millpond.errors import DirectoryInUse, InvalidRequest, MillpondError, NotADataDirectory, StorageFull
from millpond_broker.core.cluster.internal_topics import is_internal, shown_name
from millpond_broker.core.cluster.takeover import EPOCHS_SKIPPED
from millpond_broker.replication import group_sync
from millpond_broker.storage import importing
from millpond_broker.storage.cluster_record import read_cluster_record, write_cluster_record
from millpond_broker.storage.journal import journal_files
from millpond_broker.storage.set_aside import copies_in
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.script import play, replica, state_of, values_of, within
from tests.sim.cluster.takeover import VOTER, Disaster, files_below
from tests.sim.disk import SimulatedCrash
from tests.support.builders.storage import get
from tests.support.seeds import seeds

SURVIVORS = (4, 5)
DIVERGED_SEEDS = (36, 38)
COMPACTED = {"cleanup_policy": "compact", "segment_bytes": "4096", "compaction_dirty_percent": "1"}


async def lose_majority(world, client, *, power=False, survivors=SURVIVORS):
    for host in world.hosts.values():
        host.kill(power=power)
    await client.close()
    return Disaster(world, survivors)


def isolate(world, broker_id, *, is_cut=True):
    for other in world.hosts.keys() - {broker_id}:
        world.network.link(broker_id, other).is_cut = world.network.link(other, broker_id).is_cut = is_cut


def journal_every_write(monkeypatch):
    monkeypatch.setattr(group_sync, "OWN_SYNCS_MAX", 0)
    monkeypatch.setattr(group_sync, "JOURNAL_LOGS_MIN", 1)


def segments(disk):
    found = files_below(disk, DATA_DIR / "partitions")
    return {path: content for path, content in found if path.suffix == ".log"}


# --- random histories ---------------------------------------------------------------------------------------


class History:
    """Producers write while brokers fail, replicas move, and logs are trimmed and compacted."""

    def __init__(self, world, client, seed):
        self.world, self.client, self.random = world, client, Random(f"takeover {seed}")
        self.numbers = count()
        self.acknowledged = {}
        """By value: the partition's name, the offset and the key."""
        self.trimmed_to = {}
        self.is_over = False

    async def write(self, topic, partition):
        async with self.client.producer(compression="none", delivery_timeout=2) as producer:
            while not self.is_over:
                key, value = b"%d" % self.random.randrange(12), b"<%07d>" % next(self.numbers)
                with suppress(MillpondError):
                    ack = await producer.send(topic, value + bytes(500), key=key, partition=partition)
                    self.acknowledged[value] = f"{topic}-{ack.partition}", ack.offset, key
                await asyncio.sleep(self.random.uniform(0, 0.4))

    async def disturb(self, brokers):
        random, admin = self.random, self.client.admin
        host, partition = self.world.hosts[random.choice(brokers)], random.randrange(4)
        kind = random.choice(("kill", "isolate", "isolate", "move", "trim"))
        if kind == "kill":
            host.kill(power=random.random() < 0.5)
        elif kind == "isolate":
            isolate(self.world, host.broker_id)
        with suppress(MillpondError, TimeoutError):
            async with asyncio.timeout(3):
                if kind == "move":
                    await admin.reassign("orders", {partition: random.sample(brokers, 3)})
                elif kind == "trim":
                    name = f"orders-{partition}"
                    end = max((at for it, at, _ in self.acknowledged.values() if it == name), default=0) + 1
                    self.trimmed_to[name] = end
                    await admin.trim_topic("orders", before=end, partition=partition)
        await asyncio.sleep(random.uniform(0.1, 8))
        return host

    async def run(self):
        """Return when the disaster is due."""
        await self.client.admin.create_topic("orders", partitions=4, replicas=3)
        await self.client.admin.create_topic("table", partitions=1, replicas=3, config=COMPACTED)
        partitions = [("table", 0), *(("orders", number) for number in range(4))]
        writers = [asyncio.create_task(self.write(*each)) for each in partitions]
        brokers = list(self.world.hosts)
        await asyncio.sleep(self.random.uniform(0.5, 2))
        for left in reversed(range(self.random.randrange(6))):
            if VOTER in brokers and self.random.random() < 0.15:  # its metadata become outdated
                self.world.hosts[VOTER].kill(power=self.random.random() < 0.5)
                brokers.remove(VOTER)
            host = await self.disturb(brokers)
            if left or self.random.random() < 0.3:
                isolate(self.world, host.broker_id, is_cut=False)
                host.start()
                await asyncio.sleep(self.random.uniform(0, 4))
        for host in self.world.hosts.values():
            host.kill(power=self.random.random() < 0.5)
        self.is_over = True
        await asyncio.gather(*writers)

    async def missing(self, client):
        """Return the acknowledged values that are not at their offsets although nothing has deleted them,
        each with its partition and whether it is at another offset.
        """
        async with client.consumer("orders", "table", stop="end") as consumer:
            records = [record async for record in consumer]
        read = {it.value[:9]: (f"{it.topic}-{it.partition}", it.offset, it.key) for it in records}
        assert len(read) == len(records), "no record is duplicated"
        latest = {it.key: it.offset for it in records if it.topic == "table"}
        return {
            value: (name, value in read)
            for value, (name, offset, key) in self.acknowledged.items()
            if read.get(value) != (name, offset, key)
            and offset >= self.trimmed_to.get(name, 0)
            and not (name.startswith("table") and latest.get(key, -1) > offset)
        }


@pytest.mark.search
@pytest.mark.parametrize("seed", [*seeds(6, in_search=200), *DIVERGED_SEEDS])
def test_an_acknowledged_record_that_has_survived_is_kept_or_its_partition_is_reported(seed, monkeypatch):
    if seed % 2:
        journal_every_write(monkeypatch)

    async def story(world, client):
        history = History(world, client, seed)
        await history.run()
        survivors = history.random.choice((SURVIVORS, SURVIVORS, SURVIVORS[:1]))
        disaster = await lose_majority(world, client, survivors=survivors)
        has_latest_metadata = disaster.image.topics == world.image.topics
        last_states = {
            f"{it.name}-{number}": state
            for it in world.image.topics.values()
            for number, state in enumerate(it.partitions)
        }
        disks = [world.hosts[each].disk for each in (VOTER, *survivors)]
        survived = b"".join(content or b"" for disk in disks for _, content in files_below(disk, DATA_DIR))
        assert not history.acknowledged or any(value in survived for value in history.acknowledged)
        await disaster.take_over(is_dry_run=True)
        listed = disaster.listed
        if listed:
            with pytest.raises(InvalidRequest):
                await disaster.take_over()
        for _ in range(history.random.randrange(3)):
            disaster.disk.crash_after(history.random.randrange(150))
            with suppress(SimulatedCrash):
                await disaster.take_over(loses_records=bool(listed))
            history.random.choice((disaster.disk.crash, disaster.disk.kill))()
        await disaster.take_over(loses_records=bool(listed))
        async with await disaster.serve() as reader:
            for value, (name, is_elsewhere) in (await history.missing(reader)).items():
                # A deposed leader may have only an earlier attempt of the send, at another offset.
                has_survived = value in survived and not is_elsewhere
                if has_latest_metadata or has_survived:
                    assert name in listed, f"{value} was lost silently: {disaster.report}"
                if has_survived:
                    assert last_states[name].leader_epoch > 0, "only an election lets logs diverge"
            async with reader.producer() as producer:
                for partition in range(4):
                    await producer.send("orders", b"new", partition=partition)

    play(story, brokers=5, seed=seed % 1000)


# --- single cases -------------------------------------------------------------------------------------------


async def create(world, client, topic, replicas):
    """Create a topic with one partition, which the first of these replicas leads."""
    await client.admin.create_topic(topic, partitions=1, replicas=3)
    await client.admin.reassign(topic, {0: replicas})
    await within(30, lambda: world.is_whole() and state_of(world, topic).replicas == replicas)
    await client.admin.elect_leaders(topic)
    await within(30, lambda: state_of(world, topic).leader == replicas[0])


async def send(client, topic, *values):
    async with client.producer() as producer:
        for value in values:
            await producer.send(topic, value)


async def stop(world, broker_id, topic):
    world.hosts[broker_id].kill()
    await within(30, lambda: broker_id not in state_of(world, topic).isr)


async def behind_and_absent(world, client):
    """The voter has an outdated replica of one topic, and none of another."""
    await create(world, client, "behind", (4, 1, 2))
    await create(world, client, "absent", (5, 2, 3))
    await send(client, "behind", b"first")
    await stop(world, VOTER, "behind")
    await send(client, "behind", b"second")
    await send(client, "absent", b"only")
    return await lose_majority(world, client)


def test_a_crash_at_any_step_and_a_repeat_give_the_same_logs_and_metadata():
    async def story(world, client):
        disaster = await behind_and_absent(world, client)
        whole = disaster.disk.clone(Random(0))
        await disaster.take_over(whole)
        steps = whole.operations - disaster.disk.operations
        for step in range(steps):
            for end in "crash", "kill":
                disk = disaster.disk.clone(Random(step))
                disk.crash_after(step)
                with pytest.raises(SimulatedCrash):
                    await disaster.take_over(disk)
                getattr(disk, end)()
                await disaster.take_over(disk)
                disk.crash()
                assert segments(disk) == segments(whole), step
                assert disaster.metadata(disk) == disaster.metadata(whole), step
        await disaster.take_over()
        async with await disaster.serve() as reader:
            assert await values_of(reader, "behind") == [b"first", b"second"]
            assert await values_of(reader, "absent") == [b"only"]

    play(story, brokers=5)


def test_nothing_is_imported_by_a_dry_run_or_without_room_and_a_disk_that_fills_up_loses_nothing(monkeypatch):
    async def story(world, client):
        disaster = await behind_and_absent(world, client)
        disk = disaster.disk
        before, all_files = segments(disk), dict(files_below(disk, DATA_DIR))
        await disaster.take_over(is_dry_run=True)
        assert dict(files_below(disk, DATA_DIR)) == all_files
        disk.capacity_bytes = importing.SPARE_BYTES
        with pytest.raises(InvalidRequest):
            await disaster.take_over()
        assert (segments(disk), disaster.metadata()) == (before, disaster.image)
        monkeypatch.setattr("millpond_broker.cluster.takeover.check_space", lambda *_: 0)
        disk.capacity_bytes -= disk.free_bytes(DATA_DIR) - 1500
        with pytest.raises(StorageFull):
            await disaster.take_over()
        monkeypatch.undo()
        disk.capacity_bytes = None
        await disaster.take_over()
        async with await disaster.serve() as reader:
            assert await values_of(reader, "behind") == [b"first", b"second"]

    play(story, brokers=5)


def test_a_directory_that_is_missing_in_use_or_foreign_is_rejected_before_anything_changes():
    async def story(world, client):
        disaster = await behind_and_absent(world, client)
        mounted, path = disaster.mounted, disaster.paths[5]
        before = segments(disaster.disk)
        with pytest.raises(NotADataDirectory):
            await disaster.take_over(survivors=(disaster.paths[4], Path("/missing")), loses_records=True)
        lock = mounted.lock(path / "lock")
        with pytest.raises(DirectoryInUse):
            await disaster.take_over(loses_records=True)
        lock.release()
        write_cluster_record(mounted, path, replace(read_cluster_record(mounted, path), cluster_id=bytes(16)))
        with pytest.raises(InvalidRequest):
            await disaster.take_over(loses_records=True)
        assert (segments(disaster.disk), disaster.metadata()) == (before, disaster.image)

    play(story, brokers=5)


def test_records_that_only_a_survivors_journal_has_are_imported(monkeypatch):
    journal_every_write(monkeypatch)

    async def story(world, client):
        await create(world, client, "orders", (4, 2, 3))
        await send(client, "orders", b"order")
        segment = replica(world, 4, "orders").log._segments.last.path.relative_to(DATA_DIR)
        disaster = await lose_majority(world, client, power=True)
        disaster.mounted.cut(disaster.paths[4] / segment, 0)
        await disaster.take_over(disaster.disk.clone(Random(0)))
        journal = min(journal_files(disaster.mounted, disaster.paths[4]))
        disaster.mounted.flip_bit(journal, 8 * 40)
        await disaster.take_over(is_dry_run=True)
        assert disaster.listed == {"orders-0"}
        disaster.mounted.flip_bit(journal, 8 * 40)
        await disaster.take_over()
        async with await disaster.serve() as reader:
            assert await values_of(reader, "orders") == [b"order"]
        assert state_of(world, "orders").recovering_epoch is None

    play(story, brokers=5)


@pytest.mark.parametrize("damaged", [{1}, {4}, {1, 4}], ids=str)
def test_a_damaged_log_is_a_loss_only_if_no_intact_one_survives(damaged):
    async def story(world, client):
        await create(world, client, "orders", (1, 4, 2))
        await send(client, "orders", b"first", b"second")
        segment = replica(world, 4, "orders").log._segments.last.path
        await asyncio.sleep(2 * group_sync.WRITE_BACK_SECONDS)  # the journal would repair the damage
        for each in damaged:
            world.hosts[each].disk.flip_bit(segment, 8 * 40)
        disaster = await lose_majority(world, client)
        if damaged == {1, 4}:
            with pytest.raises(InvalidRequest):
                await disaster.take_over()
            return
        await disaster.take_over()
        async with await disaster.serve() as reader:
            assert await values_of(reader, "orders") == [b"first", b"second"]

    play(story, brokers=5)


def test_topics_and_partitions_that_the_voter_does_not_know_need_consent():
    async def story(world, client):
        await create(world, client, "grown", (4, 2, 3))
        await create(world, client, "recreated", (4, 1, 3))
        await send(client, "grown", b"kept")
        await stop(world, VOTER, "recreated")
        await client.admin.alter_topic("grown", partitions=2)
        await client.admin.delete_topic("recreated")
        await client.admin.create_topic("recreated", partitions=1, replicas=3)
        await asyncio.sleep(1)
        disaster = await lose_majority(world, client)
        with pytest.raises(InvalidRequest):
            await disaster.take_over()
        assert disaster.listed == {"grown-1", "recreated-0"}
        await disaster.take_over(loses_records=True)
        async with await disaster.serve() as reader:
            assert await values_of(reader, "grown") == [b"kept"]
            assert await values_of(reader, "recreated") == []

    play(story, brokers=5)


def test_the_voter_sets_aside_its_diverged_records_and_epochs_go_past_those_of_the_import():
    async def story(world, client):
        await create(world, client, "orders", (1, 4, 2))
        await send(client, "orders", b"common")
        isolate(world, VOTER)
        async with client.producer(acks="leader") as producer:
            await producer.send("orders", b"diverged")
        await stop(world, VOTER, "orders")
        await send(client, "orders", b"later")
        last_epoch = state_of(world, "orders").leader_epoch
        disaster = await lose_majority(world, client)
        with pytest.raises(InvalidRequest):
            await disaster.take_over()
        await disaster.take_over(loses_records=True)
        (aside,) = copies_in(disaster.disk, DATA_DIR)
        assert [b"diverged" in line for line in get(disaster.disk, aside).splitlines()] == [True]
        async with await disaster.serve() as reader:
            assert await values_of(reader, "orders") == [b"common", b"later"]
        state = state_of(world, "orders")
        assert state.recovering_epoch == state.leader_epoch == last_epoch + EPOCHS_SKIPPED + 1

    play(story, brokers=5)


def test_groups_queues_transactions_and_schedules_continue_from_imported_logs():
    async def work(client):
        handled = []

        async def handle(message):
            handled.append(message.value)

        async with client.worker("orders", group="workers", stop="end") as worker:
            await worker.run(handle)
        return handled

    async def read(client):
        async with client.consumer("orders", group="readers", stop="end") as consumer:
            return [record.value async for record in consumer]

    async def story(world, client):
        await create(world, client, "orders", (4, 2, 3))
        async with client.producer(transactional_id="shop") as producer, producer.transaction():
            await producer.send("orders", b"committed")
        assert await work(client) == await read(client) == [b"committed"]
        async with client.producer() as producer:
            await producer.schedule("orders", b"scheduled", delay=60)
        internal = [topic for key, topic in world.image.topics.items() if is_internal(key)]
        for topic in internal:
            moves = [(number, (5, 2, 3)) for number in range(len(topic.partitions))]
            await client.admin.reassign(shown_name(topic), dict(moves), wait=True)
        assert len(internal) == 4
        disaster = await lose_majority(world, client)
        await disaster.take_over()
        async with await disaster.serve() as reader:
            await asyncio.sleep(60)
            assert await values_of(reader, "orders") == [b"committed", b"scheduled"]
            assert await work(reader) == await read(reader) == [b"scheduled"]

    play(story, brokers=5)
