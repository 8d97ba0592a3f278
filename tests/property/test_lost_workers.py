"""Workers that freeze or are killed, on simulated brokers (rules Q2 and Q6)."""

from __future__ import annotations

import asyncio
from contextvars import copy_context

import pytest

from tests.sim.cluster.script import play, within
from tests.sim.cluster.sdk import SdkProcess

PRODUCTS, UPDATES = 20, 30


async def by_run(worker, handle):
    await worker.run(handle)


async def by_iteration(worker, handle):
    async for message in worker:
        async with message:
            await handle(message)


async def by_poll(worker, handle):
    while True:
        for message in await worker.poll(1):
            async with message:
                await handle(message)


def start_worker(world, number, handle, work=by_run, **options):
    async def program(client):
        async with client.worker("jobs", group="g", **options) as worker:
            await work(worker, handle)

    process = SdkProcess(world, 100 + number, f"worker{number}")
    process.run(program)
    return process


@pytest.mark.parametrize("work", [by_run, by_iteration, by_poll])
def test_a_worker_that_wakes_up_after_its_lease_overwrites_no_newer_value(work):
    async def story(world, client):
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", order="key", lease=10)
        keys = [b"%d" % product for product in range(PRODUCTS)] * UPDATES
        async with client.producer() as producer:
            await producer.send_many("jobs", [b""] * len(keys), keys=keys)
        begun, latest = [], {}

        async def copy(message):
            begun.append(message.offset)
            latest[message.key] = message.offset
            if len(begun) == 200:
                frozen.pause(30)
            await asyncio.sleep(0.002)

        frozen = start_worker(world, 1, copy, work)
        await within(30, lambda: len(begun) >= 200)
        start_worker(world, 2, copy, work)
        await within(25, lambda: len(set(begun)) == len(keys))
        count = len(begun)
        await asyncio.sleep(40)
        assert len(begun) == count
        assert sorted(latest.values()) == list(range(len(keys) - PRODUCTS, len(keys)))

    play(story, brokers=1, voters=1)


def test_a_poll_returns_nothing_that_it_had_collected_before_its_worker_froze():
    async def story(world, client):
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", lease=10)
        async with client.producer() as producer:
            await producer.send("jobs", b"")
        batches = []

        async def collect(worker, _handle):
            batches.append(await worker.poll(min_records=2, timeout=20))

        frozen = start_worker(world, 1, None, collect)
        await asyncio.sleep(2)
        assert (await client.admin.describe_queue("jobs", "g")).leased == 1
        frozen.pause(30)
        async with client.worker("jobs", group="g") as worker:
            await (await anext(worker)).ack()
        await within(40, lambda: batches)
        assert batches == [[]]

    play(story, brokers=1, voters=1)


def test_a_healthy_worker_releases_nothing_however_long_it_has_been_idle():
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer, client.worker("jobs", group="g") as worker:
            for idle_s in range(30, 60):
                receiving = asyncio.ensure_future(anext(worker))
                await asyncio.sleep(idle_s / 7)
                await producer.send("jobs", b"")
                await (await receiving).ack()
        assert client.connection.telemetry.counters.outcomes == {"ack": 30}

    play(story, brokers=1, voters=1)


def test_the_keys_of_a_killed_worker_go_on_within_seconds_and_only_a_killer_waits_for_its_retry():
    async def story(world, client):
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", order="key", retries=[600] * 5)
        keys = [b"a", b"b", b"killer"] * 2
        async with client.producer() as producer:
            await producer.send_many("jobs", [b""] * len(keys), keys=keys)
        done, attempts, workers = [], [], []

        async def handle(message):
            if message.key == b"killer":
                attempts.append(message.attempt)
                world.loop.call_later(0.5, replace_worker, context=story_context)
            await asyncio.sleep(1)
            done.append(message.offset)

        def replace_worker():
            for worker in workers[-1:]:
                worker.crash()
            workers.append(start_worker(world, len(workers) + 1, handle, concurrency=3))

        story_context = copy_context()
        replace_worker()
        await within(40, lambda: len(done) == 4)
        await asyncio.sleep(300)
        assert (sorted(done), attempts) == ([0, 1, 3, 4], [1, 2, 3])

    play(story, brokers=1, voters=1)
