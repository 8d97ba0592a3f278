"""Routes that read one partition without a group: `GET /consume`, and a partition's messages."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Annotated, get_args

import msgspec

from millpond import TopicPartition
from millpond.errors import InvalidRequest
from millpond.gateways import is_built_in
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import (
    Count,
    HttpCall,
    Offset,
    Operation,
    Partition,
    Priority,
    Time,
    TopicName,
    Wait,
    datetime_of,
)
from millpond_gateway.http.values import Message, messages_of


class Consume(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Where to read."""

    topic: Annotated[TopicName | None, msgspec.Meta(description="Optional if there is only one.")] = None
    partition: Annotated[Partition | None, msgspec.Meta(description="Optional if there is only one.")] = None
    offset: Annotated[Offset | None, msgspec.Meta(description="By default the oldest message.")] = None
    count: Count = 100
    wait: Wait = 0


class Read(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Where to begin: at an offset, a time, or by default with the oldest message."""

    offset: Offset | None = None
    timestamp: Time | None = None
    limit: Count = 100
    wait: Wait = 0


class Messages(msgspec.Struct, kw_only=True):
    """Messages of one partition. Ask for `next_offset` next."""

    messages: list[Message]
    next_offset: int


class OfPartition(msgspec.Struct, kw_only=True):
    """The path of a partition."""

    topic: str
    partition: Partition


async def consume(gateway: Gateway, call: HttpCall) -> Messages:
    """Read messages of one partition, from an offset on."""
    wanted: Consume = call.query
    topic = wanted.topic
    partition = wanted.partition
    admin = (await gateway.cluster.client()).admin
    if topic is None:
        names = _main_topic_names(each.name for each in await admin.list_topics())
        if len(names) != 1:
            raise InvalidRequest(reason=f"parameter 'topic' is missing, and there are {len(names)} topics")
        (topic,) = names
    if partition is None:
        count = sum(key.topic == topic for key in await admin.list_offsets(topic))
        if count != 1:
            raise InvalidRequest(reason=f"parameter 'partition' is missing, and {topic!r} has {count}")
        partition = 0
    key = TopicPartition(topic, partition)
    return await _read_messages(gateway, call, key, wanted.offset, limit=wanted.count, wait=wanted.wait)


def _main_topic_names(topics: Iterable[str]) -> list[str]:
    """Return the user's topics, without the priority and dead-letter topics that belong to another one."""
    names = set(topics)
    kinds = {"dlq", *get_args(Priority)}

    def is_companion(name: str) -> bool:
        owner, _, kind = name.rpartition(".")
        return kind in kinds and owner in names

    return sorted(name for name in names if not (is_built_in(name) or is_companion(name)))


async def read(gateway: Gateway, call: HttpCall) -> Messages:
    """Read messages of one partition, from an offset or a time on.

    The offset is used unchanged. If the partition has lost its last records, it may skip the new ones.
    """
    wanted: Read = call.query
    start: int | datetime | None = wanted.offset
    if wanted.timestamp is not None:
        if start is not None:
            raise InvalidRequest(reason="parameters 'offset' and 'timestamp' exclude each other")
        start = datetime_of(wanted.timestamp, "timestamp")
    key = TopicPartition(call.path.topic, call.path.partition)
    return await _read_messages(gateway, call, key, start, limit=wanted.limit, wait=wanted.wait)


async def _read_messages(
    gateway: Gateway,
    call: HttpCall,
    key: TopicPartition,
    start: int | datetime | None,
    *,
    limit: int,
    wait: float,
) -> Messages:
    is_gone = call.request.is_disconnected
    piece = await gateway.readers.read(key, start, limit=limit, wait=wait, is_gone=is_gone)
    return Messages(messages=await messages_of(gateway, piece.records), next_offset=piece.next_offset)


OPERATIONS = (
    Operation(method="GET", path="/consume", run=consume, query=Consume, answer=Messages),
    Operation(
        method="GET",
        path="/v1/topics/{topic}/partitions/{partition}/messages",
        run=read,
        query=Read,
        path_types=OfPartition,
        answer=Messages,
    ),
)
