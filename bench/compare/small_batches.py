"""Produce requests with a fixed number of one-record batches.

They bypass the SDK, whose batching differs between versions, and use gRPC with an idempotent producer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import count
from typing import Final

from millpond.v1 import metadata_pb2, produce_pb2
from millpond.wire.records.batch import Producer
from tests.support.raw_client import RawClient, batch

REQUEST_BATCHES: Final = 30


async def open_requests(
    bootstrap: str, name: str, value: bytes, stack: AsyncExitStack
) -> Callable[[], Awaitable[int]]:
    """Return a function that sends a request to the broker that leads the most partitions of a topic.

    The function returns the number of batches when all of them are acknowledged.
    """
    async with RawClient(bootstrap.partition(",")[0]) as client:
        cluster = await client.call(
            "MetadataService", "Describe", metadata_pb2.DescribeRequest(topics=[name])
        )
        identity = await client.call("ProducerService", "InitProducer", produce_pb2.InitProducerRequest())
    (topic,) = cluster.topics
    led = {
        broker.address: [each.partition for each in topic.partitions if each.leader == broker.id]
        for broker in cluster.brokers
    }
    address = max(led, key=lambda each: len(led[each]))
    partitions = led[address][:REQUEST_BATCHES]
    assert len(partitions) == REQUEST_BATCHES
    stream = (await stack.enter_async_context(RawClient(address))).produce()
    sequences, ids = count(), count()

    async def send() -> int:
        data = batch([value], Producer(identity.producer_id, identity.producer_epoch, next(sequences)))
        request = produce_pb2.ProduceRequest(acks=produce_pb2.ACKS_ALL)
        for partition in partitions:
            request.batches.add(id=next(ids), topic_id=topic.topic_id, partition=partition, batch=data)
        await stream.write(request)
        acknowledged = 0
        while acknowledged < REQUEST_BATCHES:
            for result in (await stream.read()).results:
                assert not result.HasField("error"), result.error
                acknowledged += 1
        return acknowledged

    return send
