"""Fail-over on rented machines: slow syncs, cold files, distance, and packets that are dropped."""

from __future__ import annotations

import asyncio
import os
import socket
import time

import pytest

from millpond_broker.config.address import Address
from tests.support.cloud import FAULTS, SYNC_MS, CloudCluster
from tests.support.cloud_broker import BLOCK_BYTES, NO_WAIT, Disk, SlowCalls
from tests.support.cluster import controller_of, healed, led_by, values
from tests.support.load import Load, Reading
from tests.support.waiting import WAIT_SECONDS, until


@pytest.fixture(scope="module")
def three():
    with CloudCluster(3) as cluster:
        yield cluster


@pytest.mark.parametrize("fault", FAULTS)
async def test_work_goes_on_without_the_controllers_machine_and_nothing_is_lost(three, client, topic, fault):
    """A producer, a consumer and a worker all catch up while the machine is still away."""
    load = Load(topic, range(3), delivery_timeout=WAIT_SECONDS, pause_s=0.05)
    done = set()

    async def handle(message):
        done.add(message.value.decode())

    async with asyncio.TaskGroup() as tasks, client.worker(topic, group=topic, concurrency=8) as worker:
        tasks.create_task(worker.run(handle))
        victim = await controller_of(client)
        await led_by(client, topic, victim)
        try:
            async with Reading(client, topic) as reading, load.running(client):
                await load.progress(timeout=WAIT_SECONDS)
                await until(lambda: done)
                FAULTS[fault](three, victim - 1)
                await load.progress(timeout=WAIT_SECONDS)
            await reading.reaches(load, timeout=WAIT_SECONDS)
            jobs = {f"{partition}/{ack.number}" for partition, acks in load.acked.items() for ack in acks}
            await until(lambda: done >= jobs)
            if fault == "vanish":
                for address in (three.bootstrap.split(",")[victim - 1], three.network.addresses[victim]):
                    with pytest.raises(TimeoutError):
                        socket.create_connection(Address.parse(address), 0.1).close()
        finally:
            if fault == "hang":
                three.resume(victim - 1)
            else:
                await three.aio.restart(victim - 1)
    assert not load.failures
    await healed(client)
    await load.audit(three.bootstrap)


async def test_the_disks_of_running_brokers_can_be_made_slow_and_cold(three, client, topic):
    sent = [os.urandom(4 * BLOCK_BYTES) for _ in range(4)]
    async with client.producer() as producer:
        for value in sent:
            await producer.send(topic, value, partition=0)
        for disk in three.disks:
            disk.sync_ms_min = disk.sync_ms_max = 200
        began = time.monotonic()
        await producer.send(topic, b"slow", partition=0)
        took = time.monotonic() - began
    for i, disk in enumerate(three.disks):
        disk.sync_ms_min, disk.sync_ms_max = SYNC_MS
        three.evict(i)
    assert took >= 0.2
    assert await values(client, topic) == [*sent, b"slow"]
    assert any(disk.cold_reads for disk in three.disks)


def test_a_block_is_cold_from_an_eviction_until_it_is_read_or_written(tmp_path):
    (tmp_path / "data").mkdir()
    waits = []
    disk, calls = Disk.of(tmp_path), SlowCalls(tmp_path, waits.append)
    disk.cold_read_ms = 20
    with (tmp_path / "data" / "log").open("w+b") as file:

        def probe(block):
            return calls.preadv(file.fileno(), [bytearray(1)], block * BLOCK_BYTES, NO_WAIT)

        calls.pwritev(file.fileno(), [b"x" * 3 * BLOCK_BYTES], 0)
        assert probe(2) == 1
        disk.evict(tmp_path)
        assert calls.pread(file.fileno(), 1, 0) == b"x"
        calls.pwritev(file.fileno(), [b"y"], BLOCK_BYTES)
        assert probe(0) == probe(1) == 1
        with pytest.raises(BlockingIOError):
            probe(2)
        assert waits == [0.02]
        assert calls.is_resident(file.fileno(), 0, 2 * BLOCK_BYTES)
        assert not calls.is_resident(file.fileno(), 0, 3 * BLOCK_BYTES)
        with (tmp_path / "copy").open("wb") as copy:
            assert calls.sendfile(copy.fileno(), file.fileno(), 2 * BLOCK_BYTES, 1) == 1
    assert waits == [0.02, 0.02]
