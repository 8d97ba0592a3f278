"""Early retries and replays of work queues, on whole simulated brokers (rules Q24 and Q10)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from millpond import receipts
from millpond._transport.admin import work
from millpond._transport.connection.retry import Retry
from millpond.errors import BrokerNotReady, InvalidRequest, NotLeader, OperationTimeout
from millpond.wire.errors import Outcome
from millpond_broker.queues import service
from tests.sim.cluster.script import play

HOUR = 3600
LONG_AGO_MS = 1_500_000_000_000


async def drain(client, settle=lambda message: message.ack(), **options):
    """Settle all messages that are due, and return their values."""
    values = []
    async with client.worker("jobs", group="g", concurrency=1000, **options) as worker:
        while messages := await worker.poll(max_messages=1000, timeout=2):
            values += [message.value for message in messages]
            for settlement in [settle(message) for message in messages]:
                await settlement
    return sorted(values)


def test_retry_now_reaches_every_priority_and_spares_messages_that_never_failed():
    def fail(message):
        if message.value == b"postponed":
            return message.release(HOUR)
        return message.nack(HOUR, message.value.decode())

    async def scenario(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"postponed", *[b"mail"] * 1200])
            await producer.send("jobs", b"urgent", priority="high")
        await drain(client, fail)
        assert await client.admin.retry_now("jobs", "g", dry_run=True) == 1201
        assert await client.admin.retry_now("jobs", "g", reason="urgent") == 1
        assert await drain(client) == [b"urgent"]
        await asyncio.sleep(120)  # the leader unloads the queue
        assert await client.admin.retry_now("jobs", "g") == 1200
        assert await drain(client) == [b"mail"] * 1200

    play(scenario, brokers=1, voters=1)


def test_an_ordered_queue_is_retried_while_its_workers_run():
    async def scenario(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", order="strict")
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"1", b"2"])
        async with client.worker("jobs", group="g") as worker:
            (first,) = await worker.poll(max_messages=1, timeout=10)
            await first.nack(HOUR)
            assert await client.admin.retry_now("jobs", "g") == 1
            for value in (b"1", b"2"):
                (message,) = await worker.poll(max_messages=1, timeout=10)
                assert message.value == value
                await message.ack()

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize("settings", [{}, {"order": "key"}, {"fair": "key"}, {"filter": "key = mine"}])
def test_replay_delivers_what_it_previews_and_nothing_older_aborted_or_filtered(settings):
    async def scenario(_world, client):
        admin = client.admin
        await admin.create_topic("jobs", partitions=1)
        await admin.alter_queue("jobs", "g", **settings)
        async with client.producer(transactional_id="t") as atomic, client.producer() as producer:
            await producer.send("jobs", b"old", key=b"mine", timestamp=LONG_AGO_MS - 1)
            await producer.send("jobs", b"dead", key=b"mine")
            with suppress(ZeroDivisionError):
                async with atomic.transaction():
                    await atomic.send("jobs", b"aborted", key=b"mine")
                    raise ZeroDivisionError
            await producer.send("jobs", b"foreign", key=b"other")
            await producer.send(
                "jobs", b"urgent", key=None if "order" in settings else b"mine", priority="high"
            )
            await drain(client, lambda it: it.reject("no") if it.value == b"dead" else it.ack())
            await producer.send("jobs", b"purged", key=b"mine")
            await admin.purge("jobs", "g")
            await producer.send("jobs", b"backlog", key=b"mine")
        finished = [b"dead", b"urgent", b"purged"]
        if "filter" not in settings:
            finished.append(b"foreign")
        assert await admin.replay("jobs", "g", since=LONG_AGO_MS, dry_run=True) == len(finished)
        assert await admin.replay("jobs", "g", since=LONG_AGO_MS) == len(finished)
        await asyncio.sleep(120)  # the leader unloads the queue
        assert await drain(client) == sorted([*finished, b"backlog"])
        described = await admin.describe_queue("jobs", "g")
        assert (described.ready, described.leased, described.waiting) == (0, 0, 0)

    play(scenario, brokers=1, voters=1)


def test_replay_counts_only_messages_that_will_run(monkeypatch):
    async def scenario(_world, client):
        admin = client.admin
        await admin.create_topic("jobs", partitions=1)
        await admin.alter_queue("jobs", "g", ttl=HOUR)
        async with client.producer() as producer:
            for value in (b"a", b"b", b"c"):
                await producer.send("jobs", value)
                await producer.send("jobs", b"brief", ttl=30)
            await producer.send("jobs", b"backdated", timestamp=LONG_AGO_MS)
            await drain(client)
            await producer.send("jobs", b"brief and unfinished", ttl=30)
            purged = await producer.send("jobs", b"purged ahead of the workers")
        assert await admin.purge("jobs", "g", id=f"jobs-0-{purged.offset}") == 1
        await asyncio.sleep(120)
        assert await admin.replay("jobs", "g", since=LONG_AGO_MS, dry_run=True) == 3
        assert await admin.replay("jobs", "g", since=LONG_AGO_MS) == 3
        assert await admin.replay("jobs", "g", since=LONG_AGO_MS, dry_run=True) == 0
        assert await drain(client) == [b"a", b"b", b"c"]

    monkeypatch.setattr(work, "RANGES_MAX", 2)
    play(scenario, brokers=1, voters=1)


def test_a_preview_is_estimated_if_brokers_cannot_count(monkeypatch):
    async def scenario(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            await producer.send("jobs", b"done")
            await producer.send("jobs", b"brief", ttl=30)
            await drain(client)
            await producer.send("jobs", b"backlog")
        await asyncio.sleep(60)
        assert await client.admin.replay("jobs", "g", since=LONG_AGO_MS, dry_run=True) == 1

    monkeypatch.setattr(service, "count_reopenable", lambda *_arguments: None)
    play(scenario, brokers=1, voters=1)


def test_replay_rejects_queues_of_tasks():
    async def scenario(_world, client):
        for topic, group in ("tasks.shop.queue-default", "tasks.shop"), ("celery.queue-mail", "celery"):
            with pytest.raises(InvalidRequest, match="queue of tasks"):
                await client.admin.replay(topic, group, since=LONG_AGO_MS)

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize(
    "error",
    [NotLeader(topic="jobs", partition=1, outcome=Outcome.UNKNOWN), BrokerNotReady(reason="no lease")],
)
def test_a_replay_is_resent_only_if_it_reached_no_leader(monkeypatch, error):
    real_call = Retry.call
    errors = {0: NotLeader(topic="jobs", partition=0), 1: error}

    async def call(retry, broker, service, method, request):
        if method == "Change" and request.partition in errors:
            raise errors.pop(request.partition)
        return await real_call(retry, broker, service, method, request)

    async def scenario(_world, client):
        await client.admin.create_topic("jobs", partitions=2)
        async with client.producer() as producer:
            for partition in (0, 1):
                await producer.send("jobs", b"%d" % partition, partition=partition)
        await drain(client)
        with pytest.raises(OperationTimeout, match="unknown in jobs-1 ") as raised:
            await client.admin.replay("jobs", "g", since=LONG_AGO_MS)
        assert not raised.value.retriable
        assert await drain(client) == [b"0"]

    monkeypatch.setattr(Retry, "call", call)
    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize("keys", [None, [b"wages", b"mistake", b"running"]])
def test_a_replay_leaves_out_cancelled_messages_even_after_a_failover(keys):
    async def scenario(world, client):
        admin = client.admin
        await admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            for name in (b"running", b"wages", b"mistake"):
                await producer.send("jobs", name, key=name)
        (running,) = await client.receipts.receive("jobs", "g", 1)
        for name in (b"mistake", b"running"):
            await admin.cancel_message("jobs", "g", key=name, wait=0)
        await client.receipts.settle([receipts.Outcome(running.receipt, "release")])
        assert await drain(client) == [b"wages"]
        world.hosts[(await admin.describe_topic("jobs")).partitions[0].leader].kill()
        await asyncio.sleep(30)
        for dry_run in (True, False):
            assert await admin.replay("jobs", "g", since=LONG_AGO_MS, keys=keys, dry_run=dry_run) == 1
        assert await drain(client) == [b"wages"]

    play(scenario, seed=1)


def test_a_dead_message_is_traced_past_older_dead_letters_of_several_priorities():
    async def scenario(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            for _ in range(2):
                await asyncio.sleep(120)
                for priority in ("normal", "high"):
                    await producer.send("jobs", b"", priority=priority)
                await drain(client, lambda message: message.reject("no address"))
        for topic in ("jobs", "jobs.high"):
            (queue,) = (await client.admin.trace(topic, 0, 1)).queues
            assert (queue.state, queue.dead_letter) == ("dead", f"{topic}.dlq-0-1")

    play(scenario, brokers=1, voters=1)
