"""After coordinators have lost the ends of their logs, what is acknowledged later arrives."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from millpond.errors import LeaseLost
from millpond.receipts import Outcome
from millpond.wire.partitioner import partition_for
from millpond_broker.core.cluster.internal_topics import QUEUES
from millpond_broker.core.metadata import brokers
from millpond_broker.core.queues import machine, pending_dead_letters
from tests.sim import log_loss
from tests.sim.cluster.script import play, replica, within
from tests.sim.cluster.world import Anomaly

COORDINATOR = partition_for(b"g", QUEUES.partitions)


@pytest.mark.parametrize("seed", range(2))
def test_random_programs_lose_nothing_later(seed):
    log_loss.run(seed)


def test_they_find_a_dead_letter_with_the_sequence_of_a_forgotten_one(monkeypatch):
    def counted_on(letter_producer, _ticket):
        return letter_producer._replace(sequence=letter_producer.sequence + 1)

    monkeypatch.setattr(
        machine, "letter_producer_after_load", lambda stored, _loaded, _ticket: stored.letter_producer
    )
    monkeypatch.setattr(pending_dead_letters, "renewed", counted_on)
    with pytest.raises(Anomaly, match=r"never reached jobs\.dlq"):
        log_loss.run(30)


def test_they_find_a_power_loss_that_passes_for_the_crash_of_a_process(monkeypatch):
    monkeypatch.setattr(brokers, "have_same_boot", lambda _incarnation, _other: True)
    with pytest.raises(Anomaly, match="number-repeated"):
        log_loss.run(1)


def end_of_file(world, broker_id, topic, number=0):
    segment = replica(world, broker_id, topic, number).log._segments.last
    return segment.path, segment.size_bytes


def checkpoints_of(world, broker_id, topic, number):
    disk, directory = world.hosts[broker_id].disk, replica(world, broker_id, topic, number).log.directory
    found = {}
    for name, size_bytes in disk.list(directory).items():
        if name.startswith("checkpoint"):
            with closing(disk.open(directory / name)) as file:
                found[directory / name] = file.read_at(0, size_bytes)
    return found


async def forget_since(world, ends_by_broker, checkpoints_by_broker=None):
    """Also put these checkpoints back. With a later one, a broker would find its log damaged."""
    for broker_id, ends in ends_by_broker.items():
        host = world.hosts[broker_id]
        host.kill(power=True)
        for end in ends:
            host.disk.cut(*end)
        for path, data in (checkpoints_by_broker or {}).get(broker_id, {}).items():
            host.disk.cut(path, 0)
            with closing(host.disk.open(path)) as file:
                file.write_at(0, [data])
                file.sync()
        host.start()
    await within(60, world.is_whole)


async def send(client, value):
    async with client.producer() as producer:
        await producer.send("jobs", value)


def test_the_receipt_of_a_forgotten_job_does_not_settle_the_new_one_at_its_offset():
    async def story(world, client):
        await client.admin.create_topic("jobs", partitions=1)
        assert not await client.receipts.receive("jobs", "g", wait=1)
        # The dispatcher ends, so the next call loads the queue. The inventory is not updated at this time.
        await asyncio.sleep(125)
        ends = end_of_file(world, 1, "jobs"), end_of_file(world, 1, QUEUES.name, COORDINATOR)
        await send(client, b"lost")
        (lost,) = await client.receipts.receive("jobs", "g", wait=20)
        await forget_since(world, {1: ends})
        await send(client, b"new")
        (new,) = await client.receipts.receive("jobs", "g", wait=20)
        assert new.id == lost.id
        (error,) = await client.receipts.settle([Outcome(receipt=lost.receipt, outcome="ack")])
        assert isinstance(error, LeaseLost)
        assert (await client.admin.describe_queue("jobs", "g")).leased == 1

    play(story, brokers=1, voters=1)


def test_a_running_queue_goes_on_when_its_coordinator_has_forgotten_steps():
    async def story(world, client):
        await client.admin.create_topic("jobs", partitions=1, replicas=1)
        await client.admin.reassign("jobs", {0: [1]}, wait=True)
        done, warnings = [], []
        world.on_warning.append(lambda event, _fields: warnings.append(event))

        async def handle(message):
            done.append(message.value)

        async def send_and_wait(value):
            await send(client, value)
            await within(60, lambda: value in done)
            await asyncio.sleep(1)  # until its outcome is stored

        async with client.worker("jobs", group="g") as worker:
            running = asyncio.create_task(worker.run(handle))
            await send_and_wait(b"first")
            await client.admin.reassign(QUEUES.name, {COORDINATOR: [2, 3, 4]}, wait=True)
            ends = {at: [end_of_file(world, at, QUEUES.name, COORDINATOR)] for at in (2, 3, 4)}
            checkpoints = {at: checkpoints_of(world, at, QUEUES.name, COORDINATOR) for at in ends}
            await send_and_wait(b"second")
            await forget_since(world, ends, checkpoints)
            await send_and_wait(b"third")
            await asyncio.sleep(15)
            queue = await client.admin.describe_queue("jobs", "g")
            assert (queue.ready, queue.leased, warnings.count("queue_state_lost")) == (0, 0, 1)
        await running

    play(story, brokers=4, voters=1)
