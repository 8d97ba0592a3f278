"""An order and priorities exclude each other, on simulated brokers (rule Q8)."""

from __future__ import annotations

import asyncio

import pytest

from millpond.errors import InvalidConfig, InvalidRequest
from millpond_broker.queues.priority_guard import PriorityGuard
from tests.sim.cluster.script import play


async def finish(client, count, **options):
    async with client.worker("jobs", group="g", **options) as worker, asyncio.timeout(60):
        for _ in range(count):
            await (await anext(worker)).ack()


@pytest.mark.parametrize(("order", "key"), [("key", b"acme"), ("strict", None)])
def test_an_ordered_queue_rejects_a_priority_now_and_for_later(order, key):
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=2)
        await client.admin.alter_queue("jobs", "g", order=order)
        async with client.producer() as producer:
            with pytest.raises(InvalidRequest):
                await producer.send("jobs", b"", key=key, priority="high")
            with pytest.raises(InvalidRequest):
                await producer.schedule("jobs", b"", key=key, priority="high", delay=1)
            await producer.send("jobs", b"", key=key, priority="normal")
            await asyncio.sleep(5)
            assert (await client.admin.describe_queue("jobs", "g")).ready == 1
            await client.admin.alter_queue("jobs", "g", order="none")
            await producer.send("jobs", b"", key=key, priority="high")

    play(story)


def test_an_order_by_key_leaves_priorities_to_messages_without_a_key():
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            await producer.send("jobs", b"", priority="high")
            await client.admin.alter_queue("jobs", "g", order="key")
            with pytest.raises(InvalidRequest):
                await producer.send("jobs", b"", key=b"acme", priority="high")
            await producer.send("jobs", b"", priority="high")
        await finish(client, 2, order="key")

    play(story)


@pytest.mark.parametrize("was_used", [False, True])
def test_a_workers_order_is_stored_and_outlasts_the_worker(was_used):
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=3)
        async with client.producer() as producer:
            if was_used:
                await producer.send("jobs", b"", key=b"acme", priority="high")
                await finish(client, 1)
            async with client.worker("jobs", group="g", order="key") as worker:
                assert await worker.poll(timeout=3) == []
                with pytest.raises(InvalidRequest):
                    await producer.send("jobs", b"", key=b"acme", priority="high")
                await client.admin.alter_queue("jobs", "g", order=None)
                assert await worker.poll(timeout=3) == []
            await asyncio.sleep(120)
            assert [it.settings.order for it in await client.admin.list_queues("jobs")] == ["key"]
            with pytest.raises(InvalidRequest):
                await producer.send("jobs", b"", key=b"acme", priority="high")
            await client.admin.alter_queue("jobs", "g", order=None)
            await producer.send("jobs", b"", key=b"acme", priority="high")

    play(story)


@pytest.mark.parametrize(
    ("settings", "order"),
    [({}, "strict"), ({"order": "key"}, "strict"), ({"order": "key", "depth_per_key": 9}, "key")],
)
def test_a_strict_worker_stores_its_order_unless_another_setting_needs_keys(settings, order):
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", **settings)
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"", b""], keys=[b"a", b"b"])
        for asked in ("strict", "key"):
            await finish(client, 1, order=asked)
        assert [it.settings.order for it in await client.admin.list_queues("jobs")] == [order]

    play(story, brokers=1, voters=1)


def test_a_queue_gets_an_order_only_once_its_priorities_are_empty():
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=2)
        async with client.producer() as producer:
            await producer.send("jobs", b"", key=b"acme", priority="low")
        with pytest.raises(InvalidConfig) as raised:
            await client.admin.alter_queue("jobs", "g", order="key")
        assert raised.value.key == "order"
        for _ in range(2):
            with pytest.raises(InvalidRequest):
                await finish(client, 1, order="key")
        await finish(client, 1)
        assert (await client.admin.alter_queue("jobs", "g", order="key")).settings.order == "key"

    play(story)


def test_a_queue_that_has_both_from_an_earlier_release_delivers_what_was_acknowledged(monkeypatch):
    async def accept(*_change):
        pass

    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            await producer.send("jobs", b"", key=b"acme", priority="low")
            await producer.schedule("jobs", b"", key=b"acme", priority="low", delay=5)
        with monkeypatch.context() as earlier:
            earlier.setattr(PriorityGuard, "check_order", accept)
            await client.admin.alter_queue("jobs", "g", order="key")
        await client.admin.alter_queue("jobs", "g", order="key")
        await finish(client, 2, order="key")

    play(story)


@pytest.mark.parametrize(
    ("order", "key", "topic"), [("key", b"acme", "jobs"), ("strict", None, "jobs"), ("key", None, "jobs.low")]
)
def test_a_scheduled_message_loses_a_priority_that_a_later_order_excludes(order, key, topic):
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=2)
        async with client.producer() as producer:
            await producer.schedule("jobs", b"", key=key, priority="low", delay=20)
        await client.admin.alter_queue("jobs", "g", order=order)
        async with client.worker("jobs", group="g") as worker, asyncio.timeout(60):
            assert (await anext(worker)).topic == topic

    play(story)
