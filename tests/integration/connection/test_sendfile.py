"""Large batches go from their file to a direct connection, and readers get what a verified read gives."""

import os
import sys
from contextlib import asynccontextmanager, suppress

import pytest

import millpond
from millpond.errors import CorruptBatch
from millpond.wire.fields import LARGE_BYTES
from millpond.wire.records.frame import FRAME_BYTES, pack_frame
from millpond_broker.serving.fetch import FetchSession
from millpond_broker.storage import files
from millpond_broker.storage.cold import ColdRead
from millpond_broker.storage.zero_copy import ZeroCopyBatches
from tests.support.raw_client import batch
from tests.support.served_broker import serving
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux sends from files")


def large(count):
    return [os.urandom(3 * LARGE_BYTES) for _ in range(count)]


class Scene:
    """A broker, a producer, and a consumer that gets its batches from files."""

    def __init__(self, served, client, directory, sent):
        self.served, self.client, self.directory = served, client, directory
        self.sent = sent
        """The position and the size of each `sendfile`."""

    async def write(self, values):
        """Write a batch for each value, and let the consumer find them all at once. Return their offsets."""
        self.session.hold.is_on = lambda: True
        return [(await self.producer.send("t", value)).offset for value in values]

    async def read(self, count):
        for session in self.sessions:
            session.hold.is_on = lambda: False
            session.wake()
        return [(await anext(self.consumer)).value for _ in range(count)]

    @property
    def sessions(self):
        return [each for each in self.served.broker._streams if isinstance(each, FetchSession)]

    @property
    def session(self):
        (session,) = self.sessions
        return session

    @property
    def path(self):
        return max(self.directory.glob("partitions/t-*/*.log"))

    @property
    def log(self):
        (subscription,) = self.session._subscriptions.values()
        return subscription.partition.log

    def overwrite(self, position, data):
        with self.path.open("r+b") as file:
            file.seek(position)
            file.write(data)


@pytest.fixture
def scene(tmp_path, monkeypatch):
    sent, sendfile = [], os.sendfile
    monkeypatch.setattr(os, "sendfile", lambda *given: sent.append(given[2:]) or sendfile(*given))
    monkeypatch.setattr("millpond_broker.rpc.streams.OFFER_AFTER_MESSAGES", 1)

    @asynccontextmanager
    async def make(**config):
        async with serving(tmp_path) as served, millpond.connect(served.address) as client:
            await client.admin.create_topic("t", partitions=1, config=config)
            made = Scene(served, client, tmp_path, sent)
            async with client.producer() as made.producer, client.consumer("t") as made.consumer:
                await made.producer.send("t", large(1)[0])
                await anext(made.consumer)
                await until(lambda: made.session.room_for_files() is not None)
                yield made

    return make


async def test_large_batches_come_from_their_files_and_small_ones_do_not(scene):
    async with scene(segment_bytes=1 << 20) as at:
        await at.write(values := large(25))
        assert await at.read(25) == values
        assert len(at.sent) == 25
        await at.write(values := [b"small"] * 20)
        assert await at.read(20) == values
        assert len(at.sent) == 25


async def test_an_aborted_batch_stays_hidden(scene):
    async with scene() as at:
        await at.write(values := large(2))
        with suppress(ZeroDivisionError):
            async with at.client.producer(transactional_id="x") as producer, producer.transaction():
                await producer.enqueue("t", large(1)[0])
                await producer.flush()
                raise ZeroDivisionError
        assert await at.write(later := large(2)) == [5, 6], "after the batch and its marker"
        assert await at.read(4) == values + later
        assert len(at.sent) >= 2


@pytest.mark.parametrize("place", [0, 15, 22, 34, 60, 1000], ids="frame offset epoch delta id body".split())
async def test_damage_is_found_by_the_broker_and_all_before_it_is_read(scene, place):
    async with scene() as at:
        await at.write(values := large(2))
        position, log = at.path.stat().st_size + place, at.log
        damaged, _ = await at.write(large(2))
        at.overwrite(position, bytes([at.path.read_bytes()[position] ^ 1]))
        assert await at.read(2) == values
        with pytest.raises(CorruptBatch):
            await at.read(1)
        assert len(at.sent) >= 2
        assert log.corruption.offset == damaged


async def test_a_batch_that_takes_the_place_of_a_sent_one_is_never_handed_out(scene, monkeypatch):
    """As after a truncation: the kernel still refers to the pages, and they get another valid batch."""
    async with scene() as at:
        position = at.path.stat().st_size
        (offset,) = await at.write(values := large(1))
        stored = at.path.read_bytes()[position:]
        other = stored[FRAME_BYTES : FRAME_BYTES + 17] + batch(large(1))[17:]
        assert len(other) + FRAME_BYTES == len(stored)
        send, start, starts = ZeroCopyBatches.send, FetchSession.start, []

        def send_and_replace(batches, connection):
            sent = send(batches, connection)
            at.overwrite(position, pack_frame(other, offset, offset) + other)
            return sent

        def restore_and_start(*arguments, **options):
            at.overwrite(position, stored)
            starts.append(start(*arguments, **options))

        monkeypatch.setattr(ZeroCopyBatches, "send", send_and_replace)
        monkeypatch.setattr(FetchSession, "start", restore_and_start)
        assert await at.read(1) == values
        assert len(starts) == 1, "the consumer has noticed"


async def test_a_cold_page_in_the_middle_is_left_to_a_thread(scene, monkeypatch):
    async with scene() as at:
        cold = at.path.stat().st_size + 4 * LARGE_BYTES
        await at.write(values := large(3))
        in_thread, run = [], ColdRead.run
        monkeypatch.setattr(files, "is_resident", lambda _, start, size: not start <= cold < start + size)
        monkeypatch.setattr("millpond_broker.replication.preloader.FRESH_SECONDS", 0.0)
        monkeypatch.setattr(ColdRead, "run", lambda read: in_thread.append(read.offsets.start) or run(read))
        assert await at.read(3) == values
        assert (in_thread, at.sent) == ([1], [])


async def test_batches_from_files_are_charged_to_the_quota(scene, monkeypatch):
    charged = []
    meter = type("Meter", (), {"take": lambda _self, _rate, size: charged.append(size)})()
    async with scene() as at:
        before = at.path.stat().st_size
        await at.write(large(3))
        monkeypatch.setattr("millpond_broker.rpc.gate.meter", lambda: meter)
        await at.read(3)
        assert len(at.sent) == 3
        assert sum(charged) == at.path.stat().st_size - before - 3 * FRAME_BYTES


async def test_a_message_of_a_producer_keeps_the_order_of_large_and_small_batches(scene):
    async with scene() as at, at.client.producer(batch_bytes=1000) as producer:
        values = [value for each in large(4) for value in (each[:900], each, each[-900:])]
        await producer.send_many("t", values)
        assert await at.read(len(values)) == values
