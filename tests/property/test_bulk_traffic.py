"""Bulk traffic waits for turns in a whole broker, and small traffic does not wait behind it (rule 80)."""

import asyncio
from contextlib import AsyncExitStack
from itertools import count

import pytest

from millpond.wire.records.batch import encode_batch
from millpond_broker.core.replication import bulk_window
from millpond_broker.core.replication.leader import Acks
from millpond_broker.serving import bulk_queue, fetch, produce_admission
from millpond_broker.serving.produce_admission import TURN_BATCHES, Batch
from tests.sim.cluster.script import play, within

LARGE, SMALL = 2000, 10
"""Value sizes on both sides of the limits below."""


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(produce_admission, "BULK_BYTES", LARGE)
    monkeypatch.setattr(fetch, "BULK_BYTES", LARGE)
    monkeypatch.setattr(bulk_queue, "SLICE_BYTES", LARGE)
    monkeypatch.setattr(bulk_window, "WINDOW_BYTES_MIN", LARGE)


class Stage:
    """A broker with a topic of two partitions, and its streams."""

    def __init__(self, broker, topic_id, stack):
        self.broker, self.topic_id, self._stack, self._ids = broker, topic_id, stack, count()
        self.partitions = [broker._partitions.find(topic_id, number) for number in range(2)]

    async def producers(self, number):
        return [await self._stack.enter_async_context(self.broker.produce_stream()) for _ in range(number)]

    async def reader(self):
        session = await self._stack.enter_async_context(self.broker.fetch_stream())
        self._stack.callback(session.close)
        session.flush = lambda: None
        session.grant(1 << 20)
        session.start(1, self.topic_id, 0, 0)
        return session

    def offer(self, session, size, partition=0, acks=Acks.ALL):
        data = bytes(encode_batch([bytes(size)], 0).data)
        session.offer([Batch(next(self._ids), self.topic_id, partition, data)], acks)

    async def write(self, session, sizes, partition=0):
        """Send a request for each size as the stream takes them, and return the offsets in that order."""
        results = []
        for size in sizes:
            self.offer(session, size, partition)
            await session.room()
        await within(60, lambda: results.extend(session.take()) or len(results) == len(sizes))
        return [each.base_offset for each in sorted(results, key=lambda each: each.id)]


def on_broker(test):
    """Run a test's coroutine in the process of a simulated broker."""

    async def serve(broker, topic_id):
        async with AsyncExitStack() as stack:
            await test(Stage(broker, topic_id, stack))

    async def story(world, client):
        await client.admin.create_topic("t", partitions=2, config={"retention_ms": -1})
        await within(10, world.is_whole)
        host = world.hosts[1]
        await asyncio.create_task(serve(host.broker, world.image.topic_ids["t"]), context=host.owner.context)

    return lambda: play(story, brokers=1, voters=1)


@on_broker
async def test_a_small_write_overtakes_waiting_bulk_writes_of_other_streams(stage):
    *bulk, small = await stage.producers(11)
    writes = [stage.write(session, [LARGE]) for session in bulk]
    *bulk_offsets, small_offsets = await asyncio.gather(*writes, stage.write(small, [SMALL]))
    assert small_offsets == [1]
    assert bulk_offsets == [[0], *([offset] for offset in range(2, 11))]


@on_broker
async def test_each_stream_keeps_its_order(stage):
    sizes = [LARGE, SMALL, LARGE, LARGE, SMALL] * 4
    written = await asyncio.gather(*(stage.write(session, sizes) for session in await stage.producers(4)))
    assert all(offsets == sorted(offsets) for offsets in written)
    assert sorted(sum(written, [])) == list(range(4 * len(sizes)))  # noqa: RUF017 - they are few


@on_broker
async def test_a_burst_of_small_requests_is_bulk_traffic(stage):
    bulk, flood = await stage.producers(2)
    stage.offer(bulk, LARGE, partition=1)
    while flood.has_room():
        stage.offer(flood, SMALL, acks=Acks.LEADER)
    assert stage.partitions[0].log.log_end == TURN_BATCHES - 1


@on_broker
async def test_a_request_without_acknowledgement_is_appended_before_it_waits(stage):
    first, second = await stage.producers(2)
    stage.offer(first, LARGE)
    stage.offer(second, LARGE, acks=Acks.NONE)
    assert stage.partitions[0].log.log_end == 2
    assert not second.has_room()


@on_broker
async def test_a_stream_that_ends_while_it_waits_writes_nothing_and_blocks_nobody(stage):
    first, gone, last = await stage.producers(3)
    stage.offer(first, LARGE)
    stage.offer(gone, LARGE)
    gone.close()
    assert await stage.write(last, [LARGE]) == [1]
    assert stage.broker.unanswered_bytes == 0


@on_broker
async def test_a_stalled_partition_delays_other_bulk_writes_only_once(stage):
    now = asyncio.get_running_loop().time
    healthy, *stalled = await stage.producers(11)
    began = now()
    await stage.write(healthy, [LARGE] * 20, partition=1)
    alone = now() - began
    stage.partitions[0].leader._committed_end = lambda: 0  # as if a follower did not acknowledge
    writes = [asyncio.create_task(stage.write(session, [LARGE] * 5)) for session in stalled]
    began = now()
    await stage.write(healthy, [LARGE] * 20, partition=1)
    assert now() - began < 2 * alone + 2 * stage.broker._backlog.window.stalled_seconds
    assert stage.partitions[0].log.log_end == 50
    for write in writes:
        write.cancel()


@on_broker
async def test_a_stalled_partition_leaves_a_part_of_the_memory_limit_to_the_others(stage):
    stage.partitions[0].leader._committed_end = lambda: 0
    healthy, *stalled = await stage.producers(41)
    writes = [asyncio.create_task(stage.write(session, [LARGE] * 5)) for session in stalled]
    await asyncio.sleep(5)
    assert stage.partitions[0].log.log_end < 200
    assert await stage.write(healthy, [SMALL, LARGE, LARGE], partition=1) == [0, 1, 2]
    del stage.partitions[0].leader._committed_end
    await stage.write(healthy, [SMALL])
    assert len(sum(await asyncio.gather(*writes), [])) == 200  # noqa: RUF017 - they are few


@on_broker
async def test_bulk_readers_take_turns_and_a_new_reader_does_not_wait(stage):
    await stage.write(*await stage.producers(1), [LARGE] * 6)
    readers = [await stage.reader() for _ in range(3)]
    assert all(reader.take().fetched for reader in readers)
    woken = []
    for reader in readers:
        reader.wake = lambda reader=reader: woken.append(reader)
    assert [bool(reader.take().fetched) for reader in readers] == [True, False, False]
    assert (await stage.reader()).take().fetched
    await asyncio.sleep(0.01)
    assert woken == readers[1:]
    assert all(reader.take().fetched for reader in woken)


def test_a_reader_of_tiny_batches_gets_all_of_them_in_short_messages(monkeypatch):
    monkeypatch.setattr(fetch, "MESSAGE_BATCHES", 4)

    async def test(stage):
        await stage.write(*await stage.producers(1), [SMALL] * 100)
        stage.partitions[0].forget_latest_batches()
        reader, sizes = await stage.reader(), []

        def take():
            sizes.extend(each.size_bytes for each in reader.take().fetched)
            return sum(sizes) >= 100 * batch_bytes

        batch_bytes = len(encode_batch([bytes(SMALL)], 0).data)
        await within(60, take)
        assert sum(sizes) == 100 * batch_bytes
        assert max(sizes[1:]) <= 4 * batch_bytes

    on_broker(test)()
