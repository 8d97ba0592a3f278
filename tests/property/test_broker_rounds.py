"""Batches of many streams that reach a broker in one turn of its loop share a write. Those of many partitions
share their replication messages and their sync (rule 75).
"""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from random import Random

import pytest

from millpond.wire.errors import CorruptBatch, OutOfOrderSequence, QueueFull
from millpond.wire.records.batch import Producer, encode_batch
from millpond_broker.core.replication.leader import Acks
from millpond_broker.peers.port import Purpose
from millpond_broker.serving.produce_admission import Batch
from millpond_broker.storage.log import Log
from tests.sim.cluster.peers import through_codecs
from tests.sim.cluster.script import play, values_of, within

STREAMS = 20


async def one_turn(world, batches):
    """Offer each (stream, data) to broker 1 without a pause, and return the results in that order."""
    host, results = world.hosts[1], {}

    async def offer():
        async with AsyncExitStack() as stack:
            sessions = [await stack.enter_async_context(host.broker.produce_stream()) for _ in range(STREAMS)]
            for number, (stream, data) in enumerate(batches):
                sessions[stream].offer([Batch(number, world.image.topic_ids["t"], 0, data)], Acks.ALL)
            while len(results) < len(batches):
                await asyncio.sleep(0.01)
                results.update((each.id, each) for session in sessions for each in session.take())

    await asyncio.create_task(offer(), context=host.owner.context)
    return [results[number] for number in range(len(batches))]


def batch(producer, sequence=0, count=1):
    values = [b"%d-%d" % (producer, sequence + at) for at in range(count)]
    return bytes(encode_batch(values, 0, producer=Producer(producer, 0, sequence)).data)


async def make_topic(world, client):
    await client.admin.create_topic("t", partitions=1, config={"retention_ms": -1})
    await within(10, world.is_whole)
    await values_of(client, "t")


def test_all_batches_after_the_first_share_a_write(monkeypatch):
    append, writes = Log.append, []

    def counted(log, batches, epoch):
        writes.extend([len(batches)] * log.directory.name.startswith("t-"))
        return append(log, batches, epoch)

    async def story(world, client):
        await make_topic(world, client)
        monkeypatch.setattr(Log, "append", counted)
        results = await one_turn(world, [(number, batch(number, count=2)) for number in range(STREAMS)])
        assert [each.base_offset for each in results] == list(range(0, 2 * STREAMS, 2))
        assert writes == [1, STREAMS - 1]

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("seed", range(5))
def test_each_batch_has_the_result_that_it_would_have_alone(seed):
    """Among them are duplicates, gaps, damaged ones, and several of one stream or producer."""
    random, expected, batches, values, sequences = Random(seed), [], [], [], {}
    for _ in range(60):
        producer, kind = random.randrange(30), random.choice(["new"] * 12 + ["again", "gap", "damaged"])
        sequence = sequences.get(producer, 0)
        if kind == "damaged":
            data, result = batch(producer, sequence)[:-1] + b"?", CorruptBatch
        elif kind == "gap" and sequence:
            data, result = batch(producer, sequence + 1), OutOfOrderSequence
        elif kind == "again" and sequence:
            data, result = batch(producer, sequence - 1), values.index(b"%d-%d" % (producer, sequence - 1))
        else:
            data, result = batch(producer, sequence), len(values)
            values.append(b"%d-%d" % (producer, sequence))
            sequences[producer] = sequence + 1
        batches.append((random.randrange(STREAMS), data))
        expected.append(result)

    async def story(world, client):
        await make_topic(world, client)
        results = await one_turn(world, batches)
        assert [type(each.error) if each.error else each.base_offset for each in results] == expected
        assert await values_of(client, "t") == values

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("damaged", [batch(1, 1)[:-1] + b"?", b""], ids=["checksum", "empty"])
def test_a_rejection_does_not_overtake_the_one_that_caused_it(damaged):
    async def serve(broker, topic_id):
        async with broker.produce_stream() as session:
            responses = asyncio.Queue()
            session.wake = lambda: responses.put_nowait(session.take())
            sent = [batch(1), damaged, batch(1, 2)]  # the second waits in the coalescer
            session.offer([Batch(number, topic_id, 0, data) for number, data in enumerate(sent)], Acks.ALL)
            return await asyncio.wait_for(responses.get(), 1)

    async def story(world, client):
        await make_topic(world, client)
        host = world.hosts[1]
        serving = serve(host.broker, world.image.topic_ids["t"])
        response = await asyncio.create_task(serving, context=host.owner.context)
        assert [(each.id, type(each.error)) for each in response] == [
            (1, CorruptBatch),
            (2, OutOfOrderSequence),
        ]

    play(story, brokers=1, voters=1)


def test_a_turn_does_not_exceed_the_depth_of_a_queue():
    async def story(world, client):
        await make_topic(world, client)
        await client.admin.alter_queue("t", "workers", depth=5)
        async with client.worker("t", group="workers"):  # a depth counts once the queue is loaded
            await asyncio.sleep(5)
        results = await one_turn(world, [(number, batch(number)) for number in range(STREAMS)])
        assert [type(each.error) for each in results] == [type(None)] * 5 + [QueueFull] * (STREAMS - 5)

    play(story, brokers=1, voters=1)


def test_the_partitions_of_a_request_share_their_replication_messages():
    expected = {"Pushes": 6, "Acknowledgements": 6}
    sent = Counter()

    def count(purpose, message):
        if purpose == Purpose.REPLICATION.value:
            sent[type(message).__name__] += 1
        return through_codecs(purpose, message)

    async def story(world, client):
        world.network.passed = count
        await client.admin.create_topic("t", partitions=30)
        async with client.producer(linger=1) as producer:
            for _ in range(2):  # the first round connects
                await asyncio.sleep(10)
                sent.clear()
                for partition in range(30):
                    await producer.enqueue("t", b"value", partition=partition)
                await producer.flush()
        assert sent == expected

    play(story, brokers=3, voters=3)


@pytest.mark.parametrize("fault", [None, "failed", "stalled"])
def test_a_round_has_one_sync_one_response_and_one_fetch_message_and_waits_for_no_partition(fault):
    async def serve(host, topic_id):
        broker, responses, messages = host.broker, [], []
        async with broker.produce_stream() as producer, broker.fetch_stream() as reader:
            producer.flush = lambda: responses.append({each.id: not each.error for each in producer.take()})
            reader.flush = lambda: messages.append(
                [each.handle - 1 for each in reader.take().fetched if each.batches]
            )
            reader.grant(1 << 20)
            for number in range(6):
                reader.start(number + 1, topic_id, number, 0)
            await asyncio.sleep(1)
            first = broker._partitions.find(topic_id, 0)
            if fault == "failed":
                host.disk.fail_writes(first.log.directory / f"{0:020d}.log")
            elif fault == "stalled":
                first.leader._committed_end = lambda: 0  # as if a follower did not acknowledge
            syncs = broker.metrics.syncs
            producer.offer([Batch(number, topic_id, number, batch(1)) for number in range(6)], Acks.ALL)
            await asyncio.sleep(0.2)
            healthy = list(range(bool(fault), 6))
            rejections = [{0: False}] if fault == "failed" else []  # they do not wait for the sync
            assert responses == [*rejections, dict.fromkeys(healthy, True)]
            assert [each for each in messages if each] == [healthy]
            assert broker.metrics.syncs == syncs + 1
            host.disk.heal()
            reader.close()

    async def story(world, client):
        await client.admin.create_topic("t", partitions=6, config={"retention_ms": -1})
        await within(10, world.is_whole)
        host = world.hosts[1]
        await asyncio.create_task(serve(host, world.image.topic_ids["t"]), context=host.owner.context)

    play(story, brokers=1, voters=1)
