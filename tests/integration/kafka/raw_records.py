"""Records written and read by hand-made requests."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from aiokafka.record.default_records import DefaultRecordBatchBuilder
from kio.schema.errors import ErrorCode

from tests.integration.kafka.raw import RawClient, part

OK = ErrorCode.none
PRODUCE, FETCH, LIST, METADATA, VERSIONS, EPOCHS = 0, 1, 2, 3, 18, 23
NOW_MS = 1_700_000_000_000


def batch(*values: bytes, producer: tuple[int, int, int] = (-1, -1, -1), first_ms: int = NOW_MS) -> bytes:
    builder = DefaultRecordBatchBuilder(2, 0, 0, *producer, 1 << 30)
    for offset, value in enumerate(values):
        builder.append(offset, first_ms + offset, None, value, [])
    return bytes(builder.build())


def write(client: RawClient, topic: str, records: bytes, **fields: Any) -> Any:
    """Write to partition 0, and return what became of it."""
    data = part(PRODUCE, 9, "PartitionProduceData", index=0, records=records)
    topics = (part(PRODUCE, 9, "TopicProduceData", name=topic, partition_data=(data,)),)
    known = {"transactional_id": None, "acks": -1, "timeout": timedelta(seconds=10), "topic_data": topics}
    answer = client.ask(PRODUCE, 9, "Produce", **known | fields)
    return answer.responses[0].partition_responses[0]


def begin_to_read(
    client: RawClient, topic: str, offset: int, *, wait_ms: int = 0, min_bytes: int = 1
) -> None:
    """Ask for partition 0 from an offset on."""
    wanted = part(FETCH, 4, "FetchPartition", partition=0, fetch_offset=offset, partition_max_bytes=1 << 20)
    client.send(
        FETCH,
        4,
        "FetchRequest",
        replica_id=-1,
        max_wait=timedelta(milliseconds=wait_ms),
        min_bytes=min_bytes,
        max_bytes=1 << 20,
        isolation_level=1,
        topics=(part(FETCH, 4, "FetchTopic", topic=topic, partitions=(wanted,)),),
    )


def finish_reading(client: RawClient) -> Any:
    """What there was of it."""
    return client.receive(FETCH, 4, "FetchResponse").responses[0].partitions[0]


def read(client: RawClient, topic: str, offset: int, *, wait_ms: int = 0) -> Any:
    begin_to_read(client, topic, offset, wait_ms=wait_ms)
    return finish_reading(client)
