"""Every queue operation and setting reaches the jobs of a task with a rate (rule J18).

Each test runs on a simulated broker, once through the queue's main topic and once through the rate topic. The
rate topic has a job in each state for two priorities, whose id is a label such as `high dead`.
"""

from __future__ import annotations

import asyncio
import inspect
from functools import partial

import pytest

from millpond._core.admin.queue_settings import QUEUE_SETTINGS
from millpond._jobs.call import Options, TaskInfo, call_of
from millpond.admin import Admin
from millpond.admin.queues import new_webhook_secret
from millpond.cli import leftovers
from millpond.errors import InvalidConfig, InvalidRequest, QueueFull
from millpond.tasks import TaskAdmin
from millpond_broker.queues import webhooks
from tests.sim.cluster.script import play

MAIN = "tasks.shop.queue-default"
RATED = f"{MAIN}.task-mail"
TASK = TaskInfo(name="mail", queue="default", keep=3600, rate=50)
READY, WAITING, DEAD = ({f"normal {state}", f"high {state}"} for state in ("ready", "waiting", "dead"))
ROWS = []
COVERED = set()


def row(names):
    """Add a row for these methods of `client.admin`, or these settings."""
    COVERED.update(names.split())
    return ROWS.append


async def enqueue(client, labels, **options):
    async with TaskAdmin(client, "shop") as tasks:
        for label in sorted(labels):
            chosen = Options(priority=label.split()[0], **options)
            await tasks._jobs.send([call_of(TASK, b"{}", chosen, label, tasks._port.now_ms())])


async def delivered(client, settle=lambda _: None, seconds=3, **options):
    """Return the labels that a worker with the task's rate receives."""
    found = []

    async def handle(message):
        found.append(message.key.decode())
        settle(message)

    async with client.worker(RATED, group=RATED, rate=TASK.rate, **options) as worker:
        running = asyncio.create_task(worker.run(handle))
        await asyncio.sleep(seconds)
    await running
    return found


def fail(message):
    message.nack(reason="try again")


def reject(message):
    message.reject("bad")


async def fill(client):
    for topic in (MAIN, RATED):
        await client.admin.create_topic(topic, partitions=1)
        await client.admin.alter_queue(topic, topic)
    await enqueue(client, WAITING | DEAD)
    await delivered(client, lambda it: reject(it) if it.key.decode() in DEAD else fail(it), retries=[3600])
    await enqueue(client, READY)


async def peeked(client, states=("ready", "waiting", "dead"), queue=(RATED, RATED)):
    return {it.record.key.decode() for state in states for it in await client.admin.peek(*queue, state=state)}


async def settings(client):
    return (await client.admin.list_queues(RATED))[0].settings


# --- operations -----------------------------------------------------------------------------------------


@row("describe_queue peek trace")
async def inspect_jobs(client, queue):
    for priority, count in ((None, 2), ("normal", 1), ("high", 1)):
        counts = await client.admin.describe_queue(*queue, priority=priority)
        assert (counts.ready, counts.waiting, counts.dead) == (count,) * 3
    assert await peeked(client, queue=queue) == READY | WAITING | DEAD
    assert (await client.admin.trace(queue[0], key="high ready")).topic == f"{RATED}.high"
    async with TaskAdmin(client, "shop") as tasks:
        assert (await tasks._port.count("default"))["ready"] == 0, "lanes are added up, so none counts twice"


@row("scan_queue change_messages")
async def scan_and_purge(client, queue):
    cursor = None
    while True:
        step = await client.admin.scan_queue(*queue, after=cursor)
        await client.admin.change_messages(queue[1], [it.record for it in step.items], "purge")
        if (cursor := step.rest(len(step.items))) is None:
            break
    assert await peeked(client) == set()


@row("find_message cancel_message")
async def find_and_cancel(client, queue):
    for label in sorted(READY | WAITING | DEAD):
        assert (await client.admin.find_message(*queue, key=label.encode())).state == label.split()[1]
        await client.admin.cancel_message(*queue, key=label.encode())
    assert await peeked(client) == DEAD


@row("purge")
async def purge(client, queue):
    assert await client.admin.purge(*queue, dry_run=True) == 4
    assert await client.admin.purge(*queue, id=f"{RATED}.high-0-2") == 1
    assert await client.admin.purge(*queue) == 3
    assert await peeked(client) == DEAD
    assert await client.admin.purge(*queue, state="dead") == 2


@row("")
async def name_leftovers(client, queue):
    await enqueue(client, ["normal delayed"], delay=3600)
    (line,) = [it async for it in leftovers.after_purge(client, *queue, (), {}, is_whole=False)]
    assert f"scheduled list {RATED}" in line
    left = str([it async for it in leftovers.after_trim(client, queue[0], "end")])
    assert f"trim {RATED}.high.dlq " in left
    assert (f"trim {RATED}.high " in left) == (queue[0] == MAIN), "a topic's own priorities are trimmed"


@row("redrive retry_now replay skip_message")
async def run_again(client, queue):
    for waiting in await client.admin.peek(*queue, state="waiting"):
        assert not await client.admin.skip_message(*queue, id=waiting.id), "it awaits no operator"
    assert await client.admin.redrive(*queue, keys=[b"high dead"]) == 1
    assert await client.admin.redrive(*queue) == 1
    assert await client.admin.retry_now(*queue) == 2
    assert set(await delivered(client)) == READY | DEAD | WAITING
    with pytest.raises(InvalidRequest, match="queue of tasks"):
        await client.admin.replay(*queue, since=10**12)


@row("pause_queue resume_queue list_queues")
async def pause_and_resume(client, queue):
    await client.admin.pause_queue(*queue)
    await client.admin.redrive(*queue)
    assert await delivered(client) == []
    assert (await settings(client)).paused
    assert {it.demand for it in await client.admin.measure_demand()} == {0}
    await client.admin.resume_queue(*queue)
    assert set(await delivered(client)) == READY | DEAD


@row("delete_queue")
async def delete(client, queue):
    with pytest.raises(InvalidRequest):  # rule J20
        await client.admin.delete_queue(*queue)
    assert set(await delivered(client)) == READY


# --- settings -------------------------------------------------------------------------------------------


@row("alter_queue ttl")
async def ttl(client, queue):
    await client.admin.alter_queue(*queue, ttl=3)
    await asyncio.sleep(4)
    assert await delivered(client) == []


@row("depth")
async def depth(client, queue):
    await client.admin.alter_queue(*queue, depth=4)
    await asyncio.sleep(2)
    with pytest.raises(QueueFull):
        await enqueue(client, ["normal more"])


@row("rate")
async def rate(client, queue):
    await enqueue(client, [f"normal {number}" for number in range(20)])
    await client.admin.alter_queue(*queue, rate=1)
    assert 1 <= len(await delivered(client)) <= 5


@row("filter")
async def filtered(client, queue):
    await client.admin.alter_queue(*queue, filter='key starts with "high"')
    assert await delivered(client) == ["high ready"]


@row("retries dead_letter")
async def retries_without_dead_letters(client, queue):
    await client.admin.alter_queue(*queue, retries=[0.1, 0.1], dead_letter=False)
    assert (await delivered(client, fail)).count("high ready") == 3
    assert await peeked(client) == WAITING | DEAD


@row("give_up_after")
async def give_up_after(client, queue):
    await client.admin.alter_queue(*queue, give_up_after=1)
    await delivered(client, fail, retries=[3600] * 9)
    assert await peeked(client, ["dead"]) >= READY


@row("lease")
async def lease(client, queue):
    await client.admin.alter_queue(*queue, lease=2)
    assert await client.receipts.receive(RATED, RATED, wait=5)
    assert await peeked(client, ["leased"])
    await asyncio.sleep(5)
    assert not await peeked(client, ["leased"])


@row("paused_keys blocked_keys on_dead depth_per_key")
async def keys_cannot_be_paused(client, queue):
    with pytest.raises(InvalidRequest):
        await client.admin.pause_queue(*queue, keys=[b"normal ready"])
    with pytest.raises(InvalidConfig):
        await client.admin.alter_queue(*queue, on_dead="pause")
    assert await client.admin.paused_keys(*queue) == await client.admin.blocked_keys(*queue) == []


@row("order")
async def order(client, queue):
    with pytest.raises(InvalidConfig, match="give the task an order"):
        await client.admin.alter_queue(*queue, order="strict")
    assert set(await delivered(client)) == READY


@row("fair")
async def fair(client, queue):
    await client.admin.alter_queue(*queue, fair="key")
    await enqueue(client, ["normal big"] * 40 + ["normal small"])
    assert (await delivered(client, concurrency=1)).index("normal small") < 20


@row("webhook webhook_secret")
async def webhook(client, queue):
    secret, notified = new_webhook_secret(), set()

    async def deliver(sender, place, _notice):
        topic, found = sender._webhook_settings(place)
        notified.add((topic, found.webhook_secret))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(webhooks.Webhooks, "_deliver", deliver)
        await client.admin.alter_queue(*queue, webhook="http://hooks.invalid", webhook_secret=secret)
        await delivered(client, reject)
    assert notified == {(RATED, secret)}


async def filled(operation, topic, _world, client):
    await fill(client)
    await operation(client, (topic, topic))


@pytest.mark.parametrize("topic", [MAIN, RATED], ids=["main topic", "rate topic"])
@pytest.mark.parametrize("operation", ROWS)
def test_an_operation_or_setting_reaches_a_task_with_a_rate(operation, topic):
    play(partial(filled, operation, topic), 1, 1)


def test_a_new_rate_topic_starts_with_the_settings_of_its_queue_and_can_opt_out():
    async def story(_world, client):
        await client.admin.set_queue_defaults("tasks.*", ttl=1000, depth=1000)
        await client.admin.create_topic(MAIN, partitions=1)
        await client.admin.alter_queue(MAIN, MAIN, ttl=500, depth=None, dead_letter=False)
        await client.admin.pause_queue(MAIN, MAIN)
        await enqueue(client, READY)
        assert await delivered(client) == []
        await client.admin.set_queue_defaults("tasks.*", ttl=7)
        found = await settings(client)
        assert (found.ttl, found.depth, found.dead_letter) == (500, None, False)
        await client.admin.alter_queue(RATED, RATED, ttl=None, dead_letter=True)
        await client.admin.resume_queue(RATED, RATED)
        await client.admin.alter_queue(MAIN, MAIN, depth=70)
        found = await settings(client)
        assert (found.ttl, found.depth, found.dead_letter) == (None, 70, True)
        assert set(await delivered(client)) == READY

        other = f"{MAIN}.task-sms"
        await client.admin.set_queue_defaults("*.task-sms", ttl=9)
        await client.admin.create_topic(other, partitions=1)
        found = (await client.admin.alter_queue(other, other)).settings
        assert (found.ttl, found.depth) == (9, 70)
        assert not (await client.admin.alter_queue(RATED, "audit")).settings.paused

    play(story, 1, 1)


def test_every_queue_operation_and_setting_has_a_row():
    calls = {
        name
        for name, call in inspect.getmembers(Admin, inspect.iscoroutinefunction)
        if not name.startswith("_") and {"topic", "group"} <= inspect.signature(call).parameters.keys()
    }
    per_topic = {"history", "list_traces", "reset_offsets", "skip_record", "unskip_record"}
    assert {*calls, *QUEUE_SETTINGS} - COVERED == per_topic


def test_rate_topics_take_the_retention_of_their_queue():
    async def scenario(_world, client):
        await fill(client)
        await client.admin.alter_topic(MAIN, config={"retention_ms": 3_600_000})
        await client.admin.create_topic(f"{MAIN}.task-later", partitions=1)
        topics = await client.admin.list_topics()
        shortened = {it.name for it in topics if it.config["retention_ms"] == "3600000"}
        assert shortened == {MAIN, RATED, f"{RATED}.high", f"{MAIN}.task-later"}

    play(scenario, brokers=1, voters=1)
