"""Tells each filled topic where the copy of its origin has ended, before anybody can write to it (rule M6).

The call can be repeated, since it takes nothing from the notes that it writes.

The notes cover eight moves. They have room for about 1,000 partitions, and for fewer moves of such a topic. A
promotion names a topic that does not fit, and its readers over HTTP begin again.
"""

from __future__ import annotations

from collections.abc import Mapping

from millpond._core.backup.snapshot import TopicCopy
from millpond._transport.admin import topics as admin
from millpond._transport.backup.calls import topic_of
from millpond._transport.connection.connection import Connection
from millpond.backup._concurrency import run_bounded
from millpond.wire.errors import InvalidConfig, InvalidRequest
from millpond.wire.origins import ORIGIN_NOTE, notes_of_complete_copy
from millpond.wire.records.record import TopicPartition


async def complete_lineages(
    connection: Connection, topics: Mapping[str, TopicCopy], epochs: Mapping[TopicPartition, int | None]
) -> list[str]:
    """Write the lineage of each topic. `epochs` has the leader epoch in which each partition was filled.
    Returns a note for each topic that has no room for its lineage.
    """
    without_room = []

    async def complete(name: str) -> None:
        origin = topics[name]
        notes = notes_of_complete_copy(
            bytes.fromhex(origin.id),
            origin.request.get("config", {}),
            copy_id=topic_of(connection, name).topic_id,
            ends=[copy.end for copy in origin.partitions],
            epochs=[epochs[TopicPartition(name, number)] for number in range(len(origin.partitions))],
        )
        try:
            await _replace_lineage(connection, name, notes)
        except (InvalidConfig, InvalidRequest):  # full metadata must not keep a topic closed
            notes = {}
            await _replace_lineage(connection, name, notes)
        if not notes:
            without_room.append(name)

    await run_bounded(complete, list(topics))
    return [
        f"{name} has no room to note its origin, so readers over HTTP get its records again"
        for name in sorted(without_room)
    ]


async def _replace_lineage(connection: Connection, name: str, notes: Mapping[str, str]) -> None:
    present = [key for key in topic_of(connection, name).config if key.startswith(ORIGIN_NOTE)]
    unset = [key for key in present if key not in notes]
    if notes or unset:
        deadline = connection.deadline(None)
        await admin.alter_topic(
            connection, name, deadline, partitions=None, config=notes, unset=unset, min_insync=None
        )
