"""Consumers on whole simulated brokers whose logs are not in the page cache."""

import asyncio
from random import Random

import pytest

from millpond_broker.replication.cold_reads import PER_STREAM
from millpond_broker.replication.warmth import FRESH_SECONDS
from millpond_broker.storage.cold import ColdRead
from millpond_broker.storage.reading import LogReader
from tests.sim.cluster.script import play, values_of, within
from tests.support.builders.storage import VALUE_BYTES, disk, fill, open_log, per_segment

VALUES = [Random(number).randbytes(20_000) for number in range(40)]


async def archive(world, client, partitions, **config):
    await client.admin.create_topic("archive", partitions=partitions, config=config)
    async with client.producer() as producer:
        for number, value in enumerate(VALUES):
            await producer.send("archive", value, key=b"k", partition=number % partitions)
    await asyncio.sleep(2 * FRESH_SECONDS)
    world.hosts[1].disk.is_cold = True


def test_more_cold_partitions_than_a_stream_reads_at_once_are_all_read_off_the_loop(monkeypatch):
    async def story(world, client):
        await archive(world, client, 4 * PER_STREAM, segment_bytes=65536)
        monkeypatch.delattr(LogReader, "read")
        assert sorted(await values_of(client, "archive")) == sorted(VALUES)

    play(story, brokers=1, voters=1)


def test_cold_readers_get_everything_within_the_smallest_memory_although_one_takes_nothing():
    async def story(world, client):
        await archive(world, client, 4)
        memory = world.hosts[1].broker.fetch_memory
        memory._bytes_max = 1024
        async with client.consumer("archive", buffer_bytes=65536) as idle:
            first = await anext(idle)
            for values in await asyncio.gather(*(values_of(client, "archive") for _ in range(4))):
                assert sorted(values) == sorted(VALUES)
            assert {first.value, *[(await anext(idle)).value for _ in VALUES[1:]]} == set(VALUES)
        await within(5, lambda: memory.size_bytes == 0)

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("change", ["trim", "compaction"])
def test_what_is_removed_during_a_cold_read_is_not_sent_and_others_go_on(change):
    async def story(world, client):
        await archive(world, client, 1, cleanup_policy="compact")
        reads, done, go_on = world.hosts[1].broker._partitions.cold_reads, [], asyncio.Event()

        class Late:
            async def run(self, call):
                assert isinstance(call.__self__, ColdRead)
                done.append(batches := call())
                await go_on.wait()
                return batches

        reads._disk = Late()
        replay = asyncio.create_task(values_of(client, "archive"))
        await within(5, lambda: done)
        if change == "trim":
            await client.admin.trim_topic("archive", before=len(VALUES) - 1)
        else:
            await client.admin.compact_topic("archive")
        go_on.set()
        assert done[0][0].batch.header.base_offset == 0
        assert await replay == VALUES[-1:]

    play(story, brokers=1, voters=1)


def test_a_read_that_would_run_into_a_cold_segment_ends_before_it():
    log = open_log(disk(), per_segment(3, VALUE_BYTES))
    fill(log, 6)
    log._segments.last.file.is_cached = lambda *_: False
    assert log.plan_cold_read(range(3), 1 << 20, 0.0) is None
    assert len(log.plan_cold_read(range(6), 1 << 20, 0.0).run()) == 3
