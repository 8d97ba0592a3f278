"""What a mirror does to a cluster, call by call, for tests of the brokers' side (rules M1 and M2)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from millpond._transport.backup.calls import ask_leader
from millpond.client import Client
from millpond.v1 import backup_pb2 as pb
from millpond.wire.records.batch import encode_batch, seal
from millpond.wire.records.header import HEADER_BYTES
from millpond.wire.records.record import TopicPartition

BACKUP = pb.DESCRIPTOR.services_by_name["BackupService"]
OTHER_ADDRESS = "east:7070"
SPREAD_SECONDS = 0.5
"""After this time, all brokers and the client have heard of a change."""


async def call(client: Client, method: str, request: Any) -> Any:
    """Call any broker."""
    connection = client.connection
    return await connection.call_any(BACKUP, method, request, connection.deadline(None))


async def set_role(client: Client, role: str) -> int:
    """Replace the current role, and return the new `since`."""
    current = await call(client, "DescribeRole", pb.DescribeRoleRequest())
    request = pb.SetRoleRequest(
        role=role, replaces=current.since, other_address=OTHER_ADDRESS, request_id=current.version
    )
    since: int = (await call(client, "SetRole", request)).since
    await asyncio.sleep(SPREAD_SECONDS)
    return since


@contextmanager
def as_mirror(client: Client, since: int) -> Iterator[None]:
    """Send the header with the calls of the block."""
    client.connection.role_since = since
    try:
        yield
    finally:
        client.connection.role_since = None


def batch_at(offset: int, value: bytes, key: bytes | None = None, **options: Any) -> bytes:
    """A batch of one record, as a log has it."""
    batch = encode_batch([value], 1, keys=None if key is None else [key], **options)
    return bytes(seal(batch.header._replace(base_offset=offset), memoryview(batch.data)[HEADER_BYTES:]).data)


async def restore(client: Client, topic: str, number: int = 0, **fields: Any) -> tuple[int, int]:
    """Call `RestoreRecords`, and return the log's start and end."""
    topic_id = client.connection.view.topics[topic].topic_id
    request = pb.RestoreRecordsRequest(topic_id=topic_id, partition=number, **fields)
    bounds = await ask_leader(client.connection, TopicPartition(topic, number), "RestoreRecords", request)
    return bounds.log_start, bounds.log_end
