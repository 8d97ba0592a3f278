"""Every operation on topics and queues, against priorities, their dead letters, and delayed messages.

Each row starts from the same queue on simulated brokers. It has a message in each state for the priorities
normal and high, whose key and value are a label such as `high dead`. A row returns the labels of the messages
that its operation has shown or changed, and `@row` says which ones those must be.
"""

from __future__ import annotations

import asyncio
import inspect
from datetime import UTC, datetime
from unittest.mock import patch

import pytest

from millpond._core.admin.scans import cursor_of
from millpond.admin import Admin
from millpond.errors import InvalidConfig, InvalidRequest, QueueFull
from millpond.wire.records.record import TopicPartition
from millpond_broker.queues.priority_guard import PriorityGuard
from tests.sim.cluster.script import play

QUEUE = ("jobs", "workers")
PRIORITIES = ("normal", "high")
DELAY_SECONDS = 8


def labels(*states, priorities=PRIORITIES):
    return {f"{priority} {state}" for priority in priorities for state in states}


READY, WAITING, DEAD, DONE, DELAYED = map(labels, ("ready", "waiting", "dead", "done", "delayed"))
STORED = READY | WAITING | DEAD | DONE
NORMAL = {label for label in STORED if label.startswith("normal")}
MAIN, PRIORITY, LETTERS = {"jobs"}, {"jobs.high"}, {"jobs.dlq", "jobs.high.dlq"}
"""Operations on whole topics return topic names instead of labels."""
TOPICS = MAIN | PRIORITY | LETTERS
ROWS = []
COVERED = set()


def row(calls, expected, brokers=1):
    """Add a row for these methods of `client.admin`."""
    COVERED.update(calls.split())
    return lambda operation: ROWS.append(pytest.param(operation, expected, brokers, id=operation.__name__))


async def fill(client):
    await client.admin.create_topic("jobs", partitions=1)
    await client.admin.alter_queue(*QUEUE, retries=[3600])
    async with client.producer() as producer:

        async def send(label, call=producer.send, **options):
            await call("jobs", label.encode(), key=label.encode(), priority=label.split()[0], **options)

        async def handle(message):
            if message.value.decode() in WAITING:
                raise ValueError("try again")
            if message.value.decode() in DEAD:
                message.reject("bad")

        for label in sorted(STORED - READY):
            await send(label)
        await work(client, handle)
        for label in sorted(READY):
            await send(label)
        for label in sorted(DELAYED):
            await send(label, producer.schedule, delay=DELAY_SECONDS, id=label)


async def work(client, handle, seconds=2, group="workers", **options):
    async with client.worker("jobs", group=group, **options) as worker:
        running = asyncio.create_task(worker.run(handle))
        await asyncio.sleep(seconds)
    await running


async def delivered(client, **options):
    """What a worker receives until the delayed messages are due."""
    found = []

    async def handle(message):
        found.append(message.value.decode())

    await work(client, handle, DELAY_SECONDS + 2, **options)
    assert len(found) == len(set(found))
    return set(found)


async def read(client, *topics, **options):
    async with client.consumer(*topics, stop="end", **options) as consumer:
        return {record.value.decode() async for record in consumer}


async def queued(client):
    """The messages that are unfinished, dead or delayed."""
    found = [
        it for state in ("ready", "waiting", "dead") for it in await client.admin.peek(*QUEUE, state=state)
    ]
    return {it.record.value.decode() for it in found} | await scheduled(client)


async def scheduled(client):
    return {each.id for each in await client.admin.list_scheduled("jobs")}


async def removed_by(client, operation):
    before = await queued(client)
    await operation
    return before - await queued(client)


async def topics_where(client, holds=lambda _: True):
    return {topic.name for topic in await client.admin.list_topics() if holds(topic)}


async def scanned(step):
    items, cursor = [], None
    while True:
        scan = await step(cursor)
        items += scan.items
        if (cursor := scan.rest(len(scan.items))) is None:
            return items


# --- topics ---------------------------------------------------------------------------------------------


@row("list_topics", TOPICS)
async def list_topics(client):
    return await topics_where(client)


@row("describe_topic list_offsets scan_records", STORED)
async def inspect_topic(client):
    ends = await client.admin.list_offsets("jobs", at="end")
    topic = await client.admin.describe_topic("jobs")
    assert ends[TopicPartition("jobs", 0)] == topic.partitions[0].log_end == len(NORMAL)
    assert topic.priority_partitions.keys() == PRIORITY
    cursor = cursor_of({key: (0, end) for key, end in ends.items()})
    return {it.value.decode() for it in await scanned(lambda rest: client.admin.scan_records(rest or cursor))}


@row("alter_topic", MAIN | PRIORITY)
async def alter_retention(client):
    await client.admin.alter_topic("jobs", config={"retention_ms": -1})
    return await topics_where(client, lambda it: it.config["retention_ms"] == "-1")


@row("alter_topic", LETTERS)
async def alter_dead_letter_retention(client):
    await client.admin.alter_topic("jobs.dlq", config={"retention_ms": -1})
    return await topics_where(client, lambda it: it.config["retention_ms"] == "-1")


@row("alter_topic", MAIN | PRIORITY)
async def add_partitions(client):
    await client.admin.alter_topic("jobs", partitions=2, reorder_keys=True)
    assert await delivered(client) == READY | DELAYED
    return await topics_where(client, lambda it: len(it.partitions) == 2)


@row("alter_topic", TOPICS, brokers=3)
async def alter_min_insync(client):
    await client.admin.alter_topic("jobs", min_insync=1)
    return await topics_where(client, lambda it: it.min_insync == 1)


@row("reassign elect_leaders", MAIN | PRIORITY, brokers=3)
async def reassign(client):
    await asyncio.sleep(2)  # until it is stored that the worker has left, a new leader waits for it (rule Q3)
    await client.admin.reassign("jobs", {0: [2, 3]}, wait=True)
    assert {key.topic for key in await client.admin.elect_leaders("jobs")} <= MAIN | PRIORITY
    assert await delivered(client) == READY | DELAYED
    return await topics_where(client, lambda it: len(it.partitions[0].replicas) == 2)


@row("rebalance", TOPICS, brokers=3)
async def change_replicas(client):
    await client.admin.rebalance(without=[3], replicas=2)
    return await topics_where(client, lambda it: len(it.partitions[0].replicas) == 2)


@row("set_replicas", TOPICS, brokers=3)
async def change_replicas_of_topic(client):
    await client.admin.set_replicas("jobs", 2)
    return await topics_where(client, lambda it: len(it.partitions[0].replicas) == it.replicas == 2)


@row("trim_topic", READY | WAITING)
async def trim(client):
    return await removed_by(client, client.admin.trim_topic("jobs", before="end"))


@row("erase", READY | WAITING | DEAD | DELAYED)
async def erase(client):
    keys = [label.encode() for label in STORED | DELAYED]
    removed = await removed_by(client, client.admin.erase("jobs", keys=keys))
    assert await read(client, *TOPICS) == set()
    return removed


@row("trim_topic", DEAD)
async def trim_dead_letters(client):
    removed = await removed_by(client, client.admin.trim_topic("jobs.dlq", before="end"))
    assert (await client.admin.describe_queue(*QUEUE)).dead == 0
    return removed


@row("compact_topic", {"normal done"})
async def compact(client):
    await client.admin.delete_queue(*QUEUE)
    async with client.producer() as producer:
        await producer.send("jobs", b"new", key=b"normal done")
    with pytest.raises(InvalidConfig):
        await client.admin.alter_topic("jobs", config={"cleanup_policy": "compact"})
    await client.admin.delete_topic("jobs.high")
    await client.admin.alter_topic("jobs", config={"cleanup_policy": "compact"})
    assert await topics_where(client, lambda it: it.config["cleanup_policy"] == "compact") == MAIN
    await client.admin.compact_topic("jobs")
    return NORMAL - await read(client, "jobs")


@row("give_up_damaged", set())
async def give_up_without_damage(client):
    return await removed_by(client, client.admin.give_up_damaged("jobs", partition=0))


@row("delete_topic create_topic", STORED | DELAYED)
async def delete_and_recreate(client):
    await client.admin.delete_topic("jobs")
    assert await topics_where(client) == set()
    await client.admin.create_topic("jobs", partitions=1)
    return (STORED | DELAYED) - await scheduled(client) - await delivered(client)


@row("delete_topic", labels("ready", "waiting", "dead", priorities=["high"]))
async def delete_priority_topic(client):
    removed = await removed_by(client, client.admin.delete_topic("jobs.high"))
    await asyncio.sleep(DELAY_SECONDS + 2)
    assert "high delayed" in await read(client, "jobs")
    return removed


@row("delete_topic", {"normal dead"})
async def delete_dead_letter_topic(client):
    removed = await removed_by(client, client.admin.delete_topic("jobs.dlq"))
    assert (await client.admin.describe_queue(*QUEUE)).dead == 1
    assert (await client.admin.measure()).queues[0].dead == 1
    return removed


# --- readers --------------------------------------------------------------------------------------------


@row("", STORED | DELAYED)
async def consume(client):
    await asyncio.sleep(DELAY_SECONDS + 2)
    return await read(client, "jobs")


@row("reset_offsets", STORED)
async def reset_offsets(client):
    assert await read(client, pattern="jobs.*", group="readers") == STORED
    await client.admin.reset_offsets("readers", "jobs", to="beginning")
    return await read(client, pattern="jobs.*", group="readers")


@row("skip_record unskip_record", STORED - {"high dead"})
async def skip_the_first_record_of_one_priority(client):
    assert await read(client, pattern="jobs.*", group="readers") == STORED
    for topic in ("jobs", "jobs.high"):
        await client.admin.skip_record("readers", topic, partition=0, offset=0)
    await client.admin.unskip_record("readers", "jobs", partition=0, offset=0)
    await client.admin.reset_offsets("readers", "jobs", to="beginning")
    return await read(client, pattern="jobs.*", group="readers")


@row("", DELAYED)
async def work_from_the_end(client):
    return await delivered(client, group="new", start="end")


@row("", DEAD)
async def work_on_dead_letters(client):
    return await delivered(client, group="new", dead_letters=True)


# --- queues ---------------------------------------------------------------------------------------------


@row("list_queues describe_queue measure measure_demand", {"ready": 2, "waiting": 2, "dead": 2})
async def count(client):
    assert [(it.topic, it.group) for it in await client.admin.list_queues()] == [QUEUE]
    assert [it.demand for it in await client.admin.measure_demand()] == [len(READY)]
    queue = await client.admin.describe_queue(*QUEUE)
    (measured,) = (await client.admin.measure()).queues
    assert (measured.ready, measured.waiting, measured.dead) == (queue.ready, queue.waiting, queue.dead)
    return {"ready": queue.ready, "waiting": queue.waiting, "dead": queue.dead}


@row("history", (len(READY | WAITING | DELAYED), len(DEAD)))
async def history(client):
    await asyncio.sleep(DELAY_SECONDS + 30)
    series = (await client.admin.history(*QUEUE)).series
    return series["backlog"][-1], series["dead"][-1]


@row("peek scan_queue change_messages", READY | WAITING | DEAD)
async def scan_and_purge(client):
    found = await scanned(lambda cursor: client.admin.scan_queue(*QUEUE, after=cursor))
    return await removed_by(
        client, client.admin.change_messages("workers", [it.record for it in found], "purge")
    )


@row("find_message", STORED)
async def find(client):
    return {it for it in sorted(STORED | DELAYED) if await client.admin.find_message(*QUEUE, key=it.encode())}


@row("trace", STORED | DELAYED)
async def trace(client):
    found = {it for it in sorted(STORED) if await client.admin.trace("jobs", key=it)}
    return found | {it for it in sorted(DELAYED) if await client.admin.trace("jobs", id=it)}


@row("cancel_message", READY | WAITING)
async def cancel(client):
    before = await queued(client)
    for label in sorted(before):
        await client.admin.cancel_message(*QUEUE, key=label.encode())
    return before - await queued(client)


@row("purge", READY | WAITING)
async def purge(client):
    assert await client.admin.purge(*QUEUE, dry_run=True) == len(READY | WAITING)
    return await removed_by(client, client.admin.purge(*QUEUE))


@row("purge", DEAD)
async def purge_dead_letters(client):
    return await removed_by(client, client.admin.purge(*QUEUE, state="dead"))


@row("purge", {"high ready"})
async def purge_by_id(client):
    return await removed_by(client, client.admin.purge(*QUEUE, id="jobs.high-0-3"))


@row("redrive", DEAD)
async def redrive(client):
    assert await client.admin.redrive(*QUEUE) == len(DEAD)
    return await delivered(client) - READY - DELAYED


@row("retry_now", WAITING)
async def retry_now(client):
    await client.admin.retry_now(*QUEUE)
    assert await scheduled(client) == DELAYED
    return await delivered(client) - READY - DELAYED


@row("replay", DONE | DEAD)
async def replay(client):
    await client.admin.replay(*QUEUE, since=datetime(1971, 1, 1, tzinfo=UTC))
    assert await scheduled(client) == DELAYED
    return await delivered(client) - READY - DELAYED


@row("pause_queue resume_queue", READY | DEAD | DELAYED)
async def pause_and_resume(client):
    await client.admin.pause_queue(*QUEUE)
    await client.admin.redrive(*QUEUE)
    assert await delivered(client) == set()
    await client.admin.resume_queue(*QUEUE)
    return await delivered(client)


@row("paused_keys", {"high delayed"})
async def paused_keys(client):
    """A pause also holds a message that was scheduled with a priority before the queue was ordered."""
    await client.admin.purge(*QUEUE)
    await client.admin.alter_queue(*QUEUE, order="key")
    await client.admin.pause_queue(*QUEUE, keys=[b"high delayed"])
    assert await client.admin.paused_keys(*QUEUE) == [b"high delayed"]
    return DELAYED - await delivered(client)


@row("blocked_keys", DELAYED)
async def blocked_keys(client):
    async def fail(_message):
        raise ValueError("try again")

    await client.admin.purge(*QUEUE)
    await client.admin.alter_queue(*QUEUE, order="key")
    await work(client, fail, DELAY_SECONDS + 2)
    return {it.key.decode() for it in await client.admin.blocked_keys(*QUEUE)}


@row("skip_message", DELAYED)
async def skip_message(client):
    async def reject(message):
        message.reject("a bug")

    await client.admin.purge(*QUEUE)
    await client.admin.alter_queue(*QUEUE, order="key", on_dead="pause")
    await work(client, reject, DELAY_SECONDS + 2)
    blocked = await client.admin.blocked_keys(*QUEUE)
    return {it.key.decode() for it in blocked if await client.admin.skip_message(*QUEUE, id=it.id)}


@row("alter_queue", READY)
async def queue_ttl(client):
    """A delayed message's time to live starts when it is due."""
    await client.admin.alter_queue(*QUEUE, ttl=3)
    await asyncio.sleep(4)
    return (READY | DELAYED) - await delivered(client)


@row("alter_queue", READY | DELAYED)
async def queue_depth(client):
    """All priorities count towards the depth, and a message that was scheduled earlier still arrives."""
    await client.admin.alter_queue(*QUEUE, depth=len(READY | WAITING))
    await asyncio.sleep(2)
    async with client.producer() as producer:
        for priority in (*PRIORITIES, "low"):
            with pytest.raises(QueueFull):
                await producer.send("jobs", b"x", priority=priority)
    await asyncio.sleep(DELAY_SECONDS)
    return await delivered(client)


@row("alter_queue", set())
async def ordered_queue_blocks_growth(client):
    with patch.object(PriorityGuard, "check_order"):  # as an earlier release allowed
        await client.admin.alter_queue(*QUEUE, order="key")
    await client.admin.trim_topic("jobs", before="end", partition=0)
    with pytest.raises(InvalidRequest, match="has not settled 2"):
        await client.admin.alter_topic("jobs", partitions=2, reorder_keys=True)
    return await topics_where(client, lambda it: len(it.partitions) == 2)


@row("set_queue_defaults queue_defaults", {"high done", "high delayed", "high dead"})
async def default_filter(client):
    await client.admin.set_queue_defaults("jobs", filter='key starts with "high d"')
    assert list(await client.admin.queue_defaults()) == ["jobs"]
    return await delivered(client, group="new")


@row("delete_queue", STORED | DELAYED)
async def delete_queue(client):
    await client.admin.delete_queue(*QUEUE)
    assert await read(client, *sorted(LETTERS)) == DEAD
    return await delivered(client)


@row("list_scheduled scan_scheduled find_scheduled", DELAYED)
async def find_and_cancel_scheduled(client):
    before = await queued(client)
    async with client.producer() as producer:
        for each in await scanned(lambda cursor: client.admin.scan_scheduled("jobs", after=cursor)):
            assert each.id.startswith((await client.admin.find_scheduled("jobs", each.id)).priority)
            await producer.cancel("jobs", each.id)
    return before - await queued(client)


@pytest.mark.parametrize(("operation", "expected", "brokers"), ROWS)
def test_an_operation_reaches_exactly_the_messages_of_its_row(operation, expected, brokers):
    async def story(_world, client):
        await fill(client)
        assert await operation(client) == expected

    play(story, brokers=brokers, voters=brokers)


def test_every_admin_call_about_a_topic_or_queue_has_a_row():
    calls = {
        name
        for name, call in inspect.getmembers(Admin, inspect.iscoroutinefunction)
        if not name.startswith("_")
        and ("topic" in name or "queue" in name or "topic" in inspect.signature(call).parameters)
    }
    without_messages = {"events", "topic_settings", "list_traces", "trace_stats"}
    assert calls - COVERED == without_messages
