"""A queue's TTL in receipts, replays and retention (rule Q12), on whole simulated brokers."""

import asyncio

import pytest

from millpond.errors import BrokerNotReady
from millpond.receipts import Outcome
from millpond_broker.queues.dispatchers import Dispatchers
from tests.sim.cluster.script import play, replica, state_of, within

LONG_AGO_MS = 1_500_000_000_000


def test_receipts_and_replays_skip_expired_messages():
    async def scenario(_world, client):
        async def receive(verdict):
            (message,) = await client.receipts.receive("jobs", "g", max_messages=1, wait=5)
            await client.receipts.settle([Outcome(message.receipt, verdict)])
            return message.value, message.attempt

        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", ttl=20)
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"old"] * 1000)
            await producer.schedule("jobs", b"delayed", delay=25)
            await asyncio.sleep(27)
            await producer.send("jobs", b"brief", ttl=1)
            await producer.send("jobs", b"fresh", ttl=15)
        await asyncio.sleep(2)
        assert await receive("ack") == (b"delayed", 1)
        assert await receive("reject") == (b"fresh", 1)
        assert (await client.admin.describe_queue("jobs", "g")).expired == 1001
        await asyncio.sleep(1)  # a rejected message is finished once its dead letter is stored
        assert await client.admin.replay("jobs", "g", since=LONG_AGO_MS, dry_run=True) == 2, "not the brief"
        await asyncio.sleep(30)
        assert await client.admin.redrive("jobs", "g") == 1
        assert await receive("ack") == (b"fresh", 1), "dead letters do not expire"

    play(scenario, brokers=1, voters=1)


@pytest.mark.parametrize(("ttl", "retention_bytes", "is_expired"), [(3, None, True), (3600, 1, False)])
def test_what_retention_deletes_counts_as_expired_only_past_the_ttl(ttl, retention_bytes, is_expired):
    async def scenario(world, client):
        config = {"retention_ms": 1000, "segment_ms": 1000}
        if retention_bytes is not None:
            config["retention_bytes"] = retention_bytes
        await client.admin.create_topic("jobs", partitions=1, config=config)
        await client.admin.alter_queue("jobs", "g", ttl=ttl)
        async with client.producer() as producer:
            for _ in range(3):
                await producer.send_many("jobs", [b"unread"] * 5)
                await asyncio.sleep(6)
        await asyncio.sleep(5)
        old = state_of(world, "jobs").leader
        deleted = replica(world, old, "jobs").bounds().log_start
        assert deleted >= 10
        world.hosts[old].kill()
        await within(30, lambda: state_of(world, "jobs").leader not in (old, None))
        async with client.worker("jobs", group="g") as worker:
            await worker.poll(timeout=5)
        assert (await client.admin.describe_queue("jobs", "g")).expired == (deleted if is_expired else 0)

    play(scenario)


def test_retention_waits_for_workers_to_reclaim_their_messages(monkeypatch):
    async def scenario(world, client):
        await client.admin.create_topic(
            "jobs", partitions=1, config={"retention_ms": 1000, "segment_ms": 1000}
        )
        await client.admin.alter_queue("jobs", "g", ttl=3)
        async with client.producer() as producer, client.worker("jobs", group="g") as worker:
            await producer.send("jobs", b"slow")
            assert await worker.poll(timeout=2)
            await asyncio.sleep(6)
            old = state_of(world, "jobs").leader
            with monkeypatch.context() as patch:
                patch.setattr(Dispatchers, "of", not_ready)  # the worker cannot reconnect
                world.hosts[old].kill()
                await within(30, lambda: state_of(world, "jobs").leader not in (old, None))
                partition = replica(world, state_of(world, "jobs").leader, "jobs")
                await asyncio.sleep(9)
                assert partition.bounds().log_start == 0
                await within(30, lambda: partition.bounds().log_start == 1)

    def not_ready(*_arguments):
        raise BrokerNotReady(reason="not yet")

    play(scenario)
