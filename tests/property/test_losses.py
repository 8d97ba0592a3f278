"""After a log has lost committed records, whatever is acknowledged later is delivered (rules 3, 25 and Q1).

Each story loses the unsynced end of a log on one simulated broker. Its offsets are then given out again.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from millpond._transport.admin.work import ask_leaders
from millpond._transport.gateways.consumer import GroupOffset, set_offsets
from millpond.backup import back_up, restore
from millpond.backup._copying import Copier
from millpond.errors import OffsetOutOfRange, TransactionAborted
from millpond.wire.records.record import TopicPartition
from millpond_broker.queues.dead_letters import DeadLetters
from tests.property.losing import NEVER_SYNCED, end_of_file, lose_since
from tests.sim.cluster.script import play, replica, state_of, values_of, within
from tests.sim.mixed.admins import MemoryStore

JOBS = TopicPartition("jobs", 0)


def story(told):
    """Make a test of a story that gets the world, a client, and the empty topic `jobs`."""

    async def with_topic(world, client):
        await client.admin.create_topic("jobs", partitions=1, config=NEVER_SYNCED)
        await told(world, client)

    def test():
        play(with_topic, brokers=1, voters=1)

    return test


async def send(client, name, count, **options):
    values = [f"{name} {number}".encode() for number in range(count)]
    async with client.producer() as producer:
        await producer.send_many("jobs", values, **options)
    return values


async def restart(world):
    host = world.hosts[1]
    host.stop()
    await within(30, lambda: host.owner is None)
    host.start()
    await within(30, world.is_whole)


@asynccontextmanager
async def losing(world, topic="jobs"):
    """What the block writes to the topic is lost."""
    end = end_of_file(world, topic)
    yield
    await lose_since(world, end)


async def work(client, seconds=15.0, **options):
    done = []

    async def handle(message):
        done.append(message.value)

    async with client.worker("jobs", group="g", **options) as worker:
        running = asyncio.create_task(worker.run(handle))
        await asyncio.sleep(seconds)
    await running
    return done


async def reject_all(client):
    async def reject(message):
        await message.reject("no")

    async with client.worker("jobs", group="g") as worker:
        running = asyncio.create_task(worker.run(reject))
        await asyncio.sleep(15)
    await running


async def read_as_group(client, **options):
    async with client.consumer("jobs", group="g", stop="end", **options) as consumer:
        return [record.value async for record in consumer]


# --- queues -----------------------------------------------------------------------------------------------


@story
async def test_a_queue_without_workers_counts_the_new_jobs_and_retention_keeps_them(world, client):
    await send(client, "kept", 1)
    async with losing(world):
        await send(client, "lost", 30)
        await work(client, 1)
    new = await send(client, "new", 20)
    assert (await client.admin.describe_queue("jobs", "g")).ready == 20
    await client.admin.alter_topic("jobs", config={"retention_ms": 1000})
    await asyncio.sleep(30)
    assert await work(client) == new


async def skip_offsets(world, client):
    """Make the log skip millions of offsets between its jobs, in a queue with room for 100. Return them."""
    await client.admin.alter_queue("jobs", "g", depth=100)
    kept = await send(client, "kept", 1, keys=[b"k"])
    end = end_of_file(world)
    await client.admin.alter_topic("jobs", config={"flush_interval_ms": 100})
    await send(client, "lost", 5)
    await asyncio.sleep(15)  # a checkpoint counts them now, so the next start knows that they are missing
    await lose_since(world, end)
    new = await send(client, "first", 2, keys=[b"k"] * 2)
    assert replica(world, 1, "jobs").log.log_end > 1_000_000
    return kept + new


async def check_room_and_counts(client, waiting):
    for _ in range(2):  # the first send only makes the leader read the queue's state
        await asyncio.sleep(3)
        waiting = waiting + await send(client, "more", 2, keys=[b"k"] * 2)
    assert (await client.admin.describe_queue("jobs", "g")).ready == len(waiting)
    assert await client.admin.purge("jobs", "g", state="ready", dry_run=True) == len(waiting)
    return waiting


@story
async def test_offsets_that_a_log_has_skipped_do_not_fill_a_queue(world, client):
    waiting = await check_room_and_counts(client, await skip_offsets(world, client))
    assert await work(client) == waiting


@story
async def test_skipped_offsets_are_no_messages_after_a_trim_and_a_restart(world, client):
    _, *new = await skip_offsets(world, client)
    await asyncio.sleep(1)
    await client.admin.trim_topic(
        "jobs", before=replica(world, 1, "jobs").damage.lost_records[-1].next_offset
    )
    world.hosts[1].stop()
    await asyncio.sleep(20)
    world.hosts[1].start()
    await within(30, world.is_whole)
    waiting = await check_room_and_counts(client, new)
    assert await client.admin.purge("jobs", "g") == len(waiting)


@story
async def test_skipped_offsets_do_not_fill_a_paused_queue_that_has_a_worker(world, client):
    waiting = await skip_offsets(world, client)
    await client.admin.pause_queue("jobs", "g")
    working = asyncio.create_task(work(client, 10))
    await check_room_and_counts(client, waiting)
    assert await working == []


@story
async def test_skipped_offsets_do_not_fill_a_queue_with_a_filter(world, client):
    await client.admin.alter_queue("jobs", "g", filter="key = k")
    await skip_offsets(world, client)
    assert (await client.admin.describe_queue("jobs", "g")).ready == 3
    await send(client, "more", 2, keys=[b"k"] * 2)


@story
async def test_skipped_offsets_do_not_fill_a_restored_queue(world, client):
    waiting = await skip_offsets(world, client)
    await back_up(client, store := MemoryStore())
    await restored(client, store)
    await check_room_and_counts(client, waiting)


def test_skipped_offsets_do_not_fill_a_queue_on_a_replica_that_has_copied_the_log():
    async def told(world, client):
        await client.admin.create_topic("jobs", partitions=1, replicas=1, config=NEVER_SYNCED)
        await client.admin.reassign("jobs", {0: [1]}, wait=True)
        waiting = await skip_offsets(world, client)
        await client.admin.reassign("jobs", {0: [2]}, wait=True)
        await check_room_and_counts(client, waiting)

    play(told, brokers=2, voters=1)


@story
async def test_what_a_filter_has_settled_without_a_lease_is_forgotten(world, client):
    await client.admin.alter_queue("jobs", "g", filter="key = wanted")
    await send(client, "first", 1, keys=[b"wanted"])
    await work(client, 1)
    waiting = await send(client, "waiting", 1, keys=[b"wanted"])
    await send(client, "other", 3000, keys=[b"other"] * 3000)
    async with losing(world):
        await send(client, "lost", 30, keys=[b"other"] * 30)
        await asyncio.sleep(3)
    new = await send(client, "new", 20, keys=[b"wanted"] * 20)
    assert set(await work(client)) == {*waiting, *new}


@story
async def test_a_queue_that_has_lost_all_its_records_does_not_begin_at_the_end_again(world, client):
    await work(client, 1, start="end")
    async with losing(world):
        await send(client, "lost", 5)
        await work(client, 1, start="end")
    await client.admin.purge("jobs", "g", state="ready")  # which loads the queue's state, and truncates it
    new = await send(client, "new", 3)
    assert await work(client, start="end") == new


@story
async def test_dead_letters_go_on_after_their_topic_has_lost_some(world, client):
    first = await send(client, "first", 1)
    await reject_all(client)
    async with losing(world, "jobs.dlq"):
        await send(client, "lost", 2)
        await reject_all(client)
    new = await send(client, "new", 2)
    await reject_all(client)
    assert await values_of(client, "jobs.dlq") == first + new
    # The topic had synced them, so it has skipped millions of offsets, which no listing may go through.
    assert await client.admin.redrive("jobs", "g", timeout=1) == 3
    assert await work(client) == first + new


@pytest.mark.parametrize("was_written", [True, False])
def test_a_batch_of_dead_letters_that_has_lost_some_messages_has_the_others_once(was_written, monkeypatch):
    is_stuck = asyncio.Event()

    async def produce(self, source, group, letters, producer, *, usual=DeadLetters.produce):
        hangs = len(letters) > 1 and not is_stuck.is_set()
        if was_written or not hangs:
            await usual(self, source, group, letters, producer)
        if hangs:
            is_stuck.set()
            await asyncio.Event().wait()

    async def told(world, client):
        kept = await send(client, "kept", 4)
        async with losing(world):
            lost = await send(client, "lost", 3)
            await reject_all(client)
            assert is_stuck.is_set()
        new = await send(client, "new", 2)
        await reject_all(client)
        assert await values_of(client, "jobs.dlq") == kept + (lost if was_written else []) + new

    monkeypatch.setattr(DeadLetters, "produce", produce)
    story(told)()


def test_a_purge_of_lost_messages_spares_the_new_ones_at_their_offsets():
    async def scan(client):
        return (await client.admin.scan_queue("jobs", "g", state="ready")).items

    async def find(client):
        return [await client.admin.find_message("jobs", "g", key=key) for key in (b"kept", b"lost")]

    for search in (scan, find):

        async def told(world, client, search=search):
            await client.admin.alter_queue("jobs", "g")
            await send(client, "kept", 1, keys=[b"kept"])
            async with losing(world):
                await send(client, "lost", 1, keys=[b"lost"])
                records = [message.record for message in await search(client)]
            new = await send(client, "new", 3)
            assert await client.admin.change_messages("g", records, "purge") == 1, search.__name__
            assert await work(client, 8) == new

        story(told)()


@pytest.mark.parametrize("method", ["Change", "Cancel"])
def test_a_loss_between_the_search_and_the_change_of_one_call_spares_the_new_message(method, monkeypatch):
    async def told(world, client):
        await client.admin.alter_queue("jobs", "g")
        kept = await send(client, "kept", 1)
        end = end_of_file(world)
        await send(client, "lost", 1, keys=[b"lost"])
        new = []

        async def after_a_loss(connection, called, *arguments):
            if called == method and not new:
                await lose_since(world, end)
                new.extend(await send(client, "new", 1))
            return await ask_leaders(connection, called, *arguments)

        monkeypatch.setattr("millpond._transport.admin.work.ask_leaders", after_a_loss)
        monkeypatch.setattr("millpond._transport.admin.single_messages.ask_leaders", after_a_loss)
        if method == "Change":
            await client.admin.purge("jobs", "g", id="jobs-0-1")
        else:
            await client.admin.cancel_message("jobs", "g", key=b"lost")
        assert await work(client) == kept + new

    story(told)()


def test_a_wait_for_messages_that_ends_during_a_fail_over_is_no_error(caplog):
    async def told(world, client):
        await client.admin.create_topic("jobs", partitions=1)
        assert await client.receipts.receive("jobs", "g") == []
        waiting = asyncio.create_task(client.receipts.receive("jobs", "g", wait=1))
        await asyncio.sleep(0.5)
        world.hosts[1].kill()
        await asyncio.sleep(2)
        world.hosts[1].start()
        assert await waiting == []

    play(told, brokers=1, voters=1)
    assert "look at" not in caplog.text


# --- producers --------------------------------------------------------------------------------------------


@story
async def test_a_shorter_flush_interval_holds_for_the_next_record(world, client):
    await send(client, "before", 1)
    await client.admin.alter_topic("jobs", config={"flush_interval_ms": 100})
    await send(client, "after", 1)
    await within(1, lambda: replica(world, 1, "jobs").log.durable_end == 2)


@story
async def test_an_idempotency_key_of_a_lost_record_is_forgotten_with_it(world, client):
    async with client.producer() as producer:
        async with losing(world):
            await producer.send_many("jobs", [b"once"], idempotency_key="order 7")
            await asyncio.sleep(5)
        await producer.send("jobs", b"other")
        await producer.send_many("jobs", [b"once"], idempotency_key="order 7")
    assert await values_of(client, "jobs") == [b"other", b"once"]


# --- groups and consumers ---------------------------------------------------------------------------------


@story
async def test_a_group_lags_by_the_new_records_and_reads_them_though_its_offset_is_past_the_end(
    world, client
):
    await send(client, "kept", 2)
    async with losing(world):
        await send(client, "lost", 30)
        await read_as_group(client)
    new = await send(client, "new", 20)
    (offset,) = (await client.admin.describe_group("g")).offsets
    assert (offset.committed, offset.lag_records) == (2, 20)
    assert await client.admin.reset_offsets("g", "jobs", shift=1, dry_run=True) == {JOBS: 3}
    await asyncio.sleep(6)
    ((_, _, [(_, measured)]),) = world.hosts[1].broker.groups().lag.lags()
    assert measured.records == 20
    assert await read_as_group(client) == new


def test_a_position_at_the_end_that_no_record_led_to_has_an_epoch():
    async def begins_there(client):
        async with client.consumer("jobs", group="g", start="end") as consumer:
            await consumer.poll(1, 2.0)

    async def is_reset(client):
        await read_as_group(client, commit="manual")
        await client.admin.reset_offsets("g", "jobs", to="end")

    async def seeks(client):
        async with client.consumer("jobs", group="g") as consumer:
            await consumer.poll(1, 2.0)
            await consumer.seek("jobs", 0, offset=12)
            await consumer.poll(1, 2.0)

    async def commits_ahead(client):
        async with client.consumer("jobs", group="g", commit="manual") as consumer:
            await consumer.poll(1, 2.0)
            await consumer.commit({JOBS: 12})

    for go_to_the_end in (begins_there, is_reset, seeks, commits_ahead):

        async def told(world, client, go_to_the_end=go_to_the_end):
            await send(client, "kept", 2)
            async with losing(world):
                for _ in range(10):
                    await send(client, "lost", 1)
                await go_to_the_end(client)
            new = await send(client, "new", 20)
            assert await read_as_group(client) == new, go_to_the_end.__name__

        story(told)()


@pytest.mark.parametrize("log_start", [3, 5, 6])
def test_a_group_hears_that_the_records_which_replaced_its_lost_ones_were_deleted(log_start):
    async def told(world, client):
        await send(client, "kept", 1)
        async with losing(world):
            await send(client, "lost", 4)
            assert len(await read_as_group(client)) == 5
        await send(client, "deleted", log_start - 1)
        await restart(world)  # so that the log begins with another epoch
        new = await send(client, "new", 5)
        await client.admin.trim_topic("jobs", before=log_start)
        with pytest.raises(OffsetOutOfRange) as gap:
            await read_as_group(client, on_gap="raise")
        assert (gap.value.offset, gap.value.log_start) == (1, log_start)
        assert await read_as_group(client) == new

    story(told)()


@story
async def test_a_group_that_has_skipped_a_gap_does_not_hear_of_it_again_after_a_loss(world, client):
    await send(client, "read", 3)
    await read_as_group(client)
    async with losing(world):
        await send(client, "lost", 1)
    await send(client, "deleted", 4)
    await restart(world)  # only synced records are trimmed
    await client.admin.trim_topic("jobs", before="end")
    async with client.consumer("jobs", group="g") as consumer:
        assert not await consumer.poll(timeout=5)
        await consumer.commit({JOBS: consumer.position("jobs", 0)})
    assert consumer.records_skipped == 4
    new = await send(client, "new", 2)
    assert await read_as_group(client, on_gap="raise") == new


def test_a_position_after_a_gap_at_a_follower_has_the_epoch_of_that_offset(monkeypatch):
    def a_follower(view, key, _rack):
        partition = view.topics[key.topic].partitions[key.partition]
        return next((each for each in partition.isr if each != partition.leader), None)

    async def told(world, client):
        await client.admin.create_topic("jobs", partitions=1)
        await send(client, "read", 3)
        async with client.consumer("jobs", group="g", rack="a", read_from="nearest") as consumer:
            assert len(await consumer.poll(timeout=5)) == 3
            await client.admin.drain(state_of(world, "jobs").leader)
            await consumer.poll(timeout=40)
            cursor = consumer._fetcher.cursors[JOBS]
            assert cursor.follows
            consumer.pause(JOBS)
            await send(client, "deleted", 4)
            await client.admin.trim_topic("jobs", before="end")
            consumer.resume(JOBS)
            assert not await consumer.poll(timeout=3)
            assert (cursor.follows, consumer.records_skipped) == (False, 4), "the leader knows of the trim"
            assert cursor.read_epoch == state_of(world, "jobs").leader_epoch > 0

    monkeypatch.setattr("millpond._core.consumer.fetcher.nearest", a_follower)
    play(told)


@story
async def test_the_commit_of_a_lost_record_does_not_pass_over_the_new_ones(world, client):
    await send(client, "kept", 1)
    async with client.consumer("jobs", group="g", commit="manual", session_timeout=60) as consumer:
        async with losing(world):
            await send(client, "lost", 10)
            await asyncio.sleep(1)
            *_, last = await consumer.poll(20, 1.0)
        assert await consumer.poll(20, 3.0) == []
        await consumer.commit(last)
    new = await send(client, "new", 20)
    assert await read_as_group(client) == new


@story
async def test_a_poll_has_no_records_from_both_sides_of_a_loss(world, client):
    async with client.consumer("jobs") as consumer:
        async with losing(world):
            lost = await send(client, "lost", 3)
            await asyncio.sleep(1)
        new = await send(client, "new", 3)
        await asyncio.sleep(3)
        assert [record.value for record in await consumer.poll(20, 1.0)] == lost
        assert [record.value for record in await consumer.poll(20, 1.0)] == new


@story
async def test_a_reader_does_not_wait_for_an_end_that_is_lost(world, client):
    kept = await send(client, "kept", 2)
    end = end_of_file(world)
    await send(client, "lost", 10)
    async with client.consumer("jobs", stop="end") as consumer:
        await lose_since(world, end)
        async with asyncio.timeout(30):
            assert [record.value async for record in consumer] == kept


@story
async def test_a_table_shows_its_own_write_at_the_offset_of_a_lost_record(world, client):
    await client.admin.create_topic(
        "state", partitions=1, config=NEVER_SYNCED | {"cleanup_policy": "compact"}
    )
    async with client.table("state") as table:
        async with losing(world, "state"):
            for number in range(5):
                await table.set(b"lost", b"%d" % number)
        await table.set(b"new", b"value")
        assert dict(table) == {b"new": b"value"}


@story
async def test_a_transaction_that_has_lost_a_record_is_not_committed(world, client):
    async with client.producer(transactional_id="billing") as producer:
        with pytest.raises(TransactionAborted):  # noqa: PT012 - it is raised at the end of the block
            async with producer.transaction():
                await producer.send("jobs", b"kept")
                async with losing(world):
                    await producer.send("jobs", b"lost")
        async with producer.transaction():
            await producer.send("jobs", b"new")
    assert await values_of(client, "jobs") == [b"new"]


@story
async def test_a_table_shows_its_own_transaction_at_the_offset_of_a_lost_record(world, client):
    await client.admin.create_topic(
        "state", partitions=1, config=NEVER_SYNCED | {"cleanup_policy": "compact"}
    )
    async with client.table("state") as table, client.producer(transactional_id="one") as producer:
        async with losing(world, "state"):
            for number in range(5):
                await table.set(b"lost", b"%d" % number)
            table._consumer.pause()  # so that it hears of the loss late
        async with producer.transaction() as transaction:
            transaction.set(table, b"new", b"value")
        assert table.get(b"new") == b"value"


def test_a_table_shows_its_own_transaction_before_a_log_start_that_was_lost():
    async def told(world, client):
        config = {"cleanup_policy": "compact", "unclean_election": True}
        await client.admin.create_topic("state", partitions=1, replicas=2, min_insync=1, config=config)
        leader, follower = (world.hosts[each] for each in state_of(world, "state").replicas)
        follower.kill()
        async with client.table("state") as table, client.producer(transactional_id="one") as producer:
            for number in range(5):
                await table.set(b"lost", b"%d" % number)
            await client.admin.trim_topic("state", before=4)
            await table.catch_up()
            table._consumer.pause()  # so that it hears of the loss late
            leader.kill()
            follower.start()
            await within(60, lambda: state_of(world, "state").leader == follower.broker_id)
            async with producer.transaction() as transaction:
                transaction.set(table, b"new", b"value")
            assert table.get(b"new") == b"value"

    play(told, brokers=5, voters=5)


# --- backups ----------------------------------------------------------------------------------------------


async def restored(client, store):
    await client.admin.delete_topic("jobs")
    await restore(client, store, topics=["jobs"])


@story
async def test_a_backup_has_the_new_records_as_waiting(world, client):
    await send(client, "kept", 1)
    async with losing(world):
        await send(client, "lost", 10)
        await work(client, 1)
        async with client.consumer("jobs", group="readers", stop="end") as consumer:
            assert len([record async for record in consumer]) == 11
    new = await send(client, "new", 20)
    saved = await back_up(client, store := MemoryStore())
    assert saved.notes == ("jobs-0 has lost records that 'readers' had read",)
    await restored(client, store)
    assert await work(client) == new
    async with client.consumer("jobs", group="readers", stop="end") as consumer:
        assert [record.value async for record in consumer] == new


@story
async def test_the_dead_letters_of_a_topic_that_is_not_synced_are_restored_and_stay_synced(world, client):
    letters = await send(client, "dead", 2)
    await reject_all(client)
    await back_up(client, store := MemoryStore())
    await restored(client, store)
    assert await values_of(client, "jobs.dlq") == letters
    assert replica(world, 1, "jobs.dlq").options.waits_for_sync


@story
async def test_a_restore_brings_back_no_trimmed_record_of_a_topic_that_is_not_synced(world, client):
    await client.admin.alter_topic("jobs", config={"flush_interval_ms": 100})
    values = await send(client, "job", 10)
    await asyncio.sleep(1)
    await client.admin.trim_topic("jobs", before=7)
    await client.admin.alter_topic("jobs", config=NEVER_SYNCED)
    await back_up(client, store := MemoryStore())
    await restored(client, store)
    assert await values_of(client, "jobs") == values[7:]


@story
async def test_a_restored_group_reads_the_new_records_after_a_loss(world, client):
    await send(client, "lost", 10)
    await read_as_group(client)
    await back_up(client, store := MemoryStore())
    await restored(client, store)
    path, _ = end_of_file(world)
    await lose_since(world, (path, 0))
    new = await send(client, "new", 20)
    assert await read_as_group(client) == new


@story
async def test_an_epoch_that_the_log_never_had_stops_no_description_and_no_backup(world, client):
    await send(client, "kept", 3)
    # A Kafka client may commit the epoch of a former topic, or of another cluster.
    await set_offsets(
        client.connection, "g", {JOBS: GroupOffset(1, state_of(world, "jobs").leader_epoch + 7)}
    )
    (offset,) = (await client.admin.describe_group("g")).offsets
    assert (offset.committed, offset.lag_records) == (1, 2)
    assert (await back_up(client, MemoryStore())).groups == 1


@story
async def test_a_group_reads_on_from_an_epoch_that_the_log_never_had(world, client):
    kept = await send(client, "kept", 3)
    foreign = GroupOffset(1, state_of(world, "jobs").leader_epoch + 7)
    await set_offsets(client.connection, "g", {JOBS: foreign})
    async with asyncio.timeout(10):
        assert await read_as_group(client) == kept[1:]


def test_a_backup_reads_the_queues_again_after_a_loss_while_it_copies(monkeypatch):
    async def told(world, client):
        await send(client, "kept", 1)
        end, new = end_of_file(world), []
        await send(client, "lost", 10)
        await work(client, 1)
        copy_all = Copier._copy_all

        async def after_a_loss(*arguments):
            if not new:
                await lose_since(world, end)
                new.extend(await send(client, "new", 20))
            return await copy_all(*arguments)

        monkeypatch.setattr(Copier, "_copy_all", after_a_loss)
        await back_up(client, store := MemoryStore())
        await restored(client, store)
        assert await work(client) == new

    story(told)()
