"""Whole simulated brokers that return from a power loss without their journal (rule 72)."""

import asyncio

import pytest

from millpond_broker.replication import group_sync
from millpond_broker.storage.journal import journal_files
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.script import health_problems, play, replica, state_of, values_of, within


@pytest.fixture(autouse=True)
def every_write_goes_to_the_journal(monkeypatch):
    monkeypatch.setattr(group_sync, "OWN_SYNCS_MAX", 0)
    monkeypatch.setattr(group_sync, "JOURNAL_LOGS_MIN", 1)


async def send_what_no_checkpoint_counts(world, client):
    """Only the journal then knows of the record. A log that misses what its checkpoint counts is damaged."""
    for attempt in range(20):
        await client.admin.create_topic("orders", partitions=1)
        async with client.producer() as producer:
            await producer.send("orders", b"order")
        await asyncio.sleep(group_sync.ENDS_SECONDS / 4)
        logs = [replica(world, each, "orders").log for each in world.hosts]
        if not any(log._checkpoint.current.durable_end for log in logs):
            return
        await client.admin.delete_topic("orders")
        await asyncio.sleep(group_sync.ENDS_SECONDS + attempt / 10)
    pytest.fail("a checkpoint has always come first")


@pytest.mark.parametrize("losers", [{1}, {2}, {1, 2, 3}], ids=str)
def test_the_loss_is_reported_and_costs_no_record_that_another_replica_has(losers):
    async def story(world, client):
        await send_what_no_checkpoint_counts(world, client)
        segments = {each: replica(world, each, "orders").log._segments.last.path for each in losers}
        for host in world.hosts.values():
            host.kill(power=True)
        for each, segment in segments.items():
            disk = world.hosts[each].disk
            disk.cut(segment, 0)
            (path,) = journal_files(disk, DATA_DIR)
            disk.unlink(path)
        for host in world.hosts.values():
            host.start()
        await within(
            20, lambda: world.is_whole() and health_problems(world, "records_set_aside").keys() == losers
        )
        assert all("journal" in text for text in health_problems(world, "records_set_aside").values())
        is_lost = losers == world.hosts.keys()
        assert await values_of(client, "orders") == ([] if is_lost else [b"order"])
        assert (state_of(world, "orders").recovering_epoch is not None) == is_lost

    play(story)
