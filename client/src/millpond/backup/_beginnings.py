"""Copies what groups remember in order to tell which partitions are new to them (rule G10).

Without it, a group with `start="end"` would skip the records of a topic that was created, or created again,
while the group was stopped. Only a snapshot of a whole cluster has these *beginnings*: in any other, each
topic that it lacks would count as new.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from millpond._core.backup.snapshot import Snapshot
from millpond._transport.backup import restoring
from millpond._transport.backup.calls import StoredGroup, StoredTopic
from millpond._transport.connection.connection import Connection
from millpond.backup._concurrency import run_bounded
from millpond.wire.errors import GroupNotEmpty, InvalidRequest

BEGINNINGS: Final = "beginnings"
"""Their key in a snapshot's `requests`, where earlier versions ignore them."""


def beginnings_of(groups: Mapping[str, StoredGroup], topics: Mapping[str, StoredTopic]) -> dict[str, Any]:
    """Return each group's patterns, and the partitions that it has seen of each topic. Those are 0 if it has
    seen another topic of that name than the one among `topics`.
    """
    ids = {name: topic.id for name, topic in topics.items()}
    found = {}
    for group, (_, beginnings, *_) in groups.items():
        partitions = {}
        for known in beginnings.topics:
            is_same_topic = ids.get(known.name) == known.topic_id
            partitions[known.name] = known.partitions if is_same_topic else 0
        if partitions or beginnings.patterns:
            found[group] = {"partitions": partitions, "patterns": list(beginnings.patterns)}
    return found


async def restore_beginnings(connection: Connection, snapshot: Snapshot) -> list[str]:
    """Store them in a cluster that has all the snapshot's topics. Returns a note for each refusal."""
    groups = snapshot.requests.get(BEGINNINGS, {})
    notes = []

    async def restore(group: str) -> None:
        try:
            await restoring.add_beginnings(connection, group, **groups[group])
        except (GroupNotEmpty, InvalidRequest) as error:
            notes.append(f"the group {group!r} may skip records of topics that it has not read yet: {error}")

    await run_bounded(restore, groups)
    return sorted(notes)
