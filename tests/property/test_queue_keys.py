"""Operators select the messages of given keys, on whole simulated brokers (rules Q25, Q26 and Q27)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from unittest.mock import patch

import pytest

from millpond._transport.admin import work as calls
from millpond.errors import BrokerNotReady, InvalidConfig, InvalidRequest, OperationTimeout, QueueFull
from millpond.receipts import Outcome
from millpond.wire.partitioner import partition_for
from millpond_broker.core.queues import key_search
from millpond_broker.core.queues.progress import Progress
from millpond_broker.queues import selections
from tests.sim.cluster.script import play, within

HOUR = 3600


async def work(client, handler, workers=1):
    """Run workers for a while."""
    async with AsyncExitStack() as stack:
        started = [
            await stack.enter_async_context(client.worker("jobs", group="g", concurrency=4))
            for _ in range(workers)
        ]
        runs = [asyncio.create_task(worker.run(handler)) for worker in started]
        await asyncio.sleep(20)
        await asyncio.gather(*(worker.close() for worker in started), *runs)


async def fill(client, counts, partitions=1):
    """Create an ordered queue, and send each key's messages."""
    await client.admin.create_topic("jobs", partitions=partitions)
    await client.admin.alter_queue("jobs", "g", order="key", retries=[HOUR])
    async with client.producer() as producer:
        for key, count in counts.items():
            await producer.send_many("jobs", [b"%d" % n for n in range(count)], keys=[key] * count)
            await asyncio.sleep(1)


async def reject(message):
    message.reject("a bug")


async def fail(message):
    message.nack(reason=f"503 from {message.key.decode()}")


def test_a_selection_has_all_messages_of_its_keys_and_no_others():
    async def scenario(_world, client):
        admin = client.admin
        await fill(client, {b"ab": 3, b"a": 4, b"c": 2}, partitions=2)
        async with client.producer() as producer:
            for partition in (0, 1):
                await producer.send("jobs", b"placed", key=b"p", partition=partition)
        await work(client, fail)
        selected = await admin.describe_queue("jobs", "g", keys=[b"a", b"c"])
        assert selected.ready + selected.waiting == 6
        (first,) = await admin.peek("jobs", "g", state="waiting", keys=[b"a"], limit=1)
        assert (first.record.key, first.attempts) == (b"a", 1)
        assert await admin.purge("jobs", "g", keys=[]) == 0
        with pytest.raises(TypeError):
            await admin.purge("jobs", "g", keys=b"a")
        assert await admin.purge("jobs", "g", keys=[b"p"]) == 2
        assert await admin.retry_now("jobs", "g", keys=[b"a"]) == 1
        left = await admin.describe_queue("jobs", "g")
        assert (left.ready + left.waiting, [each.key for each in left.blocked]) == (9, [b"ab", b"c"])

    play(scenario, brokers=1, voters=1)


def test_a_description_names_the_ten_keys_that_are_blocked_longest():
    async def scenario(_world, client):
        keys = [b"k%d" % n for n in range(12)]
        await fill(client, dict.fromkeys(keys, 120), partitions=2)
        await work(client, fail)
        blocked = (await client.admin.describe_queue("jobs", "g")).blocked
        assert [(it.key, it.attempts, it.reason) for it in blocked] == [
            (key, 1, f"503 from {key.decode()}") for key in keys[:10]
        ]
        assert all(it.due > it.timestamp + 500 * HOUR for it in blocked)
        (last,) = (await client.admin.describe_queue("jobs", "g", keys=[b"k11"])).blocked
        assert last.key == b"k11"

    play(scenario, brokers=1, voters=1)


def test_a_redrive_keeps_the_order_of_each_key_with_several_workers():
    events = {b"a": [], b"b": [], b"c": []}

    async def reject(message):
        message.reject("down")

    async def record(message):
        events[message.key].append(int(message.value))
        await asyncio.sleep(0.3 / (1 + int(message.value)))
        events[message.key].append(int(message.value))

    async def scenario(_world, client):
        await fill(client, dict.fromkeys(events, 20), partitions=2)
        await work(client, reject)
        working = asyncio.create_task(work(client, record, workers=3))
        await asyncio.sleep(2)
        assert await client.admin.redrive("jobs", "g", keys=[b"a", b"c"]) == 40
        await working
        assert (await client.admin.describe_queue("jobs", "g", keys=[b"b"])).dead == 20

    play(scenario, brokers=1, voters=1)
    one_at_a_time = sorted([*range(20)] * 2)
    assert events == {b"a": one_at_a_time, b"b": [], b"c": one_at_a_time}


def test_a_message_that_waits_for_a_slot_keeps_its_place():
    events = {b"a": [], b"b": [], b"c": []}

    async def record(message):
        if message.take_slot(1, "all"):
            await asyncio.sleep(0.1)
            events[message.key].append(int(message.value))

    async def scenario(_world, client):
        await fill(client, dict.fromkeys(events, 5))
        await work(client, record, workers=2)

    play(scenario, brokers=1, voters=1)
    assert events == {key: [*range(5)] for key in events}


@asynccontextmanager
async def working(client, handler):
    async with client.worker("jobs", group="g", concurrency=4) as worker:
        run = asyncio.create_task(worker.run(handler))
        await asyncio.sleep(5)
        yield
        await asyncio.sleep(20)
        await worker.close()
        await run


class Log(list):
    """A handler that notes what it has handled, and that no two messages of a key overlap."""

    def __init__(self, seconds=0.0):
        self.seconds, self.running, self.overlaps = seconds, set(), 0

    async def handle(self, message):
        self.overlaps += message.key in self.running
        self.running.add(message.key)
        await asyncio.sleep(self.seconds)
        self.running.discard(message.key)
        self.append((message.key, int(message.value)))

    def of(self, key):
        return [value for each, value in self if each == key]


async def send(client, keys):
    async with client.producer() as producer:
        await producer.send_many("jobs", [b"%d" % n for n in range(len(keys))], keys=keys)


@pytest.mark.parametrize("indexed_max", [1000, 7])
def test_a_key_is_found_before_any_worker_has_come(monkeypatch, indexed_max):
    monkeypatch.setattr(key_search, "INDEXED_MAX", indexed_max)

    async def scenario(_world, client):
        await fill(client, {}, partitions=2)
        await send(client, [b"a", b"b", b"c"] * 10)
        found = await client.admin.peek("jobs", "g", keys=[b"a"])
        assert [int(it.record.value) for it in found] == [*range(0, 30, 3)]
        assert await client.admin.purge("jobs", "g", keys=[b"a", b"b"], limit=15) == 15
        assert (await client.admin.describe_queue("jobs", "g")).ready == 15

    play(scenario, brokers=1, voters=1)


def test_a_leader_reads_only_the_records_of_a_selected_key(monkeypatch):
    async def scenario(_world, client):
        await fill(client, {b"big": 5000, b"small": 3, b"other": 5000})
        async with working(client, fail):
            decoded, decode = [], selections.decode_batch
            monkeypatch.setattr(selections, "decode_batch", lambda it: decoded.append(it) or decode(it))
            monkeypatch.setattr(key_search, "keys_of", None)
            assert (await client.admin.describe_queue("jobs", "g", keys=[b"small"])).waiting == 3
            assert await client.admin.purge("jobs", "g", keys=[b"small"]) == 3
            assert {batch.header.record_count for batch in decoded} == {3}

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize(
    "which", [{"keys": [b"a"]}, {"state": "waiting"}, {"keys": [b"a"], "state": "waiting"}]
)
def test_nothing_that_a_purge_covers_is_delivered(monkeypatch, which):
    monkeypatch.setattr(selections, "TOGETHER", 10)
    log = Log()

    async def handle(message):
        if message.value == b"0":
            message.nack(delay=6.2)  # so that it falls due during the purge
        else:
            await log.handle(message)

    async def scenario(_world, client):
        await fill(client, {})
        await send(client, [b"a", b"b"] * 1000)
        async with working(client, handle):
            assert await client.admin.purge("jobs", "g", **which) == 1000

    play(scenario, brokers=1, voters=1)
    assert (log.of(b"a"), len(log)) == ([], 1000)


@pytest.mark.parametrize("which", [{}, {"keys": [b"a"]}])
def test_a_purged_message_keeps_its_key_until_its_handler_ends(which):
    log = Log(seconds=8)

    async def scenario(_world, client):
        await fill(client, {b"a": 3})
        async with working(client, log.handle):
            assert await client.admin.purge("jobs", "g", **which) == 3
            await send(client, [b"a"])

    play(scenario, brokers=1, voters=1)
    assert (log.of(b"a"), log.overlaps) == ([0, 0], 0)


def test_a_paused_key_gets_nothing_through_a_failover_and_then_all_in_order():
    log = Log(seconds=0.1)

    async def scenario(world, client):
        admin = client.admin
        await fill(client, {})
        await admin.pause_queue("jobs", "g", keys=[b"early"])
        await send(client, [b"early", b"late", b"free"] * 100)
        async with working(client, log.handle):
            await admin.pause_queue("jobs", "g", keys=[b"late"])
            await asyncio.sleep(1)
            before = len(log.of(b"late"))
            world.hosts[(await admin.describe_topic("jobs")).partitions[0].leader].kill()
            await asyncio.sleep(40)
            assert [len(log.of(key)) for key in (b"early", b"late", b"free")] == [0, before, 100]
            queue = await admin.describe_queue("jobs", "g", keys=[b"early"])
            assert (queue.waiting, queue.paused_keys, queue.blocked[0].waits_for) == (100, 2, "resume")
            with pytest.raises(InvalidRequest):
                await admin.retry_now("jobs", "g", keys=[b"early"])
            await admin.resume_queue("jobs", "g", keys=[b"early", b"late"])

    play(scenario)
    assert (log.of(b"early"), log.of(b"late")) == ([*range(0, 300, 3)], [*range(1, 300, 3)])


@pytest.mark.parametrize("order", ["key", "strict"])
@pytest.mark.parametrize(("action", "booked"), [("retry_now", [0, 1, 2]), ("skip_message", [0, 2])])
def test_a_final_failure_can_pause_its_key(order, action, booked):
    log, broken = Log(), {b"1"}

    async def book(message):
        if message.value in broken:
            message.reject("closed")
        else:
            await log.handle(message)

    async def scenario(_world, client):
        admin = client.admin
        await fill(client, {b"a": 3})
        await admin.alter_queue("jobs", "g", order=order, on_dead="pause")
        await work(client, book)
        async with working(client, book):
            (blocked,) = await admin.blocked_keys("jobs", "g")
            assert (log.of(b"a"), blocked.waits_for, blocked.due, blocked.offset) == (
                [0],
                "operator",
                None,
                1,
            )
            broken.clear()
            if order == "key":
                await admin.pause_queue("jobs", "g", keys=[b"a"])
            for _ in range(2):
                await admin.resume_queue("jobs", "g", keys=[b"a"])
            assert await getattr(admin, action)("jobs", "g", id=blocked.id) == 1
        assert (await admin.describe_queue("jobs", "g")).dead == 3 - len(booked)

    play(scenario, brokers=1, voters=1)
    assert log.of(b"a") == booked


def test_a_repeated_skip_spares_the_next_failure():
    async def scenario(_world, client):
        admin = client.admin
        await fill(client, {b"a": 3})
        await admin.alter_queue("jobs", "g", on_dead="pause")
        async with working(client, reject):
            skipped = []
            for _ in range(2):
                skipped.append(await admin.skip_message("jobs", "g", id="jobs-0-0"))
                await asyncio.sleep(2)
            assert (skipped, [it.id for it in await admin.blocked_keys("jobs", "g")]) == (
                [True, False],
                ["jobs-0-1"],
            )
            for missing in ("", None):
                with pytest.raises(InvalidConfig):
                    await admin.skip_message("jobs", "g", id=missing)

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize("wait", ["delay", "limit"])
def test_every_wait_of_a_key_is_listed_and_can_be_ended(wait):
    log, released = Log(), []

    async def handle(message):
        if wait == "delay" and message.value == b"1" and not released:
            released.append(message.release(delay=HOUR))
        elif wait == "delay" or message.take_token(1 / HOUR, "a"):
            await log.handle(message)

    async def scenario(_world, client):
        await fill(client, {b"a": 2})
        async with working(client, handle):
            queue = await client.admin.describe_queue("jobs", "g")
            assert (queue.blocked_keys, [it.waits_for for it in queue.blocked]) == (1, [wait])
            assert await client.admin.retry_now("jobs", "g", keys=[b"a"]) == 1

    play(scenario, brokers=1, voters=1)
    assert log.of(b"a") == [0, 1]


def test_all_blocked_keys_can_be_paged():
    async def scenario(_world, client):
        await fill(client, {}, partitions=2)
        await send(client, [b"%d" % key for key in range(25)] * 2)
        await work(client, fail)
        after, keys = {}, []
        while page := await client.admin.blocked_keys("jobs", "g", limit=7, after=after):
            keys += [int(it.key) for it in page]
            after |= {it.partition: it.offset + 1 for it in page}
        assert sorted(keys) == [*range(25)]
        assert (await client.admin.describe_queue("jobs", "g")).blocked_keys == 25

    play(scenario, brokers=1, voters=1)


def test_a_key_is_replayed_in_order_between_two_times():
    log = Log(seconds=0.01)

    async def scenario(_world, client):
        await fill(client, {})
        for _ in range(3):
            await send(client, [b"a", b"b"] * 5)
            await asyncio.sleep(10)
        times = sorted({it.record.timestamp for it in await client.admin.peek("jobs", "g")})
        async with working(client, log.handle):
            log.clear()
            which = {"since": times[0] + 5000, "until": times[-1] - 5000}
            assert await client.admin.replay("jobs", "g", dry_run=True, **which) == 10
            counts = [
                await client.admin.replay("jobs", "g", keys=[b"a"], dry_run=it, **which) for it in (1, 0)
            ]
            assert counts == [5, 5]

    play(scenario, brokers=1, voters=1)
    assert log == [(b"a", value) for value in range(0, 10, 2)]


@pytest.mark.parametrize(
    ("lost_by", "order", "key"),
    [
        *((lost_by, "key", b"a") for lost_by in ("", "trim", "retention", "ttl")),
        ("trim", "key", None),
        ("trim", "strict", None),
    ],
)
def test_a_redriven_message_takes_its_turn_even_without_its_original(lost_by, order, key):
    events = []

    async def handle(message):
        events.append((int(message.value), message.is_redriven))
        await asyncio.sleep(3)
        events.append(None)

    async def scenario(_world, client):
        admin = client.admin
        await fill(client, {})
        await admin.alter_queue("jobs", "g", order=order)
        async with client.producer() as producer:
            for number in range(5):
                await producer.send("jobs", b"%d" % number, key=key, ttl=60 if lost_by == "ttl" else None)
            await work(client, reject)
            if lost_by == "trim":
                await admin.trim_topic("jobs", before=2, partition=0)
            elif lost_by == "retention":
                await admin.alter_topic("jobs", config={"retention_ms": "60000", "segment_ms": "60000"})
            await asyncio.sleep(600 if lost_by == "retention" else 60)
            await producer.send_many("jobs", [b"5", b"6"], keys=[key] * 2)
            async with client.worker("jobs", group="g", concurrency=4) as worker:
                running = asyncio.create_task(worker.run(handle))
                await within(10, lambda: events)
                assert await admin.redrive("jobs", "g") == 5
                await producer.send("jobs", b"7", key=key)
                await within(60, lambda: len(events) == 16)
            await running
        assert (await admin.redrive("jobs", "g"), (await admin.describe_queue("jobs", "g")).dead) == (0, 0)

    play(scenario, brokers=1, voters=1)
    assert events[1::2] == [None] * 8, "one at a time"
    assert events[::2] == [(number, number < 5) for number in (5, 0, 1, 2, 3, 4, 6, 7)]


@pytest.mark.parametrize("reader", ["worker", "receive"])
@pytest.mark.parametrize("whose", ["message", "queue"])
def test_a_redriven_message_does_not_expire(whose, reader):
    log = Log()

    async def scenario(_world, client):
        await fill(client, {})
        await client.admin.alter_topic("jobs", config={"retention_ms": "60000", "segment_ms": "60000"})
        await client.admin.alter_queue("jobs", "g", ttl=60 if whose == "queue" else None)
        async with client.producer() as producer:
            await producer.send("jobs", b"0", key=b"a", ttl=60 if whose == "message" else None)
        await work(client, reject)
        assert await client.admin.redrive("jobs", "g") == 1
        await asyncio.sleep(400)
        if reader == "receive":
            assert len(await client.receipts.receive("jobs", "g")) == 1
            return
        await work(client, fail)
        await work(client, log.handle)
        assert log == [], "its retry keeps its delay"
        assert await client.admin.retry_now("jobs", "g") == 1
        await work(client, log.handle)
        assert log == [(b"a", 0)]

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize("end", ["purge", "reject", "receive"])
def test_a_borrowed_key_is_given_back_however_its_letter_ends(end):
    log = Log()

    async def scenario(world, client):
        admin = client.admin
        await fill(client, {b"a": 1})
        await work(client, reject)
        await admin.trim_topic("jobs", before="end")
        await admin.alter_queue("jobs", "g", on_dead="pause")
        assert await admin.redrive("jobs", "g") == 1
        if end == "purge":
            assert await admin.purge("jobs", "g") == 1
        elif end == "reject":
            await work(client, reject)
        else:
            (letter,) = await client.receipts.receive("jobs", "g")
            await client.receipts.settle([Outcome(letter.receipt, "ack")])
        world.hosts[(await admin.describe_topic("jobs.dlq")).partitions[0].leader].kill()
        await asyncio.sleep(20)
        await send(client, [b"a"])
        await work(client, log.handle)

    play(scenario)
    assert len(log) == 1


@pytest.mark.parametrize("topic", ["jobs", "jobs.dlq"])
def test_a_failing_dead_letter_holds_only_its_key_through_a_failover(topic):
    log, is_broken = Log(), [True]

    async def handle(message):
        await (fail if message.is_redriven and is_broken else log.handle)(message)

    async def scenario(world, client):
        admin = client.admin
        await fill(client, {b"a": 1})
        await work(client, reject)
        await admin.trim_topic("jobs", before="end")
        assert await admin.redrive("jobs", "g") == 1
        await send(client, [b"b", b"a"])
        async with working(client, handle):
            world.hosts[(await admin.describe_topic(topic)).partitions[0].leader].kill()
            await asyncio.sleep(40)
            assert (log, await admin.paused_keys("jobs", "g")) == ([(b"b", 0)], [])
            is_broken.clear()
            assert await admin.retry_now("jobs", "g", keys=[b"a"]) == 1

    play(scenario)
    assert log.of(b"a") == [0, 1]


def test_a_redrive_that_gives_up_on_a_running_handler_frees_the_key():
    async def scenario(_world, client):
        await fill(client, {b"a": 1})
        await work(client, reject)
        await client.admin.trim_topic("jobs", before="end")
        await send(client, [b"a", b"a"])
        async with client.worker("jobs", group="g") as worker, asyncio.timeout(60):
            running = await anext(worker)
            with pytest.raises((BrokerNotReady, OperationTimeout)):
                await client.admin.redrive("jobs", "g", timeout=5)
            await running.ack()
            assert (await anext(worker)).offset == 2
        assert (await client.admin.describe_queue("jobs", "g")).dead == 1

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize(("failures", "fails_over"), [(1, False), (1, True), (2, False), (2, True)])
def test_an_interrupted_redrive_can_be_repeated(failures, fails_over):
    outcomes = []

    async def handle(message):
        message.reject("a bug") if len(outcomes) < failures else message.ack()
        outcomes.append(message.outcome)

    async def interrupt(*_arguments, **_options):
        raise InterruptedError

    async def scenario(world, client):
        admin = client.admin
        await fill(client, {b"a": 1})
        async with working(client, handle):
            with patch.object(calls, "change_seen", interrupt), pytest.raises(InterruptedError):
                await admin.redrive("jobs", "g")
            await asyncio.sleep(5)
            if fails_over:
                world.hosts[(await admin.describe_topic("jobs")).partitions[0].leader].kill()
                await asyncio.sleep(40)
            assert await admin.redrive("jobs", "g") == failures
            await asyncio.sleep(5)
            assert outcomes == ["reject"] * failures + ["ack"]
            assert (await admin.describe_queue("jobs", "g")).dead == 0
            assert await admin.replay("jobs", "g", since=0) == 1
        assert outcomes[failures:] == ["ack", "ack"]

    play(scenario)


def test_a_queue_forgets_the_redrives_of_deleted_messages(monkeypatch):
    marks, apply = [], Progress.apply

    def note_marks(progress, change):
        apply(progress, change)
        if change.finished and not progress.is_closed:
            marks.append([*progress.finished])

    async def handle(message):
        message.reject("a bug") if message.value == b"0" and is_broken else message.ack()

    async def scenario(_world, client):
        nonlocal is_broken
        await fill(client, {})
        for end in (2, 4):
            await send(client, [b"a"] * 2)
            for is_broken in (True, False):
                assert await client.admin.redrive("jobs", "g") == (not is_broken)
                await work(client, handle)
            await client.admin.trim_topic("jobs", before=end, partition=0)

    is_broken = True
    monkeypatch.setattr(Progress, "apply", note_marks)
    play(scenario, brokers=1, voters=1)
    assert marks[-2:] == [[(2, 3)]] * 2, "at the coordinator and at the leader"


@pytest.mark.parametrize("how", ["redrive", "replay", "replay of keys"])
def test_a_key_that_has_moved_is_replayed_only_with_consent(how):
    keys = [b"k%d" % number for number in range(8)]
    stayed = [key for key in keys if partition_for(key, 2) == 0]
    log = Log()

    async def scenario(_world, client):
        admin = client.admin
        await fill(client, dict.fromkeys(keys, 1))
        await work(client, reject)
        await admin.alter_topic("jobs", partitions=2, reorder_keys=True)
        rerun = admin.redrive if how == "redrive" else partial(admin.replay, since=0)
        which = {"keys": keys} if how == "replay of keys" else {}
        if how != "redrive":
            with pytest.raises(InvalidRequest):
                await rerun("jobs", "g", **which)
        assert await rerun("jobs", "g", keys=stayed) == len(stayed)
        assert await rerun("jobs", "g", reorder_keys=how != "redrive", **which) == len(keys) - len(stayed) > 0
        await work(client, log.handle)

    play(scenario, brokers=1, voters=1)
    assert sorted(key for key, _ in log) == keys


def test_aborted_messages_take_no_room_of_their_key():
    async def scenario(_world, client):
        await fill(client, {})
        await client.admin.alter_queue("jobs", "g", depth_per_key=3)
        await send(client, [b"a"])
        async with client.producer(transactional_id="t") as producer:
            with suppress(InterruptedError):
                async with producer.transaction():
                    await producer.send_many("jobs", [b"0"] * 2, keys=[b"a"] * 2)
                    await producer.flush()
                    raise InterruptedError
        await asyncio.sleep(1)
        await send(client, [b"a"] * 2)
        async with client.producer() as producer:
            with pytest.raises(QueueFull):
                await producer.send("jobs", b"0", key=b"a")

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize("has_workers", [False, True])
def test_a_full_key_rejects_only_its_own_messages(has_workers):
    async def send_mixed(client):
        async with client.producer() as producer:
            keys = [b"down", b"up"] * 4
            sends = (producer.send("jobs", b"0", key=key) for key in keys)
            results = await asyncio.gather(*sends, return_exceptions=True)
        return [key for key, result in zip(keys, results, strict=True) if isinstance(result, QueueFull)]

    async def handle(message):
        if message.key == b"down":
            message.nack()

    async def scenario(_world, client):
        await fill(client, {})
        await client.admin.alter_queue("jobs", "g", depth_per_key=6)
        assert await send_mixed(client) == []
        if has_workers:
            await work(client, handle)
        else:
            await client.admin.purge("jobs", "g", keys=[b"up"])
            await asyncio.sleep(5)
        assert await send_mixed(client) == [b"down"] * 2
        with pytest.raises(InvalidConfig):
            await client.admin.alter_queue("jobs", "g", order="none")

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize("limit", ["depth", "depth_per_key"])
def test_there_is_room_again_after_the_workers_have_finished_and_gone(limit):
    log = Log()

    async def scenario(_world, client):
        await fill(client, {})
        await client.admin.alter_queue("jobs", "g", **{limit: 3})
        for _ in range(2):
            await send(client, [b"a"] * 3)
            await work(client, log.handle)
            await asyncio.sleep(400)

    play(scenario, brokers=1, voters=1)
    assert log.of(b"a") == [0, 1, 2] * 2
