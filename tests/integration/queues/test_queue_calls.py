"""The calls that concern a queue in one partition, on a real broker."""

from __future__ import annotations

import asyncio

import grpc

from millpond.client import Client
from millpond.testing import LocalCluster
from millpond.v1 import queues_pb2 as pb
from tests.support.waiting import until

WAIT_SECONDS = 60


class Calls:
    """Of the group `g` in the first partition of a topic."""

    def __init__(self, cluster: LocalCluster, client: Client, topic: str) -> None:
        self.channel = grpc.aio.insecure_channel(cluster.bootstrap)
        topic_id = client.connection.view.topics[topic].topic_id
        self.key = {"group": "g", "topic_id": topic_id, "partition": 0}

    async def __call__(self, method, **fields):
        request, answer = (getattr(pb, f"{method}Work{kind}") for kind in ("Request", "Response"))
        call = self.channel.unary_unary(
            f"/millpond.v1.QueueService/{method}", request.SerializeToString, answer.FromString
        )
        return await call(request(**self.key, **fields), timeout=WAIT_SECONDS)


async def test_dead_letters_come_again_to_the_workers_of_their_topic_once_they_are_opened(
    millpond_cluster: LocalCluster, client: Client, millpond_topic: str
):
    """Rule Q10."""
    topic, letters = millpond_topic, f"{millpond_topic}.dlq"
    await client.admin.create_topic(topic, partitions=1)
    async with client.producer() as producer:
        await producer.send_many(topic, [b"%d" % number for number in range(10)], partition=0)
    async with client.worker(topic, group="g") as worker, asyncio.timeout(WAIT_SECONDS):
        messages = []
        while len(messages) < 4:
            messages += await worker.poll(max_messages=4 - len(messages))
        for message in messages:
            await message.reject("no such customer")
        calls = Calls(millpond_cluster, client, topic)
        while (found := await calls("Describe")).reasons != {
            "no such customer": 4
        } or found.oldest_offset < 4:
            await asyncio.sleep(0.05)
        assert (found.ready + found.leased, found.dead, len(found.workers)) == (6, 4, 1)
        assert (await calls("Change", settle=[pb.OffsetRange(start=4, end=7)])).settled == 3
        ready = await calls("List", state=pb.WORK_STATE_READY, after=7, limit=10)
        assert ready.messages[-1].offset == 9
        await client.admin.describe_topic(letters)
        await client.connection.topic(letters, client.connection.deadline(None))
        of_letters = Calls(millpond_cluster, client, letters)
        while (await of_letters("Change", reopen=[pb.OffsetRange(start=1, end=3)])).reopened < 2:
            await asyncio.sleep(0.05)
        again = []
        while len(again) < 2:
            again += [each for each in await worker.poll() if "millpond-dead-reason" in each.headers]
        assert sorted(each.id for each in again) == [f"{topic}-0-1", f"{topic}-0-2"], "and not the others"
        for message in again:
            await message.ack()
        assert (await of_letters("Describe")).settled == 2
        assert (await of_letters("Change", reopen=[pb.OffsetRange(start=0, end=9)])).reopened == 2
        await of_letters.channel.close()
        await calls.channel.close()


async def test_a_queue_that_is_paused_delivers_nothing_and_a_rate_is_for_the_whole_group(
    client: Client, millpond_topic: str
):
    """Rule Q13. Changes count within a moment, for workers that are there."""
    await client.admin.create_topic(millpond_topic, partitions=2)
    async with client.producer() as producer:
        await producer.send_many(millpond_topic, [b""] * 1000)
    times: list[float] = []

    async def handle(_message) -> None:
        times.append(asyncio.get_running_loop().time())

    workers = [client.worker(millpond_topic, group="g", concurrency=5) for _ in range(2)]
    async with workers[0], workers[1], asyncio.timeout(WAIT_SECONDS):
        await client.admin.alter_queue(millpond_topic, "g", rate=50.0)
        await client.admin.pause_queue(millpond_topic, "g")
        running = [asyncio.create_task(worker.run(handle)) for worker in workers]
        async with client.worker(millpond_topic, group="other", concurrency=100, stop="end") as other:
            await other.run(_nothing)
        before = len(times)
        assert before < 500, "another group has had all messages meanwhile"
        await client.admin.resume_queue(millpond_topic, "g")
        await until(lambda: len(times) >= before + 50)
        for worker in workers:
            await worker.close()
        await asyncio.gather(*running)
    found = times[before:]
    assert len(found) <= 50 * (found[-1] - found[0]) + 10, "with a short burst"


async def _nothing(_message) -> None:
    """A handler that is done at once."""
