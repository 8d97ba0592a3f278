"""Whole simulated brokers through months of uptime, sleep and outages (rules 45, Q12, G9 and S3)."""

import asyncio
import gc
from collections import deque
from functools import partial

import pytest
from msgspec.structs import replace

from millpond.errors import OffsetOutOfRange
from millpond.tasks._rules.attempts import AttemptOutcome
from millpond.tasks._rules.ticks import enqueue_run
from millpond_broker.groups import lag
from tests.sim.cluster.days import DAY, LOOK_SECONDS, Shop, hurry_chores, make_queue, run_for, switch_off
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.script import health_problems, play, values_of

CONTAINERS = (dict, list, set, tuple, deque)
CACHES = (
    "EventBuffer",
    "History",
    "Arrivals",
    "LatestBatches",
    "RecentBatches",
    "TopicSummary",
    "Uptime",
    "Log",
)
"""These fill up to bounds of their own. A log also has objects for its segments, which are counted apart."""


@pytest.fixture(autouse=True)
def _frequent_chores(monkeypatch):
    hurry_chores(monkeypatch)


async def send(client, topic, value):
    async with client.producer() as producer:
        await producer.send(topic, value)


async def work(client, topic):
    """Handle what is ready, as a worker that a timer starts, and return it."""
    handled = []
    async with client.worker(topic, group=topic) as worker:
        while messages := await worker.poll(timeout=1.0):
            for message in messages:
                message.ack()
                handled.append(message.value)
    return handled


async def read_as_group(client, topic, group):
    async with client.consumer(topic, group=group, stop="end") as consumer:
        async for _ in consumer:
            pass
        await consumer.commit()


async def group_names(client):
    return {each.group for each in await client.admin.list_groups()}


async def run_beside_a_used_queue(world, client, days):
    for _ in range(days):
        await run_for(world, 1)
        await client.admin.alter_queue("jobs", "used")
        await client.admin.purge("jobs", "used")


def test_the_only_queue_of_a_topic_keeps_its_messages():
    async def story(world, client):
        await make_queue(client, "jobs")
        await send(client, "jobs", b"first")
        await run_for(world, 60)
        assert health_problems(world, "queue_unattended")
        assert await work(client, "jobs") == [b"first"]

    play(story, brokers=1, voters=1)


def test_a_forgotten_queue_is_given_up_after_days_of_uptime_and_of_warnings():
    async def story(world, client):
        run = partial(run_beside_a_used_queue, world, client)
        await make_queue(client, "jobs")
        await send(client, "jobs", b"first")
        await run(20)
        await switch_off(world, 100)
        world.skip(100 * DAY, is_awake=False)
        await run(13)
        assert not health_problems(world, "queue_unattended")
        await run(4)
        assert "group jobs on jobs" in (await client.admin.status()).troubles[1][0].text
        await run(7)
        assert await values_of(client, "jobs") == [b"first"]
        await run(4)
        assert await values_of(client, "jobs") == []
        assert not health_problems(world, "queue_unattended")

        await send(client, "jobs", b"late")
        await switch_off(world, 30)
        await run(9)
        assert health_problems(world, "queue_unattended")
        assert await values_of(client, "jobs") == [b"late"], "it has had its own days of warning"
        await run(2)
        assert await values_of(client, "jobs") == []

        await send(client, "jobs", b"kept")
        with pytest.raises(OffsetOutOfRange):
            await work(client, "jobs")
        with pytest.raises(OffsetOutOfRange):
            await client.receipts.receive("jobs", "jobs")
        await client.admin.resume_queue("jobs", "jobs")
        assert await work(client, "jobs") == [b"kept"]

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("sign", ["worker", "receive", "declaration"])
def test_a_user_who_comes_between_two_checks_keeps_the_queue(sign):
    async def story(world, client):
        await make_queue(client, "jobs")
        await client.admin.pause_queue("jobs", "jobs")
        await send(client, "jobs", b"first")
        await run_beside_a_used_queue(world, client, 40)
        assert health_problems(world, "queue_unattended")
        if sign == "worker":
            async with client.worker("jobs", group="jobs") as worker:
                await worker.poll(timeout=0.1)
        elif sign == "receive":
            await client.receipts.receive("jobs", "jobs")
        else:
            await client.admin.alter_queue("jobs", "jobs")
        await run_beside_a_used_queue(world, client, 10)
        assert not health_problems(world, "queue_unattended")
        assert await values_of(client, "jobs") == [b"first"]

    play(story, brokers=1, voters=1)


def test_groups_and_dead_letters_outlast_an_outage_and_go_after_their_uptime():
    async def story(world, client):
        await make_queue(client, "jobs")
        await send(client, "jobs", b"bad")
        await read_as_group(client, "jobs", "audit")
        async with client.worker("jobs", group="jobs") as worker:
            (await anext(worker)).reject("it is bad")
        await asyncio.sleep(LOOK_SECONDS)
        await switch_off(world, 100)
        await run_for(world, 28)
        assert await values_of(client, "jobs.dlq") == [b"bad"]
        await run_for(world, 60)
        assert await values_of(client, "jobs.dlq") == []
        assert "audit" in await group_names(client)
        await run_for(world, 4)
        assert "audit" not in await group_names(client)

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("topic", ["jobs", "tasks.shop.queue-default"])
def test_brokers_warn_of_old_dead_letters_until_they_are_purged_or_deleted(topic):
    async def story(world, client):
        async def fail():
            await send(client, topic, b"bad")
            async with client.worker(topic, group=topic) as worker:
                (await anext(worker)).reject("it is bad")
            await asyncio.sleep(LOOK_SECONDS)

        await make_queue(client, topic)
        await fail()
        await run_for(world, 19)
        await fail()
        assert not health_problems(world, "dead_letters_expire")
        await run_for(world, 2)
        (problem,) = (await client.admin.status()).troubles[1]
        assert (problem.kind, f"in {topic}.dlq;" in problem.text) == ("dead_letters_expire", True)
        assert await client.admin.purge(topic, topic, state="dead", limit=1) == 1
        await run_for(world, 1)
        assert not health_problems(world, "dead_letters_expire")
        await run_for(world, 18)
        assert health_problems(world, "dead_letters_expire")
        await run_for(world, 12)
        assert await values_of(client, f"{topic}.dlq") == []
        assert not health_problems(world, "dead_letters_expire")

    play(story, brokers=1, voters=1)


def test_groups_with_unread_records_are_warned_of_in_one_line_before_they_expire(monkeypatch):
    monkeypatch.setattr(lag, "POLL_SECONDS_MIN", 1.0)

    async def story(world, client):
        await client.admin.create_topic("events", partitions=1, config={"retention_ms": -1})
        await send(client, "events", b"read")
        for number in range(5):
            await read_as_group(client, "events", f"once-{number}")
        await send(client, "events", b"unread")
        await read_as_group(client, "events", "finished")
        await switch_off(world, 100)
        await run_for(world, 79)
        assert not health_problems(world, "group_unattended")
        await run_for(world, 2)
        (problem,) = (await client.admin.status()).troubles[1]
        assert "'once-0', 'once-1', 'once-2' and 2 more; after 90 days" in problem.text
        await read_as_group(client, "events", "once-0")
        await run_for(world, 8)
        assert "'once-1', 'once-2', 'once-3' and 1 more" in health_problems(world, "group_unattended")[1]
        await run_for(world, 3)
        assert await group_names(client) == {"once-0"}
        assert not health_problems(world, "group_unattended")

    play(story, brokers=1, voters=1)


def test_many_groups_without_members_are_measured_once_a_minute(monkeypatch):
    monkeypatch.setattr(lag, "FRESH_POSITIONS_MIN", 1)

    async def story(world, client):
        def lags():
            return [its[0][1].records for _, _, its in world.hosts[1].broker.groups().lag.lags()]

        for topic, names in (("events", "abc"), ("other", "d")):
            await client.admin.create_topic(topic, partitions=1)
            await send(client, topic, b"read")
            for name in names:
                await read_as_group(client, topic, name)
        await asyncio.sleep(6)
        for topic in ("events", "other"):
            await send(client, topic, b"unread")
        await client.admin.reset_offsets("c", "events", shift=-1)
        await asyncio.sleep(6)
        assert lags() == [1, 0, 2, 1], "b rests; c has moved, and only d reads its partition"
        await asyncio.sleep(lag.RESTING_SECONDS)
        assert lags() == [1, 1, 2, 1]

    play(story, brokers=1, voters=1)


def test_machines_that_sleep_report_no_problem_with_their_clocks():
    async def story(world, _client):
        for _ in range(6):
            world.skip(DAY, is_awake=False)
            await asyncio.sleep(5.1)
        assert not health_problems(world, "clock")

    play(story)


def test_a_failed_job_outlasts_an_outage_and_goes_after_its_uptime():
    async def story(world, client):
        shop = Shop(client)
        done, failed = replace(shop.call("plain"), keep_ms=60 * DAY * 1000), shop.call("plain")
        for call, outcome in (
            (done, AttemptOutcome("done")),
            (failed, AttemptOutcome("fail", error=("Fail", "no", ""))),
        ):
            await shop.jobs.enqueue(call, is_named=False)
            await shop.work(outcome)
        await switch_off(world, 100)
        await run_for(world, 28)
        assert await shop.jobs.read(done.id) is None
        assert (await shop.jobs.read(failed.id)).phase == "failed"
        assert len(await values_of(client, "tasks.shop.queue-default.dlq")) == 1
        await run_for(world, 4)
        assert await shop.jobs.read(failed.id) is None

    play(story, brokers=1, voters=1)


def test_a_run_that_has_ended_by_a_wrong_clock_overlaps_no_later_run():
    async def story(world, client):
        shop = Shop(client)

        async def tick():
            await enqueue_run(shop.jobs, shop.call("unique"), "sweep", shop.jobs.port.now_ms())
            await asyncio.sleep(2)  # a worker's poll may end before the job's owner has queued it
            await shop.work()

        for wrong_days in (30, -30):
            world.hosts[1].clock.wrong_ms += wrong_days * DAY * 1000
            world.skipped_s += wrong_days * DAY
            await asyncio.sleep(5)
            await tick()
        assert shop.ran == 2

    play(story, brokers=1, voters=1)


def segments_on(disk):
    logs = disk.list(DATA_DIR / "partitions")
    return sum(name.endswith(".log") for log in logs for name in disk.list(DATA_DIR / "partitions" / log))


def objects_of(broker):
    """Count the broker's own objects that it can reach, and the entries of their containers, but CACHES."""
    seen, waiting, count = {id(broker)}, [broker], 0
    while waiting:
        holder = waiting.pop()
        count += len(holder) if type(holder) in CONTAINERS else 1
        for each in gc.get_referents(holder):
            is_own = type(each) in CONTAINERS or str(type(each).__module__).startswith("millpond_broker")
            if is_own and type(each).__name__ not in CACHES and id(each) not in seen:
                seen.add(id(each))
                waiting.append(each)
    return count


def holdings(world):
    (host,) = world.hosts.values()
    return {
        "keys": sum(
            value for name, _, value in host.broker._features.keys.gauges() if name == "indexed_keys"
        ),
        "segments": segments_on(host.disk),
        "objects": objects_of(host.broker),
    }


@pytest.mark.timeout(600)  # it takes most of a minute on an idle machine
def test_after_400_days_all_work_is_done_and_keys_segments_and_memory_are_back_at_their_start():
    """Workers rest at weekends, one comes monthly, brokers restart, and the cluster is off for a month."""

    async def story(world, client):
        shop, sent, done = Shop(client), [], []
        for topic in ("monthly", "forgotten"):
            await make_queue(client, topic)

        async def visit_once(name):
            await read_as_group(client, "monthly", name)
            async with client.producer(transactional_id=name) as producer, producer.transaction():
                await producer.send("forgotten", b"never handled")

        async def workday(day):
            sent.append(b"%d" % day)
            await send(client, "monthly", sent[-1])
            await shop.jobs.enqueue(shop.call("plain"), is_named=False)
            if day % 7 == 0:
                await visit_once(f"once-{day}")
            if day % 7 < 5:
                await shop.work()
            if day % 31 == 0:
                done.extend(await work(client, "monthly"))

        async def rest():
            await shop.work()
            for days in (31, 31, 31, 2):
                done.extend(await work(client, "monthly"))
                await client.admin.alter_queue("forgotten", "used")  # so retention gives up the other queue
                await client.admin.purge("forgotten", "used")
                await run_for(world, days)
            assert (done, shop.ran) == (sent, len(sent))
            assert not [name for name in await group_names(client) if name.startswith("once")]
            return holdings(world)

        for number in range(60):  # a partition gets some files for good with its first records
            await visit_once(f"once-before-{number}")
            await shop.jobs.enqueue(shop.call("plain"), is_named=False)
        await shop.work()
        shop.ran = 0
        await workday(0)
        start = await rest()
        for day in range(1, 271):
            await run_for(world, 1)
            await workday(day)
            if day in (20, 40, 60):
                await switch_off(world, 0)
            if day == 100:
                await switch_off(world, 35)
        await shop.work()
        busy = holdings(world)
        end = await rest()
        print(f"at the start: {start}, on the last workday: {busy}, after 400 days: {end}")
        assert busy["keys"] > end["keys"] == start["keys"]
        assert busy["segments"] > end["segments"] == start["segments"]
        assert end["objects"] <= 1.05 * start["objects"]

    play(story, brokers=1, voters=1)
