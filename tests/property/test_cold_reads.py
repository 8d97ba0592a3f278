"""Consumers on whole simulated brokers whose logs are not in the page cache."""

import asyncio
from random import Random

import pytest

from millpond_broker.replication.cold_reads import PER_STREAM
from millpond_broker.replication.preloader import FRESH_SECONDS
from millpond_broker.storage.cold import ColdRead
from millpond_broker.storage.reading import LogReader
from tests.sim.cluster.script import play, values_of, within
from tests.support.builders.storage import VALUE_BYTES, disk, fill, open_log, per_segment, sync, tiny
from tests.unit.broker.storage.tap import TapFiles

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
        memory.bytes_max = 1024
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


def test_a_read_of_small_batches_does_not_run_into_a_closed_segment():
    """Their frames take room in the file, but not in the read."""
    log = open_log(disk(), per_segment(1000, VALUE_BYTES))
    fill(log, 1001)
    sync(log)
    log._segments.last.rest()
    assert log.plan_cold_read(range(1001), log._segments.sealed[0].size_bytes - 1, 0.0) is not None


def test_a_look_up_by_time_does_not_close_the_segment_that_it_needs():
    log = open_log(disk(), tiny(segment_bytes=150, sealed_segments_open_max=2))
    fill(log, 6)
    segment = log._segments.sealed[-1]
    for earlier in log._segments.sealed[:-1]:
        log._segments.max_timestamp(earlier)
    assert segment.open_file is not None


@pytest.mark.parametrize("meanwhile", ["nothing", "read", "trim"])
def test_a_segment_takes_the_file_of_a_thread_only_if_it_still_lacks_one(meanwhile):
    tap = TapFiles(disk())
    log = open_log(tap, per_segment(3, VALUE_BYTES))
    fill(log, 6)
    sync(log)
    log.rest()
    plan = log.plan_cold_read(range(3), 1 << 20, 0.0)
    assert not +tap.open_files
    assert len(plan.run()) == 3
    if meanwhile == "read":
        log.read(0, 1, 3)
    elif meanwhile == "trim":
        log.trim(3)
    log.page_cache.adopt_file(plan.file)
    plan.file.close()
    assert tap.open_files[plan.file.segment.path.name] == (meanwhile != "trim")
    if meanwhile != "trim":
        assert log.plan_cold_read(range(3), 1 << 20, 0.0) is None
