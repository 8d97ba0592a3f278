"""Neighbors for `neighbors.py` that bypass the SDK's producer and consumer.

The SDK needs more CPU time for a small batch than a broker does. These do not, so one process can saturate a
broker as clients on many machines would. Each uses partition 0 of its topic.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from millpond._platform.background import Tasks
from millpond._streams.message_writer import Messages, MessageWriter
from millpond._transport.connection.stream_pump import StreamPump
from millpond._transport.consumer.stream import FETCH
from millpond._transport.producer.stream import PRODUCE
from millpond.client import Client
from millpond.v1 import fetch_pb2, produce_pb2
from millpond.wire.records.batch import encode_batch

IN_FLIGHT: Final = 1000
CREDIT_BYTES: Final = 4 << 20


async def _run_stream(
    client: Client, topic: str, method: str, requests: Messages, receive: Callable[[Any], None]
) -> None:
    """Run a stream to the leader until it ends."""
    link = client.connection.link(client.connection.view.topics[topic].partitions[0].leader)
    writer = MessageWriter(requests)
    service = PRODUCE if method == "Produce" else FETCH

    def take(response: Any) -> None:
        receive(response)
        writer.wake()

    async with StreamPump(Tasks(method), link, service, method, take) as pump:
        pump.start_writer(writer)
        await pump.wait()


async def pipeline(client: Client, topic: str, count: Callable[[int], None]) -> None:
    """Keep IN_FLIGHT requests of one record in flight, and `count` the acknowledged records."""
    request = produce_pb2.ProduceRequest(acks=produce_pb2.ACKS_ALL)
    batch = bytes(encode_batch([bytes(100)], 0).data)
    request.batches.add(topic_id=client.connection.view.topics[topic].topic_id, batch=batch)
    message, in_flight = request.SerializeToString(), 0

    def requests() -> Messages:
        nonlocal in_flight
        while True:
            has_room = in_flight < IN_FLIGHT
            in_flight += has_room
            yield message if has_room else None

    def receive(response: produce_pb2.ProduceResponse) -> None:
        nonlocal in_flight
        in_flight -= len(response.results)
        count(len(response.results))

    await _run_stream(client, topic, "Produce", requests(), receive)


async def replay(client: Client, topic: str, topic_bytes: int, count: Callable[[int], None]) -> None:
    """Read the first `topic_bytes` again and again, and `count` the bytes."""
    topic_id = client.connection.view.topics[topic].topic_id
    credit_bytes, unread_bytes = CREDIT_BYTES, 0

    def requests() -> Messages:
        nonlocal credit_bytes, unread_bytes
        handle = 0
        while True:
            request = fetch_pb2.FetchRequest(credit_bytes=credit_bytes)
            credit_bytes = 0
            if unread_bytes <= 0:
                request.stop.append(handle)
                handle, unread_bytes = handle + 1, topic_bytes
                request.start.add(handle=handle, topic_id=topic_id)
            yield request.SerializeToString() or None

    def receive(response: fetch_pb2.FetchResponse) -> None:
        nonlocal credit_bytes, unread_bytes
        size_bytes = sum(len(each.batches) for each in response.fetched)
        credit_bytes += size_bytes
        unread_bytes -= size_bytes
        count(size_bytes)

    await _run_stream(client, topic, "Fetch", requests(), receive)
