"""Tests the caller's permissions on a queue, with requests that change nothing."""

from __future__ import annotations

from typing import Literal

from millpond._core.backoff import Deadline
from millpond._transport.admin.work import ask_leaders, list_page, queue_request_fields
from millpond._transport.connection.connection import Connection
from millpond.v1 import queues_pb2 as pb
from millpond.wire.errors import Forbidden
from millpond.wire.records.record import TopicPartition

Access = Literal["describe", "view", "change"]


async def is_permitted(connection: Connection, name: str, access: Access, deadline: Deadline) -> bool:
    """Whether the caller has this access to a listed queue whose topic and group have this name."""
    key = TopicPartition(name, 0)
    try:
        if access == "view":
            await list_page(
                connection, name, key, state="leased", start=0, limit=1, reason="", deadline=deadline
            )
        elif access == "change":
            request = pb.ChangeWorkRequest(**queue_request_fields(connection, name, key))
            await ask_leaders(connection, "Change", {key: request}, deadline)
    except Forbidden:
        return False
    return True
