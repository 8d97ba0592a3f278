"""A queue is one queue, whatever topics it is made of: on a real broker."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import pytest
import pytest_asyncio

from millpond._transport.worker import queue_end
from millpond.client import Client
from millpond.errors import InvalidRequest
from millpond.producer import Producer
from millpond.receipts import Outcome
from millpond.worker import Message, Worker
from tests.support.waiting import until

WAIT_SECONDS = 30

Sending = Producer[Any, Any]


@pytest_asyncio.fixture
async def producer(client: Client) -> AsyncIterator[Sending]:
    async with client.producer() as made:
        yield made


@pytest_asyncio.fixture
async def jobs(client: Client, millpond_topic: str) -> str:
    """A topic with one partition. Its queue has the same name."""
    await client.admin.create_topic(millpond_topic, partitions=1)
    return millpond_topic


async def take(worker: Worker[Any, Any], count: int = 1) -> list[Message[Any, Any]]:
    found: list[Message[Any, Any]] = []
    async with asyncio.timeout(WAIT_SECONDS):
        while len(found) < count:
            found += await worker.poll(count - len(found))
    return found


async def redrive(client: Client, jobs: str) -> None:
    await until(lambda: client.admin.redrive(jobs, jobs))


# --- redriving ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("order", "priority"), [("none", "critical"), ("key", "normal")])
async def test_a_redriven_message_is_the_one_that_died(
    client: Client, producer: Sending, jobs: str, order: Any, priority: Any
) -> None:
    """Rule Q10: it has its id and topic, and comes to workers that take only its priority."""
    await producer.send_many(jobs, [b"done", b"done", b"dies"], keys=[b"a", b"b", b"c"], priority=priority)
    async with client.worker(jobs, group=jobs, priorities=priority, order=order, retries=[0]) as worker:
        *others, first = await take(worker, 3)
        for message in others:
            message.ack()
        await first.reject("service down")
        await redrive(client, jobs)
        (second,) = await take(worker)
        await second.nack()
        (third,) = await take(worker)
        await third.ack()
    for again in (second, third):
        assert (again.id, again[:3], again.key, again.value) == (first.id, first[:3], b"c", b"dies")
    assert (second.attempt, third.attempt) == (1, 2)
    queue = await client.admin.describe_queue(jobs, jobs)
    assert (queue.ready, queue.leased, queue.waiting, queue.dead) == (0, 0, 0, 0)


@pytest.mark.parametrize("priority", ["normal", "high"])
async def test_a_worker_that_stops_at_the_end_does_what_was_redriven(
    client: Client, producer: Sending, jobs: str, priority: Any
) -> None:
    await producer.send_many(jobs, [b"stays dead", b"again"], priority=priority)
    async with client.worker(jobs, group=jobs) as worker:
        for message in await take(worker, 2):
            await message.reject("service down")
    await until(partial(client.admin.redrive, jobs, jobs, id=f"{message.topic}-0-1"))
    async with client.worker(jobs, group=jobs, stop="end") as worker:
        done: list[Message[Any, Any]] = []
        await worker.run(done.append)
    assert [each.value for each in done] == [b"again"]


async def test_a_worker_stops_at_the_end_although_its_group_also_works_on_the_dead_letters(
    client: Client, producer: Sending, jobs: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_end, "REDRIVEN_SECONDS", 0.2)
    await producer.send(jobs, b"dies")
    async with client.worker(jobs, group=jobs) as worker:
        await (await take(worker))[0].reject("service down")
    await until(lambda: client.admin.peek(jobs, jobs, state="dead"))
    async with client.worker(f"{jobs}.dlq", group=jobs) as worker:
        await take(worker)
    async with asyncio.timeout(WAIT_SECONDS), client.worker(jobs, group=jobs, stop="end") as worker:
        assert [message async for message in worker] == []


async def test_a_transaction_acknowledges_a_redriven_message(
    client: Client, producer: Sending, jobs: str
) -> None:
    await producer.send_many(jobs, [b"done", b"dies"])
    async with client.worker(jobs, group=jobs) as worker, client.producer(transactional_id=jobs) as other:
        done, dies = await take(worker, 2)
        done.ack()
        await dies.reject("service down")
        await redrive(client, jobs)
        (again,) = await take(worker)
        async with other.transaction() as transaction:
            transaction.ack(again)

    async def is_empty() -> bool:
        queue = await client.admin.describe_queue(jobs, jobs)
        return not (queue.ready or queue.leased or queue.dead)

    await until(is_empty)


async def test_receipts_bring_a_redriven_message_with_its_id(
    client: Client, producer: Sending, jobs: str
) -> None:
    await producer.send(jobs, b"job")
    (first,) = await client.receipts.receive(jobs, jobs, wait=WAIT_SECONDS)
    await client.receipts.settle([Outcome(first.receipt, "reject")])
    await redrive(client, jobs)
    (second,) = await client.receipts.receive(jobs, jobs, wait=WAIT_SECONDS)
    assert (second.id, second.topic) == (first.id, jobs)
    assert await client.receipts.settle([Outcome(second.receipt)]) == [None]


async def test_a_redriven_message_is_shown_and_purged_like_any_other(
    client: Client, producer: Sending, jobs: str
) -> None:
    admin = client.admin
    await producer.send_many(jobs, [b"a", b"b", b"c"])
    async with client.worker(jobs, group=jobs) as worker:
        for message in await take(worker, 3):
            await message.reject("service down")
    for offset in (1, 2):
        await until(partial(admin.redrive, jobs, jobs, id=f"{jobs}-0-{offset}"))
    assert [each.id for each in await admin.peek(jobs, jobs)] == [f"{jobs}-0-1", f"{jobs}-0-2"]
    assert await admin.purge(jobs, jobs, id=f"{jobs}-0-2") == 1
    assert await admin.purge(jobs, jobs) == 1
    assert await admin.peek(jobs, jobs) == []
    assert [each.id for each in await admin.peek(jobs, jobs, state="dead")] == [f"{jobs}-0-0"]


async def test_dead_letters_do_not_expire(client: Client, producer: Sending, jobs: str) -> None:
    """Neither by their own time to live nor by that of the queue, redriven or not."""
    await producer.send(jobs, b"invoice", headers={"millpond-expires": b"1"})
    with pytest.MonkeyPatch.context() as patch:  # as if it had been received in time
        patch.setattr("millpond._transport.worker.receiving._is_expired", lambda *_: False)
        (first,) = await client.receipts.receive(jobs, jobs, wait=WAIT_SECONDS)
    await client.receipts.settle([Outcome(first.receipt, "reject")])
    await client.admin.alter_queue(jobs, jobs, ttl=0.001)
    await redrive(client, jobs)
    for options in ({"group": jobs}, {"group": f"{jobs}-letters", "dead_letters": True}):
        async with client.worker(jobs, **options) as worker:  # type: ignore[arg-type]  # two kinds of workers
            assert [message.value for message in await take(worker)] == [b"invoice"]


# --- where a group begins -------------------------------------------------------------------------------


async def test_a_group_begins_at_the_end_once(client: Client, producer: Sending, jobs: str) -> None:
    """Rule Q11: for all priorities, also those that its first worker does not take, or that come later."""
    await client.admin.alter_queue(jobs, jobs, lease=60)
    await producer.send(jobs, b"old")
    await producer.send(jobs, b"old", priority="low")
    async with client.worker(jobs, group=jobs, start="end", priorities="normal") as worker:
        await producer.send(jobs, b"first")
        (first,) = await take(worker)
        await first.ack()
    await producer.send(jobs, b"high", priority="high")
    await producer.send(jobs, b"low", priority="low")
    assert (await client.admin.describe_queue(jobs, jobs)).ready == 2
    async with client.worker(jobs, group=jobs, start="end") as worker:
        assert {message.value for message in (first, *await take(worker, 2))} == {b"first", b"high", b"low"}


async def test_the_first_worker_says_what_was_removed_before_it_came(
    client: Client, producer: Sending, jobs: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Rule Q12."""
    await producer.send_many(jobs, [b"job"] * 4)
    await client.admin.trim_topic(jobs, before=3)
    async with client.worker(jobs, group=jobs) as worker:
        await take(worker)
    assert f"up to 3 messages of {jobs}-0 were removed before the first worker" in caplog.text


# --- companions -----------------------------------------------------------------------------------------


async def test_a_topic_that_has_taken_the_name_of_a_priority_swallows_nothing(
    client: Client, producer: Sending, jobs: str
) -> None:
    """Rule Q8."""
    await client.admin.create_topic(f"{jobs}.high", partitions=1)
    await producer.send(f"{jobs}.high", b"its own")
    with pytest.raises(InvalidRequest, match="topic of its own"):
        await producer.send(jobs, b"urgent", priority="high")
    with pytest.raises(InvalidRequest, match="topic of its own"):
        await producer.schedule(jobs, b"urgent", delay=1, priority="high")
    await client.admin.delete_topic(f"{jobs}.high")
    await producer.send(jobs, b"urgent", priority="high")
    async with client.worker(jobs, group=jobs) as worker:
        assert [message.value for message in await take(worker)] == [b"urgent"]


async def test_a_topic_for_dead_letters_that_was_made_beforehand_is_adopted(
    client: Client, producer: Sending, jobs: str
) -> None:
    await client.admin.create_topic(f"{jobs}.dlq", partitions=2)
    await producer.send(f"{jobs}.dlq", b"no letter", partition=0)
    await producer.send(jobs, b"job")
    async with client.worker(jobs, group=jobs) as worker:
        (first,) = await take(worker)
        await first.reject("service down")
        await redrive(client, jobs)
        assert [message.id for message in await take(worker)] == [first.id]


async def test_later_settings_and_partitions_reach_the_companions(
    client: Client, producer: Sending, jobs: str
) -> None:
    """Dead letters keep their retention and their one partition."""
    await producer.send(jobs, b"job", priority="low")
    async with client.worker(jobs, group=jobs) as worker:
        await (await take(worker))[0].reject("service down")
    await until(lambda: client.admin.peek(jobs, jobs, state="dead"))
    await client.admin.alter_topic(jobs, partitions=3, config={"retention_ms": 5000_000, "segment_ms": 7000})
    low, letters = [await client.admin.describe_topic(jobs + end) for end in (".low", ".low.dlq")]
    assert (len(low.partitions), low.config["retention_ms"]) == (3, "5000000")
    assert (len(letters.partitions), letters.config["segment_ms"]) == (1, "7000")
    assert letters.config["retention_ms"] != "5000000"


async def test_a_large_message_becomes_a_dead_letter(client: Client, producer: Sending, jobs: str) -> None:
    await client.admin.alter_topic(jobs, config={"record_bytes_max": 2 << 20})
    await producer.send(jobs, os.urandom(3 << 19))
    async with client.worker(jobs, group=jobs) as worker:
        await (await take(worker))[0].reject("too large")
    await until(lambda: client.admin.peek(jobs, jobs, state="dead"))


@pytest.mark.parametrize("passed", [lambda headers: headers, lambda headers: {**headers}])
async def test_headers_that_steer_a_message_are_not_passed_on(
    client: Client, producer: Sending, jobs: str, passed: Callable[[Any], Any]
) -> None:
    async def sign_up(message: Message[Any, Any]) -> bytes:
        await producer.send(f"{jobs}-mails", b"welcome", headers=passed(message.headers))
        return b"signed up"

    await client.admin.create_topic(f"{jobs}-mails", partitions=1)
    async with asyncio.TaskGroup() as tasks, client.worker(jobs, group=jobs) as worker:
        tasks.create_task(worker.run(sign_up))
        assert await producer.request(jobs, b"Ann", headers={"tenant": b"acme"}) == b"signed up"
    async with client.consumer(f"{jobs}-mails", stop="end") as consumer:
        assert [dict(record.headers) async for record in consumer] == [{"tenant": b"acme"}]


# --- order ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_set_later", [False, True])
async def test_the_order_of_the_queue_holds_up_only_the_key_that_has_failed(
    client: Client, producer: Sending, jobs: str, *, is_set_later: bool
) -> None:
    """Rule Q7."""
    await client.admin.alter_queue(jobs, jobs, order=None if is_set_later else "key")
    async with client.worker(jobs, group=jobs, concurrency=8, retries=[3600]) as worker:
        await producer.send(jobs, b"first")
        await (await take(worker))[0].ack()
        await client.admin.alter_queue(jobs, jobs, order="key")
        await producer.send_many(jobs, [b"bad", b"behind", b"b", b"c"], keys=[b"a", b"a", b"b", b"c"])
        bad, *others = await take(worker, 3)
        assert [message.value for message in (bad, *others)] == [b"bad", b"b", b"c"]
        await bad.nack()
        await producer.send(jobs, b"d", key=b"d")
        assert [message.value for message in await take(worker)] == [b"d"]
        await client.admin.alter_queue(jobs, jobs, order=None)
        await producer.send(jobs, b"e", key=b"d")
        assert {message.value for message in await take(worker, 2)} == {b"behind", b"e"}


@pytest.mark.parametrize("order", ["key", "strict"])
async def test_a_worker_ends_when_the_rest_waits_behind_a_retry(
    client: Client, producer: Sending, jobs: str, order: Any
) -> None:
    async def handle(message: Message[Any, Any]) -> None:
        begun.append(message.value)
        if message.value == b"bad":
            message.nack()

    begun: list[bytes] = []
    await producer.send_many(jobs, [b"bad", b"behind", b"other"], keys=[b"a", b"a", b"b"])
    async with client.worker(jobs, group=jobs, order=order, stop="end", retries=[3600]) as worker:
        await asyncio.wait_for(worker.run(handle), WAIT_SECONDS)
    assert begun == ([b"bad", b"other"] if order == "key" else [b"bad"])


async def test_a_topic_grows_only_when_its_ordered_queues_are_empty(
    client: Client, producer: Sending, jobs: str
) -> None:
    await client.admin.alter_queue(jobs, jobs, order="key")
    await client.admin.alter_queue(jobs, f"{jobs}-unordered", lease=60)
    await producer.send(jobs, b"job", priority="high")
    with pytest.raises(InvalidRequest, match="keeps an order and has not settled 1 messages"):
        await client.admin.alter_topic(jobs, partitions=4, reorder_keys=True)
    await client.admin.purge(jobs, jobs)
    assert len((await client.admin.alter_topic(jobs, partitions=4, reorder_keys=True)).partitions) == 4


@pytest.mark.parametrize(("partitions", "key"), [(3, b"a"), (1, None)])
async def test_scheduled_messages_keep_their_order(
    client: Client, producer: Sending, jobs: str, partitions: int, key: bytes | None
) -> None:
    await client.admin.alter_topic(jobs, partitions=partitions)
    values = [b"%d" % number for number in range(40)]
    await asyncio.gather(*(producer.schedule(jobs, value, key=key, delay=0.2) for value in values))
    async with asyncio.timeout(WAIT_SECONDS), client.consumer(jobs) as consumer:
        assert [(await anext(consumer)).value for _ in values] == values
