"""What a program sees of a queue with an order, with real brokers and workers in virtual time (rule Q7)."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from contextlib import AsyncExitStack

import pytest

from millpond.receipts import Outcome
from tests.sim.cluster.script import play, within
from tests.sim.cluster.sdk import SdkProcess

HOUR = 3600


async def fill(client, keys, **settings):
    await client.admin.create_topic("hooks", partitions=1)
    await client.admin.alter_queue("hooks", "g", order="key", **settings)
    async with client.producer() as producer:
        await producer.send_many("hooks", [b"%d" % number for number in range(len(keys))], keys=keys)


async def start(stack, client, handler, **options):
    worker = await stack.enter_async_context(client.worker("hooks", group="g", **options))
    stack.callback(asyncio.create_task(worker.run(handler)).cancel)
    return worker


@pytest.mark.parametrize(("keys", "seconds"), [(40, 0.1), (4, 0.02)])
def test_workers_that_join_get_their_share_of_one_partition(keys, seconds):
    done, begun = Counter(), defaultdict(list)

    async def story(_world, client):
        await fill(client, [b"%d" % (number % keys) for number in range(400)])
        async with AsyncExitStack() as stack:
            for number in range(4):

                async def handle(message, number=number):
                    begun[message.key].append(message.offset)
                    await asyncio.sleep(seconds)
                    done[number] += 1

                await start(stack, client, handle, concurrency=1)
                await asyncio.sleep(0.3)
            await within(60, lambda: done.total() == 400)

    play(story, brokers=1, voters=1)
    assert min(done[number] for number in range(4)) >= 30
    assert all(offsets == sorted(set(offsets)) for offsets in begun.values())


def test_a_worker_that_stops_keeps_only_the_key_that_it_runs():
    events = []

    async def handle(message):
        events.append(int(message.value))
        await asyncio.sleep(15 if message.value == b"0" else 0)

    async def story(_world, client):
        await fill(client, [b"slow", b"slow"])
        async with AsyncExitStack() as stack, client.producer() as producer:
            old = await start(stack, client, handle, concurrency=10)
            await within(5, lambda: events)
            await start(stack, client, handle, concurrency=10)
            closing = asyncio.create_task(old.close())
            await producer.send("hooks", b"2", key=b"other")
            await within(1, lambda: 2 in events)
            await closing
            await within(1, lambda: events == [0, 2, 1])

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("verdict", ["nack", "release", "reject"])
def test_a_failure_in_a_fast_key_takes_its_successors_back_without_counting_against_them(verdict):
    begun = []

    async def handle(message):
        begun.append((message.offset, message.attempt))
        if message.offset == 150 and len(begun) == 151:
            getattr(message, verdict)("no" if verdict == "reject" else 3)

    async def story(_world, client):
        await fill(client, [b"fast"] * 300)
        async with AsyncExitStack() as stack:
            await start(stack, client, handle, concurrency=4)
            await within(30, lambda: (299, 1) in begun)

    play(story, brokers=1, voters=1)
    again = {"nack": [(150, 2)], "release": [(150, 1)], "reject": []}[verdict]
    assert begun == [*((at, 1) for at in range(151)), *again, *((at, 1) for at in range(151, 300))]


@pytest.mark.parametrize("whose", ["queue", "message"])
def test_a_message_that_expires_during_its_delay_frees_its_key(whose):
    done = []

    async def handle(message):
        message.nack(HOUR) if message.value == b"first" else done.append(message.value)

    async def story(_world, client):
        await fill(client, [], **{"ttl": 20} if whose == "queue" else {})
        async with AsyncExitStack() as stack, client.producer() as producer:
            await producer.send("hooks", b"first", key=b"k", **{"ttl": 20} if whose == "message" else {})
            await asyncio.sleep(10)
            await producer.send("hooks", b"second", key=b"k")
            await start(stack, client, handle)
            await asyncio.sleep(8)
            assert done == []
            await within(4, lambda: done)

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("rate", [2, 0.2], ids=["short waits", "waits that an unordered queue defers"])
def test_a_message_that_waits_for_a_token_keeps_its_place_and_holds_up_no_other_key(rate):
    done = []

    async def handle(message):
        if message.key != b"rated" or message.take_token(rate, message.key):
            done.append(message.offset)

    async def story(_world, client):
        await fill(client, [b"rated"] * 10 + [b"free"] * 10, fair="key")
        async with AsyncExitStack() as stack:
            await start(stack, client, handle, concurrency=1)
            await asyncio.sleep(2)
            assert 19 in done
            assert 9 not in done
            await within(20 / rate, lambda: 9 in done)

    play(story, brokers=1, voters=1)
    assert [offset for offset in done if offset < 10] == [*range(10)]


def test_a_death_counts_only_against_the_first_message_of_a_key():
    async def story(world, client):
        await fill(client, [b"fast"] * 100, retries=[0.1])
        hangs = asyncio.Event()

        async def work(its_client):
            async with its_client, its_client.worker("hooks", group="g", concurrency=10) as worker:
                async for message in worker:
                    message.ack() if message.offset < 50 else hangs.set()

        process = SdkProcess(world, 101, "worker")
        process.run(work)
        await within(30, hangs.is_set)
        await asyncio.sleep(0.1)
        assert (await client.admin.describe_queue("hooks", "g")).leased > 1
        process.crash()
        attempts = []
        async with client.worker("hooks", group="g", stop="end") as worker:
            async for message in worker:
                attempts.append(message.attempt)
                message.ack()
        assert attempts == [2, *[1] * 49]

    play(story, brokers=1, voters=1)


def test_messages_behind_a_failed_one_count_as_waiting_for_receivers_too():
    async def story(_world, client):
        await fill(client, [b"k"] * 2)
        (first,) = await client.receipts.receive("hooks", "g", 10)
        await client.receipts.settle([Outcome(first.receipt, "nack", HOUR)])
        described = await client.admin.describe_queue("hooks", "g")
        assert (described.ready, described.waiting) == (0, 2)

    play(story, brokers=1, voters=1)


def test_a_cancelled_successor_never_begins_and_its_key_goes_on():
    async def story(_world, client):
        await fill(client, [b"%d" % number for number in range(53)])
        async with client.worker("hooks", group="g", order="strict", concurrency=5) as worker:
            while (running := await anext(worker)).offset < 50:
                running.ack()
            await asyncio.sleep(0.1)
            assert (await client.admin.find_message("hooks", "g", key=b"51")).state == "leased"
            cancelled = await client.admin.cancel_message("hooks", "g", key=b"51", wait=5)
            assert (cancelled.state, cancelled.may_have_run) == ("cancelled", False)
            running.ack()
            assert (await anext(worker)).offset == 52

    play(story, brokers=1, voters=1)
