"""What a worker gets from whole brokers, in virtual time: how many bytes, and whose turn it is."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from millpond._core.worker import prefetcher, tier
from millpond._transport.worker import receiving, streams
from millpond.errors import CorruptBatch, InvalidConfig
from millpond_broker.core.queues.placement import open_records
from millpond_broker.core.queues.rate_shares import SHARE_SECONDS, WHOLE, AskShare, RateShares
from millpond_broker.queues.batches import LeasePayload
from tests.sim.cluster.script import leaders, play, within


async def taken(worker, count):
    found = []
    async with asyncio.timeout(300):
        while len(found) < count:
            found += await worker.poll(count - len(found))
    return found


@pytest.fixture
def decoded(monkeypatch):
    """The number of records in each batch that workers decode."""
    counts, decode = [], tier._decode_batch

    def counting(partition, batch, reading):
        counts.append(batch.header.record_count)
        return decode(partition, batch, reading)

    monkeypatch.setattr(tier, "_decode_batch", counting)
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
    ("brokers", "priorities", "share"),
    [(1, None, 25 / 32), (1, {"high": 1, "low": 3}, 1 / 4), (3, None, 25 / 32)],
)
def test_priorities_share_all_of_a_rate_by_their_weights(brokers, priorities, share):
    async def story(world, client):
        await fill_priorities(client, high=250, low=250)
        assert len(set.union(*(leaders(world, f"jobs{each}") for each in ("", ".high", ".low")))) == brokers
        topics, times = [], []
        async with client.worker("jobs", group="g", rate=20, priorities=priorities) as worker:
            while len(topics) < 240:
                with await anext(worker) as message:
                    topics.append(message.topic)
                    times.append(asyncio.get_running_loop().time())
        assert Counter(topics[-140:])["jobs.high"] / 140 == pytest.approx(share, abs=0.04)
        assert times[-1] - times[-141] == pytest.approx(7, rel=0.07)

    play(story, brokers, brokers)


def test_a_broker_gets_its_share_of_a_rate_only_once_another_has_given_that_up():
    shares = RateShares()

    def ask(broker, need, now=0.0):
        return shares.ask(AskShare("g", "t", broker, (int(need * WHOLE),), (broker,)), now).parts / WHOLE

    assert [ask(1, 1), ask(3, 1), ask(1, 1), ask(3, 1)] == [1, 0, 0.25, 0.75]
    assert [ask(3, 0.1), ask(1, 1), ask(1, 1, SHARE_SECONDS)] == [0.1, 0.9, 1]


@pytest.mark.parametrize("is_setting", [False, True])
def test_a_new_tenant_overtakes_a_backlog_that_a_quick_worker_is_in_the_middle_of(is_setting):
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=3)
        if is_setting:
            assert (await client.admin.alter_queue("jobs", "g", fair="key")).settings.fair == "key"
        seen = []

        async def handle(message):
            seen.append(message.key)
            await asyncio.sleep(0.002)

        worker = client.worker("jobs", group="g", concurrency=4, fair=None if is_setting else "key")
        async with client.producer() as producer:
            for number in range(3):
                await producer.send_many("jobs", [b""] * 1000, keys=[b"big"] * 1000, partition=number)
            async with worker:
                running = asyncio.create_task(worker.run(handle))
                await within(60, lambda: len(seen) > 800)
                await producer.send("jobs", b"", key=b"small")
                before = len(seen)
                await within(60, lambda: b"small" in seen)
            await running
        assert seen.index(b"small") - before < 100

    play(story, *(3, 3) if is_setting else (1, 1))


def test_turns_by_a_header_and_an_order_exclude_each_other_but_stop_no_job(monkeypatch):
    warnings = []
    monkeypatch.setattr(streams._log, "warning", lambda *parts: warnings.append(parts[-1]))

    async def story(_world, client):
        await fill_priorities(client, normal=1)
        await client.admin.alter_queue("jobs", "g", order="key")
        for fair in ("header:tenant", "tenant", "header:"):
            with pytest.raises(InvalidConfig):
                await client.admin.alter_queue("jobs", "g", fair=fair)
            with pytest.raises(InvalidConfig):
                client.worker("jobs", group="g", fair=fair, order="key")
        async with client.worker("jobs", group="g", fair="header:tenant") as worker:
            await taken(worker, 1)
            await within(5, lambda: warnings)
            assert not worker.troubles()
            assert len(warnings) == 1

    play(story, 1, 1)


def test_what_waits_behind_keys_in_a_worker_does_not_grow_with_the_partitions(monkeypatch, decoded):
    monkeypatch.setattr(open_records, "BYTES_MAX", 400_000)

    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=12)
        async with client.producer(compression="zstd") as producer:
            for number in range(12):
                await producer.send_many(
                    "jobs", [bytes(16_000)] * 20, keys=[b"a", b"b"] * 10, partition=number
                )
        async with client.worker("jobs", group="g", concurrency=100, order="key") as worker:
            firsts = await taken(worker, 24)
            await asyncio.sleep(2)
            assert (sum(decoded) - 24) * 16_000 <= 3 * open_records.BYTES_MAX
            for message in firsts:
                message.ack()
            for _ in range(240 - 24):
                (await taken(worker, 1))[0].ack()

    play(story, 1, 1)


@pytest.mark.parametrize("fair", [None, "key"], ids=["batches share a lease", "leases share a batch"])
def test_receipts_make_dead_letters_of_an_unreadable_batch_and_of_no_other(monkeypatch, fair):
    decode, pack, packed = receiving.decode_batch, LeasePayload.pack, [b""]

    def pack_once(payload):  # a lease may come without batches if the last ones apply
        packed.append(pack(payload))
        return b"" if packed[-1] == packed[-2] else packed[-1]

    def failing(batch):
        if 3 <= batch.header.base_offset < 6:
            raise CorruptBatch(reason="it cannot be decompressed")
        return decode(batch)

    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", fair=fair)
        async with client.producer() as producer:
            for _ in range(3):
                await producer.send_many("jobs", [b"job"] * 3, keys=[b"a", b"b", b"c"])
        found = await client.receipts.receive("jobs", "g", 9, wait=5)
        assert sorted(it.offset for it in found) == [0, 1, 2, 6, 7, 8]
        await asyncio.sleep(5)
        queue = await client.admin.describe_queue("jobs", "g")
        assert (queue.ready, queue.leased, queue.dead) == (0, 6, 3)

    monkeypatch.setattr(LeasePayload, "pack", pack_once)
    monkeypatch.setattr(receiving, "decode_batch", failing)
    play(story, 1, 1)
