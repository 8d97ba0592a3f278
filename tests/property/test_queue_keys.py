"""Operators select the messages of given keys, on whole simulated brokers."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from millpond._transport.admin import work as calls
from millpond_broker.core.queues import key_search
from tests.sim.cluster.script import play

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


async def fail(message):
    message.nack(reason=f"503 from {message.key.decode()}")


def test_a_selection_has_all_messages_of_its_keys_and_no_others():
    async def scenario(_world, client):
        admin = client.admin
        await fill(client, {b"ab": 3, b"a": 4, b"c": 2}, partitions=2)
        async with client.producer() as producer:
            for partition in (0, 1):
                await producer.send("jobs", b"placed", key=b"p", partition=partition)
            await producer.send("jobs", b"urgent", key=b"p", priority="high")
        await work(client, fail)
        selected = await admin.describe_queue("jobs", "g", keys=[b"a", b"c"])
        assert selected.ready + selected.waiting == 6
        (first,) = await admin.peek("jobs", "g", state="waiting", keys=[b"a"], limit=1)
        assert (first.record.key, first.attempts) == (b"a", 1)
        assert await admin.purge("jobs", "g", keys=[]) == 0
        with pytest.raises(TypeError):
            await admin.purge("jobs", "g", keys=b"a")
        assert await admin.purge("jobs", "g", keys=[b"p"]) == 3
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


@pytest.mark.parametrize(("indexed_max", "searched"), [(1000, 1), (2, 6)])
def test_a_selection_reads_only_the_partitions_with_its_keys_if_leaders_can_tell(
    monkeypatch, indexed_max, searched
):
    monkeypatch.setattr(key_search, "INDEXED_MAX", indexed_max)
    listed, list_page = set(), calls.list_page

    def noting(connection, group, key, **options):
        listed.add(key)
        return list_page(connection, group, key, **options)

    monkeypatch.setattr(calls, "list_page", noting)

    async def scenario(_world, client):
        await fill(client, {b"%d" % key: 3 for key in range(30)}, partitions=6)
        assert len(await client.admin.peek("jobs", "g", keys=[b"0"])) == 3
        assert len(listed) == searched

    play(scenario)
