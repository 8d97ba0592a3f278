"""Whole simulated brokers grow a topic, and each key's records stay in order (rules 85 to 87)."""

import asyncio
import logging
from itertools import product

import pytest

from millpond import TopicPartition
from millpond._transport.consumer import parents
from millpond.admin.scans import cursor_of
from millpond.cli.last_records import last_records
from millpond.errors import InvalidRecord, InvalidRequest, MillpondError
from millpond.receipts import Outcome
from millpond.v1 import produce_pb2
from millpond.wire.partitioner import partition_for
from millpond_broker.core.metadata.commands import BeginGrowth
from millpond_broker.core.metadata.growths import growths_of
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.queues.growth import Growth
from tests.property.keyed_rounds import KEYS, by_key, read, send_round
from tests.sim.cluster.script import play, state_of, within
from tests.sim.cluster.sdk import SdkProcess


def counted(rounds):
    return {key: list(range(rounds)) for key in KEYS}


async def grown(client, *counts, each=3):
    """Write `each` rounds with each of these numbers of partitions. Returns how many rounds that is."""
    await client.admin.create_topic("t", partitions=counts[0])
    async with client.producer() as producer:
        for at, count in enumerate(counts):
            await client.admin.alter_topic("t", partitions=count)
            for number in range(each):
                await send_round(producer, at * each + number)
    return each * len(counts)


async def enqueue_round(producer, number):
    for key in KEYS:
        await producer.enqueue("t", b"%d" % number, key=key)


async def with_idempotency_key(producer, number):
    await send_round(producer, number, idempotency_key=f"round-{number}")


async def in_transaction(producer, number):
    async with producer.transaction():
        await enqueue_round(producer, number)


async def with_priority(producer, number):
    await send_round(producer, number, priority="high")


async def scheduled(producer, number):
    await asyncio.gather(*(producer.schedule("t", b"%d" % number, key=key, delay=0.01) for key in KEYS))


@pytest.mark.parametrize("brokers", [1, 3])
@pytest.mark.parametrize(
    "write", [enqueue_round, send_round, with_idempotency_key, in_transaction, with_priority, scheduled]
)
def test_a_topic_grows_twice_under_load(write, brokers):
    async def story(_world, client):
        await client.admin.create_topic("t", partitions=2)
        rounds = 0
        options = {"transactional_id": "writer"} if write is in_transaction else {}
        async with client.producer(**options) as producer:
            for count in (2, 4, 12):
                growing = asyncio.ensure_future(client.admin.alter_topic("t", partitions=count))
                is_last = False
                while not is_last:
                    is_last = growing.done()
                    await write(producer, rounds)
                    rounds += 1
                    await asyncio.sleep(0.001)
                await growing
        await asyncio.sleep(3 if write is scheduled else 0)
        records = await read(client)
        assert by_key(records) == by_key(await read(client, group="g")) == counted(rounds)
        assert {record.partition for record in records} >= {partition_for(key, 12) for key in KEYS}

    play(story, brokers=brokers, voters=brokers)


@pytest.mark.parametrize("is_transactional", [False, True])
def test_buffered_records_move_with_their_keys_and_chosen_ones_stay(is_transactional):
    async def story(_world, client):
        await client.admin.create_topic("t", partitions=1)
        options = {"transactional_id": "writer"} if is_transactional else {}
        async with client.producer(linger=30, **options) as producer:

            async def write():
                hashed = [await producer.enqueue("t", b"0", key=key) for key in KEYS]
                chosen = [await producer.enqueue("t", b"0", key=key, partition=0) for key in KEYS]
                await client.admin.alter_topic("t", partitions=4)
                await producer.flush()
                return [(await delivery).partition for delivery in hashed + chosen]

            if is_transactional:
                async with producer.transaction():
                    partitions = await write()
            else:
                partitions = await write()
        assert partitions == [partition_for(key, 4) for key in KEYS] + [0] * len(KEYS)
        assert len(await read(client)) == 2 * len(KEYS)

    play(story)


def test_a_child_gets_no_record_while_its_parent_has_not_responded():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        topic_id = world.image.topic_ids["t"]
        async with client.producer() as producer:
            await send_round(producer, 0)
            growing = asyncio.ensure_future(client.admin.alter_topic("t", partitions=2))
            async with asyncio.timeout(10):
                while world.image.topics[topic_id].growing is None:
                    await asyncio.sleep(0.0001)
                rounds = 1
                while not growing.done():  # so the first records by the new count find others in flight
                    await enqueue_round(producer, rounds)
                    rounds += 1
                    await asyncio.sleep(0.001)
        assert by_key(await read(client)) == counted(rounds)

    play(story, brokers=1, voters=1)


def test_a_member_waits_until_another_has_committed_the_parent(caplog, monkeypatch):
    monkeypatch.setattr(parents, "_log", logging.getLogger("member"))  # the simulation keeps the SDK's log

    def warnings():
        return [it.args for it in caplog.records if it.name == "member"]

    async def story(_world, client):
        rounds = await grown(client, 1, 2)
        options = {"group": "g", "commit": "manual"}
        async with client.consumer("t", **options) as one, client.consumer("t", **options) as two:
            await within(20, lambda: one.assignment and two.assignment)
            parent, child = sorted((one, two), key=lambda member: member.assignment)
            records = []
            while polled := await parent.poll():
                records += polled
            assert await child.poll(timeout=5) == []
            described = await client.admin.describe_group("g")
            cut = 3 * len(KEYS)
            assert [(it.waits_for, it.waits_until) for it in described.offsets] == [(None, None), (0, cut)]
            assert warnings() == []
            assert await child.poll(timeout=2.5 * parents.STALL_SECONDS) == []
            assert warnings() == [("t", 1, 0, cut, 0)]
            await parent.commit()
            while polled := await child.poll(timeout=2):
                records += polled
        assert by_key(records) == counted(rounds)

    play(story)


def test_uncommitted_records_of_a_child_come_again_after_those_of_its_parent():
    async def story(_world, client):
        rounds = await grown(client, 1, 2, 4)
        options = {"group": "g", "commit": "manual", "assignor": "range"}
        records = []

        async def drain(*members):
            for _ in range(4):
                for member in members:
                    records.extend(await member.poll())
                    if len(members) > 1:
                        await member.commit()

        async with client.consumer("t", **options) as one:
            await drain(one)
            async with client.consumer("t", **options) as two, client.consumer("t", **options) as three:
                await one.poll(timeout=5)
                await drain(one, two, three)
        assert {numbers[-1] for numbers in by_key(records).values()} == {rounds - 1}

    for seed in range(3):
        play(story, seed=seed)


@pytest.mark.parametrize("has_other_member", [False, True])
def test_a_dropped_member_does_not_continue_a_child_whose_parent_is_read_again(has_other_member):
    async def story(world, client):
        rounds = await grown(client, 1, 2)
        records, blocked = [], []
        last = (await read(client, partitions=[1]))[-2]
        options = {"group": "g", "session_timeout": 3, "commit_interval": 60}

        async def freezes(own):
            async with own.consumer("t", **options) as consumer:
                async for record in consumer:
                    records.append(record)
                    if record == last:
                        blocked.append(record)
                        member.pause(10)
                        await asyncio.sleep(0.01)

        member = SdkProcess(world, 101, "member")
        member.run(freezes)
        await within(20, lambda: blocked)
        if has_other_member:
            await asyncio.sleep(5)
            async with client.consumer("t", group="g", commit="manual") as other:
                records.extend([await anext(other) for _ in KEYS])
        await asyncio.sleep(60)
        moved = [key for key in KEYS if partition_for(key, 2) == 1]
        assert {by_key(records)[key][-1] for key in moved} == {rounds - 1}
        assert len(blocked) <= 2, "a record that outlasts the session does not repeat for ever"

    play(story, brokers=1, voters=1)


def test_readers_with_part_of_the_topic_do_not_wait_for_the_rest():
    async def story(_world, client):
        rounds = await grown(client, 1, 2, 4)
        everything = await read(client)
        assert by_key(await read(client, group="g", commit="manual")) == counted(rounds)
        assert await read(client, partitions=[3]) == [it for it in everything if it.partition == 3]
        for options in ({}, {"group": "early"}):
            assert {it[:3] for it in await read(client, stop=2, **options)} == {
                it[:3] for it in everything if it.offset < 2
            }
        await client.admin.trim_topic("t", before="end", partition=0)
        assert len(await read(client)) == sum(it.partition > 0 for it in everything)

    play(story)


def test_a_seek_back_in_the_parent_holds_the_child_again():
    async def story(_world, client):
        rounds = await grown(client, 1, 4, each=20)
        async with client.consumer("t") as consumer:
            for _ in range(2):
                assert by_key([await anext(consumer) for _ in range(rounds * len(KEYS))]) == counted(rounds)
                for key in reversed(consumer.assignment):
                    await consumer.seek(*key, to="beginning")
                    await asyncio.sleep(0.1)

    play(story)


@pytest.mark.parametrize("is_stored", [False, True])
def test_an_ordered_queue_that_begins_before_the_growths_keeps_the_order(is_stored):
    async def story(_world, client):
        rounds = await grown(client, 1, 2, 6)
        handled = []
        if is_stored:
            await client.admin.alter_queue("t", "g", order="key")
        async with client.worker("t", group="g", **({} if is_stored else {"order": "key"})) as worker:
            async with asyncio.timeout(30):
                async for message in worker:
                    handled.append(message)
                    await message.ack()
                    if len(handled) == rounds * len(KEYS):
                        break
        assert by_key(handled) == counted(rounds)

    play(story)


def test_a_priority_that_is_first_used_during_a_growth_keeps_the_order_too(monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        check = Growth.check

        async def with_late_priority(*arguments, **options):
            decided = await check(*arguments, **options)
            checked.set()
            await sent.wait()
            return decided

        monkeypatch.setattr(Growth, "check", with_late_priority)
        checked, sent = asyncio.Event(), asyncio.Event()
        growing = asyncio.ensure_future(client.admin.alter_topic("t", partitions=2))
        await checked.wait()
        async with client.producer() as producer:
            await with_priority(producer, 0)
        sent.set()
        await growing
        assert growths_of(world.image.topics[world.image.topic_ids["t.high"]]) == ((2, (len(KEYS),)),)

    play(story, brokers=1, voters=1)


def test_a_parent_without_keys_holds_nobody_back():
    async def story(_world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer, client.consumer("t") as consumer:
            consumer.pause(TopicPartition("t", 0))
            await producer.send("t", b"0")
            await client.admin.alter_topic("t", partitions=2)
            await producer.send("t", b"1", partition=1)
            assert [record.value for record in await consumer.poll(timeout=5)] == [b"1"]

    play(story)


def test_another_count_needs_the_option():
    async def story(_world, client):
        await grown(client, 2)
        with pytest.raises(InvalidRequest):
            await client.admin.alter_topic("t", partitions=3)
        assert len((await client.admin.alter_topic("t", partitions=3, reorder_keys=True)).partitions) == 3

    play(story)


def test_a_topic_with_an_offline_partition_stays_as_it_is_and_writable():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=3, replicas=1)
        world.hosts[state_of(world, "t", 2).leader].kill()
        with pytest.raises(MillpondError):
            await client.admin.alter_topic("t", partitions=6, timeout=10)
        async with client.producer() as producer:
            await producer.send("t", b"0", partition=0, timeout=1)
        assert len(world.image.topics[world.image.topic_ids["t"]].partitions) == 3

    play(story)


@pytest.mark.parametrize("kills_controller", [False, True])
def test_a_growth_ends_by_itself(kills_controller):
    async def story(world, client):
        rounds = await grown(client, 3)
        topic_id, command = world.image.topic_ids["t"], SdkProcess(world, 101, "command")
        command.run(lambda own: own.admin.alter_topic("t", partitions=6))
        async with asyncio.timeout(10):
            while world.image.topics[topic_id].growing is None:
                await asyncio.sleep(0.0001)
        command.crash()
        if kills_controller:
            world.hosts[world.image.controller_id].kill()
        async with client.producer() as producer:
            await send_round(producer, rounds)
        await within(20, lambda: world.image.topics[topic_id].growing is None)
        assert kills_controller or len(world.image.topics[topic_id].partitions) == 6
        assert by_key(await read(client)) == counted(rounds + 1)

    play(story)


def test_a_repeated_command_succeeds_if_the_first_one_ends_just_before_it(monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        topic_id, propose = world.image.topic_ids["t"], Metadata.propose

        async def after_the_first(metadata, command, *arguments, **options):
            if isinstance(command, BeginGrowth):
                await propose(metadata, command)
                await within(5, lambda: world.image.topics[topic_id].growing is None)
            return await propose(metadata, command, *arguments, **options)

        monkeypatch.setattr(Metadata, "propose", after_the_first)
        assert len((await client.admin.alter_topic("t", partitions=2)).partitions) == 2

    play(story)


def test_a_producer_that_does_not_say_how_it_placed_a_key_cannot_misplace_it(monkeypatch):
    async def story(_world, client):
        await grown(client, 1, 2)
        serialize = produce_pb2.ProduceRequest.SerializeToString

        def as_before_the_growth(request):
            for batch in request.batches:
                batch.partition = batch.placed_by = 0
            return serialize(request)

        monkeypatch.setattr(produce_pb2.ProduceRequest, "SerializeToString", as_before_the_growth)
        stays, moves = (next(key for key in KEYS if partition_for(key, 2) == number) for number in (0, 1))
        async with client.producer() as producer:
            await producer.send("t", b"6", key=stays)
        async with client.producer() as producer:
            with pytest.raises(InvalidRecord):
                await producer.send("t", b"6", key=moves)

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_worker_with_a_stop_ends_while_a_message_of_the_parent_waits(is_paused):
    async def story(_world, client):
        rounds = await grown(client, 1, 2, 4)
        await client.admin.alter_queue("t", "g", order="key")
        if is_paused:
            await client.admin.pause_queue("t", "g", keys=KEYS[:1])
        handled = []

        async def work(failing):
            async with asyncio.timeout(20), client.worker("t", group="g", stop="end") as worker:
                async for message in worker:
                    if message.key == failing:
                        await message.nack(delay=30)
                    else:
                        handled.append(message)
                        await message.ack()

        await work(KEYS[0])
        assert {key: numbers[:3] for key, numbers in by_key(handled).items()} == {
            key: [0, 1, 2] for key in KEYS[1:]
        }
        if is_paused:
            await client.admin.resume_queue("t", "g", keys=KEYS[:1])
            assert (await client.admin.describe_queue("t", "g")).waiting == 0
        else:
            await asyncio.sleep(35)
        await work(None)
        assert by_key(handled) == counted(rounds)

    play(story)


def test_a_poll_does_not_wait_for_records_that_its_own_hold_back():
    async def story(_world, client):
        rounds = await grown(client, 1, 2, 4)
        records = []
        async with asyncio.timeout(20), client.consumer("t") as consumer:
            while missing := rounds * len(KEYS) - len(records):
                records += await consumer.poll(min_records=missing, timeout=100)
        assert by_key(records) == counted(rounds)

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("step_ms", [0, -1000])
def test_a_scan_keeps_the_order_whatever_the_timestamps(step_ms):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        now_ms = world.hosts[1].broker._clock.now_ms()
        async with client.producer() as producer:
            for number, count in enumerate((1, 2, 6)):
                await client.admin.alter_topic("t", partitions=count)
                await send_round(producer, number, timestamps=[now_ms + number * step_ms] * len(KEYS))
        ends = await client.admin.list_offsets("t", at="end")
        for backward, each in product((False, True), (7, 100)):
            records, cursor = [], cursor_of({key: (0, end) for key, end in ends.items()})
            while cursor is not None:
                page = await client.admin.scan_records(cursor, backward=backward, in_order=True, each=each)
                records += page.items
                cursor = page.rest(len(page.items))
            assert by_key(records[::-1] if backward else records) == counted(3)
        for count in (30, 100):
            found = by_key(await last_records(client, dict.fromkeys(ends, 0), ends, count))
            assert all(numbers == [0, 1, 2][-len(numbers) :] for numbers in found.values())

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("matching", [None, "key = key-3"])
def test_callers_that_do_not_wait_receive_all_messages_in_order(matching):
    async def story(_world, client):
        rounds = await grown(client, 1, 2, 4, each=2)
        await client.admin.alter_queue("t", "g", order="key", filter=matching)
        handled = []
        while messages := await client.receipts.receive("t", "g", 100):
            handled += messages
            await client.receipts.settle([Outcome(message.receipt) for message in messages])
        assert by_key(handled) == ({b"key-3": list(range(rounds))} if matching else counted(rounds))

    play(story)


def test_a_parent_that_ends_with_a_marker_holds_no_caller_back():
    async def story(_world, client):
        await client.admin.create_topic("t", partitions=1)
        await client.admin.alter_queue("t", "g", order="key")
        async with client.producer(transactional_id="writer") as producer:
            for number, count in enumerate((2, 4, 8)):
                await in_transaction(producer, number)
                await asyncio.sleep(1)
                handled = []
                while len(handled) < len(KEYS):
                    handled += (messages := await client.receipts.receive("t", "g", 1))
                    assert messages
                    await client.receipts.settle([Outcome(messages[0].receipt)])
                await client.admin.alter_topic("t", partitions=count)
            key = next(key for key in KEYS if partition_for(key, 8) >= 4)
            async with producer.transaction():
                await producer.enqueue("t", b"3", key=key)
            await asyncio.sleep(1)
        assert by_key(await client.receipts.receive("t", "g")) == {key: [3]}

    play(story)
