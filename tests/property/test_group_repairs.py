"""`consumer.run`, and the repairs of a running group, on the simulated cluster (rules G12 to G16)."""

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import pairwise

import pytest

from millpond.errors import CommitFenced, InvalidConfig, InvalidRequest, OperationTimeout
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.groups import repairs
from tests.sim.cluster.script import play
from tests.support.waiting import until

RECORDS = 300
BAD = 177


async def fill(client, partitions=3, together=RECORDS):
    await client.admin.create_topic("trips", partitions=partitions)
    async with client.producer() as producer:
        for start in range(0, RECORDS, together):
            for partition in range(partitions):
                values = [b"%d" % number for number in range(start, start + together)]
                await producer.send_many("trips", values, partition=partition, keys=values)


class Sink:
    """Stores records or lists atomically, except those with a bad record, or during an outage."""

    def __init__(self, bad=()):
        self.bad, self.is_down = set(bad), False
        self.stored = {0: [], 1: [], 2: []}
        self.sizes = []

    async def __call__(self, given):
        records = given if isinstance(given, list) else [given]
        assert len({record.partition for record in records}) == 1
        if self.is_down or any((record.partition, record.offset) in self.bad for record in records):
            raise ValueError("no such currency")
        self.sizes.append(len(records))
        self.stored[records[0].partition] += [record.offset for record in records]

    def count(self):
        return sum(map(len, self.stored.values()))


@asynccontextmanager
async def running(client, handler, consumer_options=(), **options):
    async with client.consumer("trips", group="g", **dict(consumer_options)) as consumer:
        task = asyncio.create_task(consumer.run(handler, **options))
        yield consumer
    await task


async def offsets(client):
    return (await client.admin.describe_group("g")).offsets


async def failure(client, partition):
    return (await offsets(client))[partition].failure


def alone(story):
    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("batch", [None, 1, 100])
def test_a_bad_record_holds_up_only_its_partition_until_it_is_skipped(batch):
    sink = Sink([(1, BAD)])

    async def story(_world, client):
        await fill(client)
        async with running(client, sink, batch=batch):
            await asyncio.sleep(30)
            assert sink.count() == 2 * RECORDS + BAD
            found = await offsets(client)
            assert [each.committed for each in found] == [RECORDS, BAD, RECORDS]
            assert [each.failure for each in found[::2]] == [None, None]
            its = found[1].failure
            assert (its.offset, its.error_type, its.message) == (BAD, "ValueError", "no such currency")
            await client.admin.skip_record("g", "trips", partition=1, offset=BAD)
            await until(lambda: sink.count() == 3 * RECORDS - 1, seconds=2)
            assert sink.stored[1] == [*range(BAD), *range(BAD + 1, RECORDS)]
            assert [(each.failure, each.skipped) for each in await offsets(client)][1] == (None, (BAD,))

            sink.stored[1].clear()
            await client.admin.reset_offsets("g", "trips", to="beginning", partitions=[1])
            await until(lambda: len(sink.stored[1]) == RECORDS - 1, seconds=2)
            sink.bad.clear()
            await client.admin.unskip_record("g", "trips", partition=1, offset=BAD)
            await client.admin.reset_offsets("g", "trips", to=BAD, partitions=[1])
            await until(lambda: BAD in sink.stored[1], seconds=2)

    alone(story)


@pytest.mark.parametrize("batch", [None, 100])
def test_retries_keep_their_delays(batch):
    times = []

    async def fail(_given):
        times.append(asyncio.get_running_loop().time())
        raise OSError

    async def story(_world, client):
        await fill(client, partitions=1)
        async with running(client, fail, batch=batch, retries=[2, 7]):
            await until(lambda: len(times) >= 3)
        assert [round(later - earlier) for earlier, later in pairwise(times[:3])] == [2, 7]

    alone(story)


def test_an_outage_skips_nothing_and_leaves_batches_at_their_size():
    sink = Sink()

    async def story(_world, client):
        await fill(client, together=10)
        sink.is_down = True
        async with running(client, sink, batch=100):
            await asyncio.sleep(600)
            sink.is_down = False
            await until(lambda: sink.count() == 3 * RECORDS, seconds=11)
        assert [(each.committed, each.failure) for each in await offsets(client)] == [(RECORDS, None)] * 3

    alone(story)
    assert list(sink.stored.values()) == [[*range(RECORDS)]] * 3
    assert (sink.sizes.count(1), sink.sizes.count(100), max(sink.sizes)) == (3, 6, 100)


@pytest.mark.parametrize("batch", [None, 100])
@pytest.mark.parametrize("is_unreadable", [False, True])
@pytest.mark.parametrize("verdict", ["skip", None, True, KeyError()], ids=repr)
def test_on_error_skips_only_by_saying_so(batch, is_unreadable, verdict):
    bad = {0, BAD, BAD + 1, RECORDS - 1}
    sink, asked = Sink(() if is_unreadable else [(0, offset) for offset in bad]), []

    def on_error(record, _error):
        asked.append(record.offset)
        if isinstance(verdict, Exception):
            raise verdict
        return verdict

    async def story(_world, client):
        await fill(client, partitions=1)
        options = {"value_deserializer": lambda data: 1 / (not is_unreadable or int(data) not in bad)}
        async with running(client, sink, options, batch=batch, on_error=on_error):
            await asyncio.sleep(60)
        assert (await offsets(client))[0].committed == (RECORDS if verdict == "skip" else 0)

    alone(story)
    if verdict == "skip":
        assert (asked, sink.stored[0]) == (sorted(bad), sorted({*range(RECORDS)} - bad))
    else:
        assert (set(asked), sink.count()) == ({0}, 0)
        assert len(asked) < 15, "the tries have delays"


def test_a_run_with_a_stop_raises_once_only_a_stuck_partition_is_left():
    sink = Sink([(1, BAD)])

    async def story(_world, client):
        await fill(client)
        async with client.consumer("trips", group="g", stop="end") as consumer:
            with pytest.raises(ValueError, match="currency"):
                await consumer.run(sink, batch=50)
        assert (sink.count(), (await failure(client, 1)).offset) == (2 * RECORDS + BAD, BAD)
        await client.admin.skip_record("g", "trips", partition=1, offset=BAD)
        async with client.consumer("trips", group="g", stop="end") as consumer:
            await consumer.run(sink)
        assert sink.count() == 3 * RECORDS - 1

    alone(story)


def test_a_stuck_partition_moves_to_another_member():
    sinks = [Sink([(0, 0), (1, 0), (2, 0)]), Sink()]

    async def story(_world, client):
        await fill(client)
        async with running(client, sinks[0], retries=[600]):
            await until(lambda: failure(client, 0))
            async with running(client, sinks[1]):
                await until(lambda: sinks[1].count() >= RECORDS, seconds=2)

    alone(story)


@pytest.mark.parametrize("commit", ["auto", "manual"])
def test_a_reset_awaits_the_call_in_progress_whose_commit_has_no_effect(commit):
    seen, awaited = [], []

    async def story(_world, client):
        await fill(client, partitions=1)
        may_end = asyncio.Event()

        async def read(consumer):
            async for record in consumer:
                seen.append(record.offset)
                if len(seen) == 100:
                    await may_end.wait()
                await consumer.commit(record)

        async with client.consumer("trips", group="g", commit=commit, stop="end") as consumer:
            reading = asyncio.create_task(read(consumer))
            await until(lambda: len(seen) == 100)
            with pytest.raises(OperationTimeout):
                await client.admin.reset_offsets("g", "trips", to=20, progress=awaited.append, timeout=3)
            may_end.set()
            await reading

    alone(story)
    assert seen == [*range(100), *range(20, RECORDS)]
    assert [len(members) for members in awaited] == [1]


def test_a_record_from_before_a_reset_cannot_be_committed_later():
    async def story(_world, client):
        await fill(client, partitions=1)
        async with client.consumer("trips", group="g", commit="manual") as consumer:
            earlier = await consumer.poll(200, min_records=200)
            resetting = asyncio.create_task(client.admin.reset_offsets("g", "trips", to=50))
            await asyncio.sleep(1)
            assert [record.offset for record in await consumer.poll(1, timeout=5)] == [50]
            await resetting
            for late in earlier[-1], {TopicPartition("trips", 0): 10}:
                with pytest.raises(CommitFenced):
                    await consumer.commit(late)
        assert (await offsets(client))[0].committed == 50

    alone(story)


def test_a_transaction_from_before_a_reset_aborts():
    async def story(_world, client):
        await fill(client, partitions=1)
        await client.admin.create_topic("copies", partitions=1)
        resets = []

        async def copy(record, transaction):
            if not resets:
                resets.append(asyncio.create_task(client.admin.reset_offsets("g", "trips", to=250)))
                await asyncio.sleep(1)
            transaction.send("copies", record.value)

        async with (
            client.producer(transactional_id="t") as producer,
            client.consumer("trips", group="g", stop="end") as consumer,
        ):
            await producer.process(consumer, copy)
        await resets[0]
        async with client.consumer("copies", stop="end") as consumer:
            copies = [int(record.value) async for record in consumer]
        assert copies == [*range(250, RECORDS)], copies

    alone(story)


def test_process_commits_the_records_before_a_failed_one():
    async def copy(record, transaction):
        if (record.partition, record.offset) == (1, BAD):
            raise ValueError("no such currency")
        transaction.send("copies", b"%d-%d" % (record.partition, record.offset))

    async def story(_world, client):
        await fill(client, together=10)
        await client.admin.create_topic("copies", partitions=1)
        async with (
            client.producer(transactional_id="t") as producer,
            client.consumer("trips", group="g", stop="end") as consumer,
        ):
            with pytest.raises(ValueError, match="currency") as raised:
                await producer.process(consumer, copy)
            assert str(BAD) in raised.value.__notes__[0]
            assert ((await offsets(client))[1].committed, (await failure(client, 1)).offset) == (BAD, BAD)
            await client.admin.skip_record("g", "trips", partition=1, offset=BAD)
            await producer.process(consumer, copy)
        async with client.consumer("copies", stop="end") as consumer:
            copies = [record.value async for record in consumer]
        assert len(copies) == len(set(copies)) == 3 * RECORDS - 1

    alone(story)


def test_a_pause_skips_and_a_failure_survive_the_coordinators_failover():
    sink = Sink([(0, 5)])

    async def story(world, client):
        await fill(client)
        async with running(client, sink):
            await until(lambda: failure(client, 0))
            await client.admin.skip_record("g", "trips", partition=1, offset=BAD)
            await client.admin.pause_group("g")
            await client.admin.reset_offsets("g", "trips", to="beginning", partitions=[1])
            sink.stored[1].clear()
            count = sink.count()
            for host in world.hosts.values():
                host.kill()
                await asyncio.sleep(15)
                host.start()
                await asyncio.sleep(15)
            found = await client.admin.describe_group("g")
            assert (found.state, sink.count(), found.offsets[1].skipped) == ("paused", count, (BAD,))
            its = found.offsets[0].failure
            assert (its.offset, its.error_type, its.message) == (5, "ValueError", None)
            await client.admin.resume_group("g")
            await until(lambda: len(sink.stored[1]) == RECORDS - 1, seconds=2)
        assert BAD not in sink.stored[1]

    play(story)


def test_an_error_that_ends_a_loop_names_its_record_until_that_is_erased():
    async def read(client):
        async with client.consumer("trips", group="g") as consumer:
            async for record in consumer:
                if record.offset == BAD:
                    raise KeyError(record.key)

    async def story(_world, client):
        await fill(client, partitions=1)
        with pytest.raises(KeyError) as raised:
            await read(client)
        assert f"--offset {BAD}" in raised.value.__notes__[0]
        assert (await failure(client, 0)).message == repr(b"%d" % BAD)
        await client.admin.erase("trips", keys=[b"%d" % BAD])
        assert (await failure(client, 0)).message is None

    alone(story)


def test_a_skip_needs_a_record_and_room(monkeypatch):
    monkeypatch.setattr(repairs, "SKIPS_MAX", 2)

    async def story(_world, client):
        await fill(client, partitions=1)
        await client.admin.create_topic("others", partitions=1)
        async with client.producer() as producer:
            await producer.send("others", b"")
        async with client.consumer("trips", group="g"):
            for offset in 0, 1, 1:
                await client.admin.skip_record("g", "trips", partition=0, offset=offset)
                with pytest.raises(InvalidRequest):
                    await client.admin.skip_record("g", "others", partition=0, offset=0)
                with pytest.raises(InvalidRequest):
                    await client.admin.skip_record("g", "trips", partition=0, offset=RECORDS)
            with pytest.raises(InvalidRequest):
                await client.admin.skip_record("g", "trips", partition=0, offset=2)
        (found,) = await offsets(client)
        assert (found.skipped, found.lag_records) == ((0, 1), RECORDS - 2)

    alone(story)


@pytest.mark.parametrize("options", [{}, {"group": "g", "commit": "manual"}])
def test_a_run_needs_a_group_that_commits_automatically(options):
    async def story(_world, client):
        await fill(client, partitions=1)
        async with client.consumer("trips", **options) as consumer:
            with pytest.raises(InvalidConfig):
                await consumer.run(Sink())

    alone(story)


@pytest.mark.parametrize("batch", [None, 100])
@pytest.mark.parametrize("cause", ["a cancelled future", "a task group", "a commit"])
def test_a_call_that_raises_is_repeated(batch, cause):
    sink, causes = Sink(), [cause]

    async def fail():
        raise OSError

    async def story(_world, client):
        async def store(given):
            match causes and causes.pop():
                case "a cancelled future":
                    (shared := asyncio.get_running_loop().create_future()).cancel()
                    await shared
                case "a task group":
                    async with asyncio.TaskGroup() as tasks:
                        tasks.create_task(fail())
                case "a commit":
                    await consumer.commit()
                    await fail()
            await sink(given)

        await fill(client, partitions=1)
        async with client.consumer("trips", group="g", stop="end") as consumer:
            await consumer.run(store, batch=batch)

    alone(story)
    assert sink.stored[0] == [*range(RECORDS)]


@pytest.mark.parametrize("batch", [None, 100])
@pytest.mark.parametrize("error", [asyncio.CancelledError, OSError])
def test_a_cancelled_run_ends_and_skips_nothing_whatever_its_handler_raises(batch, error):
    async def store(_given):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(2)
        raise error

    async def story(_world, client):
        await fill(client, partitions=1)
        async with client.consumer("trips", group="g") as consumer:
            task = asyncio.create_task(
                consumer.run(store, batch=batch, retries=0, on_error=lambda *_: "skip")
            )
            await asyncio.sleep(1)
            task.cancel()
            await until(task.cancelled, seconds=1)
        assert [(each.committed, each.failure) for each in await offsets(client)] == [(0, None)]

    alone(story)


@pytest.mark.parametrize("batch", [None, 100])
@pytest.mark.parametrize("closer", ["the program", "an error", "the handler"])
def test_close_commits_the_call_in_progress_unless_that_closes(batch, closer):
    sink = Sink()

    async def story(_world, client):
        async def store(given):
            await (consumer.close() if closer == "the handler" else asyncio.sleep(2))
            await sink(given)

        await fill(client, partitions=1)
        with suppress(KeyError):
            async with client.consumer("trips", group="g") as consumer:
                task = asyncio.create_task(consumer.run(store, batch=batch))
                await asyncio.sleep(1)
                if closer == "an error":
                    raise KeyError
        assert task.done()
        (found,) = await offsets(client)
        assert (sink.count(), found.failure) == (batch or 1, None)
        assert found.committed == (0 if closer == "the handler" else sink.count())

    alone(story)


def test_a_run_with_a_stop_raises_although_a_new_partition_waits_for_the_stuck_one():
    sink = Sink([(0, 5)])

    async def story(_world, client):
        await fill(client, partitions=1)
        await client.admin.alter_topic("trips", partitions=2)
        async with client.producer() as producer:
            await producer.send("trips", b"", partition=1)
        async with client.consumer("trips", group="g", stop="end", trouble_timeout=10) as consumer:
            with pytest.raises(ValueError, match="currency"):
                await asyncio.wait_for(consumer.run(sink), 60)

    alone(story)
    assert sink.count() == 5


@pytest.mark.parametrize("how", ["erase", "trim"])
def test_a_failure_ends_once_its_record_is_deleted(how):
    last = RECORDS - 1

    async def story(_world, client):
        await fill(client)
        async with running(client, Sink([(number, last) for number in range(3)])):
            await asyncio.sleep(3)
            assert all(each.failure for each in await offsets(client))
        if how == "erase":
            await client.admin.erase("trips", keys=[b"%d" % last])
        else:
            await client.admin.trim_topic("trips", before="end")
        # The partitions are fetched during the callback, and then passed in one step.
        async with running(client, Sink(), {"on_assign": lambda _: asyncio.sleep(1)}):
            await asyncio.sleep(3)
            assert [(each.committed, each.failure) for each in await offsets(client)] == [(RECORDS, None)] * 3

    alone(story)


@pytest.mark.parametrize("batch", [None, 100])
def test_an_error_about_a_deleted_topic_is_no_failure_in_its_successor(batch):
    async def story(_world, client):
        calls, may_fail = [], asyncio.Event()

        async def store(given):
            calls.append(given)
            await may_fail.wait()
            raise ValueError(given)

        await fill(client, partitions=1)
        async with running(client, store, batch=batch, retries=0):
            await until(lambda: calls)
            await client.admin.delete_topic("trips")
            await client.admin.create_topic("trips", partitions=1)
            await asyncio.sleep(3)
            may_fail.set()
            await asyncio.sleep(3)
            assert await failure(client, 0) is None

    alone(story)


def test_a_shift_by_zero_passes_deleted_records_and_repeats_none():
    sink = Sink()

    async def store(record):
        await asyncio.sleep(0.03)
        await sink(record)

    async def story(_world, client):
        await fill(client, partitions=2)
        async with running(client, store, {"on_gap": "raise"}):
            await client.admin.pause_group("g")
            await client.admin.trim_topic("trips", before=100, partition=1)
            await client.admin.resume_group("g")
            sink.stored[1].clear()
            for _ in range(2):  # the second finds nothing to do
                await asyncio.sleep(2.5)
                await client.admin.reset_offsets("g", "trips", shift=0)
            await asyncio.sleep(30)

    alone(story)
    assert (sink.stored[0], sink.stored[1]) == ([*range(RECORDS)], [*range(100, RECORDS)])


def test_a_record_with_a_priority_is_retried_and_skipped():
    stored = []

    async def store(record):
        stored.append(1 // int(record.value))

    async def story(_world, client):
        await client.admin.create_topic("trips", partitions=1)
        async with client.producer() as producer:
            for value in b"0", b"1":
                await producer.send("trips", value, priority="high")
        async with running(client, store):
            await asyncio.sleep(10)
            (stuck,) = [each for each in await offsets(client) if each.failure]
            assert not stored
            await client.admin.skip_record("g", stuck.topic, partition=0, offset=0)
            await until(lambda: stored == [1], seconds=2)

    alone(story)
