"""A slow link is not taken for a dead broker, and a dead broker is left soon (rule N4). In virtual time."""

import asyncio
import random
from collections import Counter

import pytest

from millpond._streams.notices import SIGNS_KEY
from tests.sim.cluster import calls
from tests.sim.cluster.network import End
from tests.sim.cluster.script import play, state_of

LARGE = random.Random(0).randbytes(900_000)
BYTES_PER_SECOND = 25_000


@pytest.fixture
def opened(monkeypatch):
    """All calls share one slow queue in each direction. Counts the calls by method."""
    take, free_at, counts = End._take, Counter(), Counter()

    def queued(end, message):
        if isinstance(message, calls.Begin):
            counts[message.path.rpartition("/")[2]] += 1
        if isinstance(message, calls.Data):
            now, way = end._network.loop.time(), (end.peer_id, end.host_id)
            free_at[way] = max(now, free_at[way]) + len(message.data) / BYTES_PER_SECOND
            link = end._network.link(*way)
            with monkeypatch.context() as patch:
                patch.setattr(link, "delay", free_at[way] - now)
                take(end, message)
        else:
            take(end, message)

    monkeypatch.setattr(End, "_take", queued)
    monkeypatch.setattr(calls._Context, "invocation_metadata", lambda _: ((SIGNS_KEY, "1"),))
    return counts


@pytest.mark.parametrize("reader", ["consumer", "group", "worker"])
def test_a_record_that_takes_half_a_minute_each_way_needs_no_second_stream(opened, reader):
    async def story(_world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer:
            for value in (b"small", LARGE):
                await producer.send("t", value)
        options = {} if reader == "consumer" else {"group": "g"}
        source = (client.worker if reader == "worker" else client.consumer)("t", **options)
        async with asyncio.timeout(50), source:
            opened["Join"] = 0
            for value in (b"small", LARGE):
                record = await anext(source)
                assert record.value == value
                if reader == "worker":
                    await record.ack()
            assert (opened["Produce"], opened["Fetch"] + opened["Work"], opened["Join"]) == (1, 1, 0)

    play(story, brokers=1, voters=1)


def test_a_worker_leaves_a_hung_broker_as_soon_as_another_leads():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer, client.worker("t", group="g") as worker:
            await producer.send("t", b"before")
            await (await anext(worker)).ack()
            await asyncio.sleep(0.5)
            hung = world.network._hosts[state_of(world, "t").leader].owner
            hung.is_paused = True
            for end in world.network._ends:
                if end.kind == calls.CALL:
                    end.gives_up_at = world.loop.time() + 20  # as the keepalive of real clients
            async with asyncio.timeout(5):
                await producer.send("t", b"after")
                message = await anext(worker)
            assert message.value == b"after"
            await message.ack()
            world.loop.resume(hung)

    play(story)
