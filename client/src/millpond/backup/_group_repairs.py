"""Copies the skips and pauses of consumer groups into a snapshot, and back (rules G12 and G14)."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from contextlib import suppress
from typing import Any

from millpond._core.backup.snapshot import PAUSED_GROUPS, SKIPS, GroupSkip, Snapshot
from millpond._core.cluster_view import TopicView
from millpond._transport.admin import groups as calls
from millpond._transport.backup.calls import StoredGroup, topic_of
from millpond._transport.connection.connection import Connection
from millpond.backup._concurrency import run_bounded
from millpond.wire.errors import InvalidRequest, UnknownGroup, UnknownTopic
from millpond.wire.records.record import TopicPartition


def repairs_of(groups: Mapping[str, StoredGroup], ends: Mapping[TopicPartition, int]) -> dict[str, Any]:
    """Return the entries for the `requests` of a snapshot that has the records before these ends."""
    skips = [
        each
        for group in groups.values()
        for each in group.skips
        if each.offset < ends.get(TopicPartition(each.topic, each.partition), 0)
    ]
    paused = [name for name, group in groups.items() if group.is_paused]
    return {key: sorted(its) for key, its in ((SKIPS, skips), (PAUSED_GROUPS, paused)) if its}


async def clear_repairs(connection: Connection, groups: Collection[str]) -> None:
    """Resume these groups, and remove their skips."""

    async def clear(group: str) -> None:
        describe = calls.group_request("Describe", group)
        found = await calls.ask_coordinator(
            connection, "DescribeGroup", group, describe, connection.deadline(None)
        )
        for record in found.skips:
            request = calls.SkipRecordRequest(group=group, record=record, undo=True)
            with suppress(UnknownTopic):  # its skips go with it
                await calls.send_change(connection, "SkipRecord", request, None)
        if found.group.state == "paused":
            await calls.send_change(connection, "PauseGroup", calls.PauseGroupRequest(group=group), None)

    await run_bounded(clear, groups)


async def restore_repairs(
    connection: Connection,
    snapshot: Snapshot,
    topics: Container[str],
    skipping: Container[str],
    paused: Collection[str],
) -> list[str]:
    """Pause the groups in `paused`, and give those in `skipping` their skips in these topics. Returns what
    the cluster has rejected.
    """
    rejected = set()

    async def send(method: str, request: Any, what: str, *topics: TopicView) -> None:
        try:
            with suppress(UnknownGroup):  # a group that has never read is not restored
                await calls.send_change(connection, method, request, None, topics)
        except InvalidRequest as error:
            rejected.add(f"the group {request.group!r} has lost {what}: {error}")

    async def pause(group: str) -> None:
        await send("PauseGroup", calls.PauseGroupRequest(group=group, pause=True), "its pause")

    async def skip(each: GroupSkip) -> None:
        topic = topic_of(connection, each.topic)
        record = calls.SkippedRecord(
            topic_id=topic.topic_id, partition=each.partition, offset=each.offset, timestamp=each.timestamp
        )
        request = calls.SkipRecordRequest(group=each.group, record=record, is_restored=True)
        await send("SkipRecord", request, "skips", topic)

    await run_bounded(pause, paused)
    await run_bounded(skip, [it for it in snapshot.skips if it.group in skipping and it.topic in topics])
    return sorted(rejected)
