"""Where workers begin and stop, in which order they work, and what they answer."""

from __future__ import annotations

import asyncio
from collections import defaultdict

import pytest

from millpond import Record
from millpond._transport.worker.streams import QUEUES
from millpond.client import Client
from millpond.errors import RequestFailed
from millpond.v1 import queues_pb2 as pb
from millpond.wire.companions import REPLIES, REPLY_TO, REQUEST_ERROR, REQUEST_ID
from tests.support.waiting import until

WAIT_SECONDS = 60


@pytest.fixture
async def two_partitions(client: Client, millpond_topic: str) -> str:
    await client.admin.create_topic(millpond_topic, partitions=2)
    return millpond_topic


async def send(client: Client, topic: str, *values: bytes, **columns) -> None:
    async with client.producer() as producer:
        await producer.send_many(topic, values, **columns)


async def test_a_worker_can_stop_when_everything_is_done_or_waits(client: Client, two_partitions: str):
    await send(client, two_partitions, *[b"%d" % number for number in range(50)])
    seen = []

    async def handle(message) -> None:
        seen.append(message.value)
        if message.value == b"7":
            raise ValueError("later")
        await send(client, two_partitions, b"new")

    async with client.worker(two_partitions, group="g", concurrency=5, stop="end") as worker:
        await asyncio.wait_for(worker.run(handle), WAIT_SECONDS)
        assert worker.finished
    assert set(seen) >= {b"%d" % number for number in range(50)}


async def test_a_new_group_can_begin_at_the_end(client: Client, two_partitions: str):
    await send(client, two_partitions, b"old", b"older")
    async with client.worker(two_partitions, group="g", start="end") as worker:
        await send(client, two_partitions, b"new")
        (message,) = await worker.poll(timeout=WAIT_SECONDS)
        assert message.value == b"new"
        await message.ack()
    await send(client, two_partitions, b"newer")
    async with client.worker(two_partitions, group="g", start="end") as worker:  # a group that exists goes on
        assert [message.value for message in await worker.poll(timeout=WAIT_SECONDS)] == [b"newer"]


@pytest.mark.parametrize("order", ["key", "strict"])
async def test_messages_with_the_same_key_are_handled_in_order_also_if_they_fail(
    client: Client, two_partitions: str, order: str
):
    """By several workers, which handle different keys at the same time."""
    keys = [b"%d" % (number % 7) for number in range(140)]
    await send(client, two_partitions, *[b"%d" % number for number in range(140)], keys=keys)
    done, busy, most = defaultdict(list), set(), 0

    async def handle(message) -> None:
        nonlocal most
        key = message.key if order == "key" else message.partition
        assert key not in busy
        busy.add(key)
        most = max(most, len(busy))
        try:
            await asyncio.sleep(0.002)
            if message.offset % 10 == 3 and message.attempt == 1:
                raise ValueError("not yet")
        finally:
            busy.discard(key)
        done[key].append(int(message.value))

    options = {"group": "g", "concurrency": 4, "order": order, "retries": [0.02], "stop": "end"}
    workers = [await client.worker(two_partitions, **options) for _ in range(2)]
    async with asyncio.timeout(WAIT_SECONDS):
        while sum(map(len, done.values())) < 140:
            await asyncio.gather(*(worker.run(handle) for worker in workers))
            workers = [await client.worker(two_partitions, **options) for _ in range(2)]
    for worker in workers:
        await worker.close()
    assert all(values == sorted(set(values)) for values in done.values())
    assert most > 1


async def test_whoever_asks_gets_what_the_handler_returns_or_raises(client: Client, two_partitions: str):
    await client.admin.create_topic(REPLIES, partitions=2, exist_ok=True)
    headers = [{REPLY_TO: b"%s/1" % REPLIES.encode(), REQUEST_ID: b"%d" % number} for number in range(4)]
    await send(client, two_partitions, b"2", b"0", b"text", b"", headers=headers, partition=0)

    async def handle(message) -> object:
        if not message.value:
            message.reject("nothing to divide by")
            return None
        if message.value == b"text":
            return "not bytes"
        return b"%d" % (10 // int(message.value))

    async with client.worker(two_partitions, group="g", stop="end") as worker:
        await asyncio.wait_for(worker.run(handle), WAIT_SECONDS)
    async with client.consumer(REPLIES, partitions=[1], stop="end") as consumer:
        found = {record.headers[REQUEST_ID]: record async for record in consumer}
    assert (found[b"0"].value, REQUEST_ERROR in found[b"0"].headers) == (b"5", False)
    assert [found[number].headers[REQUEST_ERROR].decode() for number in (b"1", b"2", b"3")] == [
        "ZeroDivisionError: integer division or modulo by zero",
        "TypeError: the handler returned str, not bytes",
        "nothing to divide by",
    ]
    async with client.worker(two_partitions, group="g", stop="end") as worker:
        assert [message async for message in worker] == [], "a request that failed is not tried again"


async def test_a_producer_gets_the_answer_of_a_handler(client: Client, two_partitions: str):
    async def divide(message) -> bytes:
        return b"%d" % (10 // int(message.value))

    async with client.worker(two_partitions, group="g") as worker, client.producer() as producer:
        running = asyncio.create_task(worker.run(divide))
        assert await producer.request(two_partitions, b"2", timeout=WAIT_SECONDS) == b"5"
        with pytest.raises(RequestFailed, match="ZeroDivisionError"):
            await producer.request(two_partitions, b"0", timeout=WAIT_SECONDS)
        await worker.close()
        await running


async def test_urgent_messages_overtake_a_backlog_and_late_ones_expire(client: Client, two_partitions: str):
    """Also if they are the first of their priority, and so have no topic when the worker starts."""
    await send(client, two_partitions, *[b"normal"] * 1000)
    seen = []

    async def handle(message) -> None:
        seen.append(message.value)
        await asyncio.sleep(0.01)

    async with client.worker(two_partitions, group="g") as worker, client.producer() as producer:
        running = asyncio.create_task(worker.run(handle))
        for value in (b"urgent", b"more urgent"):
            await producer.send(two_partitions, value, priority="critical")
            await until(lambda value=value: value in seen)
        assert len(seen) < 900
        await worker.close()
        await running
    async with client.producer() as producer:
        await producer.send(two_partitions, b"late", priority="low", ttl=0.01)
        await producer.send(two_partitions, b"in time", priority="low", ttl=600)
    await asyncio.sleep(0.02)
    async with client.worker(two_partitions, group="g", priorities="low", stop="end") as worker:
        assert [message.value async for message in worker if message.ack()] == [b"in time"]


async def redrive(client: Client, letter: Record, group: str) -> None:
    connection = client.connection
    leader = connection.view.leader(letter.topic, letter.partition)
    request = pb.ChangeWorkRequest(
        group=group,
        topic_id=connection.view.topics[letter.topic].topic_id,
        partition=letter.partition,
        reopen=[pb.OffsetRange(start=letter.offset, end=letter.offset + 1)],
    )
    answer = await connection.link(leader.id).call(QUEUES, "Change", request, WAIT_SECONDS)
    assert answer.reopened == 1


async def test_dead_letters_are_tried_again_by_the_workers_of_their_group(
    client: Client, two_partitions: str
):
    await send(client, two_partitions, b"0", b"1", b"2")
    is_fixed, done = False, []

    async def handle(message) -> None:
        if not is_fixed and message.value != b"1":
            raise ValueError("a bug")
        done.append(message.value)

    async with client.worker(two_partitions, group="g", retries=[]) as worker:
        running = asyncio.create_task(worker.run(handle))
        async with asyncio.timeout(WAIT_SECONDS):
            await until(lambda: f"{two_partitions}.dlq" in client.connection.view.topics)
            async with client.consumer(f"{two_partitions}.dlq") as letters:
                dead = [await anext(letters), await anext(letters)]
            is_fixed = True
            for letter in dead:
                await redrive(client, letter, "g")
            await until(lambda: len(done) >= 3)
        await worker.close()
        await running
    assert sorted(done) == [b"0", b"1", b"2"]


async def test_a_poll_that_is_cancelled_takes_no_messages_along(client: Client, two_partitions: str):
    await send(client, two_partitions, b"1", b"2", partition=0)
    async with client.worker(two_partitions, group="g", concurrency=2) as worker:
        (first,) = await worker.poll(1, timeout=WAIT_SECONDS)
        await until(lambda: worker._source._prefetcher.ready)
        async with asyncio.TaskGroup() as tasks:
            polling = tasks.create_task(worker.poll(1))
            await asyncio.sleep(0)
            polling.cancel()
        (second,) = await worker.poll(1, timeout=WAIT_SECONDS)
        assert {first.value, second.value} == {b"1", b"2"}


async def test_messages_without_a_key_need_no_order(client: Client, two_partitions: str):
    await send(client, two_partitions, b"1", b"2", partition=0)
    async with client.worker(
        two_partitions, group="g", concurrency=2, order="key", keyless_order=False
    ) as worker:
        (first,) = await worker.poll(1, timeout=WAIT_SECONDS)
        (second,) = await worker.poll(1, timeout=WAIT_SECONDS)  # though the first one is not settled
        assert {first.value, second.value} == {b"1", b"2"}


async def test_a_worker_can_take_the_dead_letters_of_all_groups(client: Client, two_partitions: str):
    await send(client, two_partitions, b"bad")
    async with (
        client.worker(two_partitions, group="g") as worker,
        client.worker(two_partitions, group="undertaker", dead_letters=True) as other,
    ):
        (message,) = await worker.poll(1, timeout=WAIT_SECONDS)
        await message.reject("no address")
        (letter,) = await other.poll(
            1, timeout=WAIT_SECONDS
        )  # the topic for it was not there when this began
        assert (letter.value, letter.headers["millpond-dead-reason"]) == (b"bad", b"no address")
        await letter.ack()


async def test_a_worker_that_stops_at_the_end_of_an_empty_topic_has_created_its_queue(client, topic):
    async with client.worker(topic, group=f"{topic}-late", stop="end") as worker:
        assert [message async for message in worker] == []
    assert [queue.group for queue in await client.admin.list_queues(topic)] == [f"{topic}-late"]
