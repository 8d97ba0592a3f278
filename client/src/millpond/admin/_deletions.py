"""Counts the records that a new setting of a topic would delete, for the command line and the console."""

from __future__ import annotations

import time
from collections.abc import Mapping
from itertools import chain
from typing import TYPE_CHECKING

from millpond._transport.admin.offsets import OffsetQuestion, list_offsets

if TYPE_CHECKING:
    from millpond.client import Client
    from millpond.wire.records.record import TopicPartition


async def count_from(client: Client, offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """Return how many records each partition has from an offset on. This is the lag of a reader there."""
    connection = client.connection
    deadline = connection.deadline(None)
    questions = [
        OffsetQuestion(
            await connection.topic(key.topic, deadline), key.partition, next_offset=at, uncommitted=True
        )
        for key, at in offsets.items()
    ]
    logs = await list_offsets(connection, questions, deadline)
    return {key: log.waiting_records or 0 for key, log in logs.items()}


async def count_deleted(client: Client, name: str, key: str, value: str) -> int | None:
    """Return an upper bound of the records that a topic keeps now, and would not keep with this value. None
    if that is unknown.
    """
    before = (await client.connection.topic(name, client.connection.deadline(None))).config
    if key == "cleanup_policy":
        is_stricter = value not in ("delete", before[key]) and before[key] != "both"
    else:
        is_limit = (
            key in ("retention_ms", "retention_bytes")
            and value != "-1"
            and before["cleanup_policy"] != "compact"
        )
        is_stricter = is_limit and not 0 <= int(before[key]) <= int(value)
    if not is_stricter:
        return 0
    topic = await client.admin.describe_topic(name)
    logs = [*chain(topic.partitions, *topic.priority_partitions.values())]
    if any(log.messages is None for log in logs):
        return None
    count = sum(
        log.messages or 0 for log in logs if key != "retention_bytes" or (log.size_bytes or 0) > int(value)
    )
    if key == "retention_ms":
        kept_from = await client.admin.list_offsets(name, at=max(0, round(1000 * time.time()) - int(value)))
        count -= sum((await count_from(client, kept_from)).values())
    return max(0, count)
