"""What a worker gets from whole brokers, in virtual time: how many bytes, and whose turn it is."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from millpond._core.worker import lane, prefetcher
from tests.sim.cluster.script import play


async def taken(worker, count):
    found = []
    async with asyncio.timeout(300):
        while len(found) < count:
            found += await worker.poll(count - len(found))
    return found


@pytest.fixture
def decoded(monkeypatch):
    """The number of records in each batch that workers decode."""
    counts, decode = [], lane._decode_batch

    def counting(partition, batch, reading):
        counts.append(batch.header.record_count)
        return decode(partition, batch, reading)

    monkeypatch.setattr(lane, "_decode_batch", counting)
    return counts


def test_a_large_credit_brings_few_large_messages_however_well_they_are_compressed(monkeypatch, decoded):
    monkeypatch.setattr(prefetcher, "READY_BYTES_MAX", 50_000)

    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=4)
        async with client.producer(compression="zstd") as producer:
            for number in range(4):
                await producer.send_many("jobs", [bytes(10_000)] * 50, partition=number)
        async with client.worker("jobs", group="g", concurrency=1000) as worker:
            for done in range(200):
                (await taken(worker, 1))[0].ack()
                await asyncio.sleep(0.005)
                assert sum(decoded) - done <= 20

    play(story, 1, 1)


def test_a_retry_brings_only_its_own_record(decoded):
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            for first in (0, 300, 600):
                await producer.send_many("jobs", [b"%d" % number for number in range(first, first + 300)])
        async with client.worker("jobs", group="g") as worker:
            for message in await taken(worker, 900):
                message.ack() if message.offset % 50 else message.nack(1 + message.offset % 300 / 100)
            decoded.clear()
            again = await taken(worker, 18)
        assert sorted((it.offset, int(it.value)) for it in again) == [(at, at) for at in range(0, 900, 50)]
        assert sum(decoded) == 18

    play(story, 1, 1)


async def fill_priorities(client, partitions=1, **counts):
    await client.admin.create_topic("jobs", partitions=partitions)
    async with client.producer() as producer:
        for priority, count in counts.items():
            for number in range(partitions):
                await producer.topic("jobs", priority=priority).send_many([b""] * count, partition=number)


@pytest.mark.parametrize(("job_s", "rate"), [(2.0, None), (0.0, 0.5)])
def test_a_priority_with_next_to_no_weight_has_a_turn_after_half_a_minute(job_s, rate):
    async def story(_world, client):
        await fill_priorities(client, high=50, low=50)
        topics = []
        async with client.worker("jobs", group="g", rate=rate, priorities={"high": 1e6, "low": 1}) as worker:
            while len(topics) < 40:
                with await anext(worker) as message:
                    topics.append(message.topic)
                    await asyncio.sleep(job_s)
        assert topics[4:].count("jobs.low") == 2

    play(story, 1, 1)


@pytest.mark.parametrize(
    ("brokers", "priorities", "share"), [(1, None, 25 / 32), (1, {"high": 1, "low": 3}, 1 / 4)]
)
def test_priorities_share_all_of_a_rate_by_their_weights(brokers, priorities, share):
    async def story(_world, client):
        await fill_priorities(client, high=250, low=250)
        topics, times = [], []
        async with client.worker("jobs", group="g", rate=20, priorities=priorities) as worker:
            while len(topics) < 240:
                with await anext(worker) as message:
                    topics.append(message.topic)
                    times.append(asyncio.get_running_loop().time())
        assert Counter(topics[-140:])["jobs.high"] / 140 == pytest.approx(share, abs=0.04)
        assert times[-1] - times[-141] == pytest.approx(7, rel=0.07)

    play(story, brokers, brokers)
