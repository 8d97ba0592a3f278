"""Closes a source so that its standby has everything: the first half of `millpond mirror promote --drain`
(rule M5).
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from millpond._transport.backup import standby as calls
from millpond._transport.backup.calls import read_metadata
from millpond._transport.backup.standby import ClusterRole
from millpond._transport.connection.connection import Connection
from millpond.admin._lanes import LaneAdmin
from millpond.backup._concurrency import run_bounded
from millpond.backup._copying import Copied, Silent
from millpond.client import Client
from millpond.mirror._celery import unfinished_work
from millpond.mirror._following import Follower
from millpond.mirror._rights import follow_rights
from millpond.mirror._roles import fence_mirror
from millpond.wire.as_dict import AsDict
from millpond.wire.errors import (
    InvalidRequest,
    MillpondError,
    OperationTimeout,
    UnknownGroup,
    UnknownTopic,
)
from millpond.wire.jobs import CELERY_CLIENT_ID, is_queue_of_app
from millpond.wire.standby import Role

POLL_SECONDS: Final = 0.2
COPY_SECONDS: Final = 2.0
"""The time between two moments while jobs are still running."""
CELERY_SECONDS: Final = 1.0
"""The time between two questions to Celery's workers."""
ASK_SECONDS: Final = 3.0
"""How long a drain that has failed waits for the standby's role, before it opens the source again."""
LEFT_MAX: Final = 1000
"""The most jobs of one queue that are named as left."""


@dataclass(frozen=True, kw_only=True)
class LeftJob(AsDict):
    """A message that a worker still held when its cluster was closed by a drain.

    It is redelivered in the promoted cluster. A task's job loses an attempt there, so it fails if it had
    started and has `retries=0`.
    """

    topic: str
    group: str
    id: str
    """The job ID for a task, otherwise the message ID."""
    worker: str
    """The ID of the worker that held the message."""


class Drained(NamedTuple):
    """The result of a drain."""

    role: ClusterRole
    """The standby's role, as set by the drain."""
    left: tuple[LeftJob, ...]
    notes: tuple[str, ...]
    closed_at: float | None
    """When the source started rejecting writes, by the event loop's clock. `None` if an earlier drain closed
    it.
    """


async def drain(
    source: Client, standby: Client, role: ClusterRole, timeout_s: float, address: str
) -> Drained:
    """Bring all of a source into its standby, whose `role` is given, and retire the source. After an error,
    the source is opened again if it can be reached, and nobody else has taken over. `address` is where the
    source's clients have to go.
    """
    connection = source.connection
    source_role = await calls.read_role(connection)
    if source_role.cluster_id != role.other_id:
        raise InvalidRequest(
            reason=f"this is the standby of another cluster, which was at {role.other_address}"
        )
    if source_role.role != "primary" and source_role.other_id != role.cluster_id:
        raise InvalidRequest(
            reason=f"the source is already {source_role.role}; its peer is at {source_role.other_address}"
        )
    if source_role.role == "retired":  # an earlier drain has got so far
        return Drained(role, (), (), None)

    is_closed = source_role.role == "closed"
    held = _HeldRole(connection, source_role._replace(other_id=role.cluster_id, other_address=address))
    try:
        await _check_nothing_is_restored(connection)
        await held.set("closed" if is_closed else "draining")
        role = await fence_mirror(standby.connection, role, "standby")
        follower = Follower(source, standby, rate=None, progress=Silent())
        await follower.open(role.other_id)
        await _copy_until_complete(source, follower)  # so that little is left for the time without writes
        left, notes = await _until_idle(source, follower, 0.0 if is_closed else timeout_s)

        closed_at = connection.loop.time()
        await held.set("closed")
        await _check_nothing_is_restored(connection)
        await _copy_all(source, follower)
        await follow_rights(connection, standby.connection, follower.staging, is_first=True)
    except BaseException:  # also an interrupt: the source must not stay closed
        with suppress(MillpondError):
            await held.give_up(is_replaced=await _was_promoted(standby.connection))
        raise
    await held.set("retired")
    return Drained(role, left, notes, None if is_closed else closed_at)


class _HeldRole:
    """The source's role, as one drain has set it. Once another has taken over, each method raises
    MirrorFenced.
    """

    def __init__(self, connection: Connection, role: ClusterRole) -> None:
        self._connection = connection
        self._role = role
        self._unanswered: tuple[Role, int] | None = None
        """The role and the id of a request that may have taken effect, or may yet."""

    async def set(self, name: Role) -> None:
        self._unanswered = name, calls.new_request_id()
        await self._finish_request()

    async def _finish_request(self) -> None:
        if self._unanswered is not None:
            name, request_id = self._unanswered
            self._role = await calls.set_role(self._connection, self._role, request_id=request_id, role=name)
            self._unanswered = None

    async def give_up(self, *, is_replaced: bool) -> None:
        """Open the source again, or close it if its standby has taken its place."""
        await self._finish_request()
        if is_replaced:
            await self.set("closed")
        elif self._role.role != "primary":
            self._role = self._role._replace(other_id=b"", other_address="")
            await self.set("primary")


async def _was_promoted(standby: Connection) -> bool:
    """Whether somebody is known to have promoted the standby meanwhile, without a drain."""
    with suppress(MillpondError, TimeoutError):
        async with asyncio.timeout(ASK_SECONDS):
            return (await calls.read_role(standby)).role in ("promoting", "primary")
    return False


async def _check_nothing_is_restored(source: Connection) -> None:
    """Raise InvalidRequest if a topic is being restored. No moment has it, so it would stay behind."""
    stored = await read_metadata(source, source.deadline(None))
    for name, topic in sorted(stored.topics.items()):
        if "restoring" in topic.request.get("config", {}):
            raise InvalidRequest(reason=f"{name} is being restored in the source; finish that, or delete it")


async def _until_idle(
    source: Client, follower: Follower, timeout_s: float
) -> tuple[tuple[LeftJob, ...], tuple[str, ...]]:
    """Wait until no message is leased, no member has a partition and Celery runs no task, and keep copying
    meanwhile. Returns the jobs that are left at the time-out, and notes on the rest.
    """
    loop = source.connection.loop
    until = loop.time() + timeout_s
    copied_at = loop.time()
    while True:
        queues, celery_workers = await _look_at_queues(source)
        groups = await _busy_groups(source)
        is_late = loop.time() >= until
        celery_notes = []
        if is_late or not (queues or groups):  # before that, a prefetched task may begin after the answer
            for namespace, workers in sorted(celery_workers.items()):
                celery_notes += await unfinished_work(source, namespace, len(workers))
            if is_late or not celery_notes:
                break
        await asyncio.sleep(CELERY_SECONDS if celery_notes else POLL_SECONDS)
        if loop.time() - copied_at >= COPY_SECONDS:
            await follower.copy_moment()
            copied_at = loop.time()
    left = [job for topic, group in queues for job in await _held_jobs(source, topic, group)]
    notes = [
        f"members of {group} were still reading, and get their uncommitted records again" for group in groups
    ]
    return tuple(left), (*notes, *celery_notes)


async def _look_at_queues(source: Client) -> tuple[list[tuple[str, str]], dict[str, set[str]]]:
    """Return the topics and groups that have leased messages, and the ids of Celery's workers by group."""
    busy = []
    celery_workers: dict[str, set[str]] = {}

    async def look(queue: Any) -> None:
        with suppress(UnknownTopic, UnknownGroup):
            described = await LaneAdmin(source.connection).describe_queue(queue.topic, queue.group)
            if described.leased:
                busy.append((queue.topic, queue.group))
            for member in described.members:
                if member.client_id == CELERY_CLIENT_ID:
                    celery_workers.setdefault(queue.group, set()).add(member.id)

    await run_bounded(look, await source.admin.list_queues())
    return sorted(busy), celery_workers


async def _busy_groups(source: Client) -> list[str]:
    busy = []

    async def look(group: str) -> None:
        with suppress(UnknownGroup):
            described = await source.admin.describe_group(group)
            if described.state == "rebalancing" or any(member.partitions for member in described.members):
                busy.append(group)

    await run_bounded(look, [listed.group for listed in await source.admin.list_groups() if listed.members])
    return sorted(busy)


async def _held_jobs(source: Client, topic: str, group: str) -> list[LeftJob]:
    found = []
    with suppress(UnknownTopic, UnknownGroup):
        for message in await LaneAdmin(source.connection).peek(topic, group, state="leased", limit=LEFT_MAX):
            name = message.id
            if is_queue_of_app(topic):
                with suppress(ValueError, TypeError, LookupError):  # anybody can send anything to that topic
                    name = str(json.loads(message.record.value or b"")["id"])
            found.append(LeftJob(topic=topic, group=group, id=name, worker=message.worker))
    return found


async def _copy_until_complete(source: Client, follower: Follower) -> Copied:
    """Complete one moment. Raises OperationTimeout."""
    deadline = source.connection.deadline(None)
    while (copied := await follower.copy_moment()) is None:
        if deadline.expired(source.connection.loop.time()):
            what = f"completing a moment ({follower.staging.summary.problem})"
            raise OperationTimeout(what=what, timeout=deadline.timeout)
    return copied


async def _copy_all(source: Client, follower: Follower) -> None:
    """Take moments of a closed source until one has everything. Raises OperationTimeout."""
    deadline = source.connection.deadline(None)
    previous = None
    while True:
        copied = await _copy_until_complete(source, follower)
        ends = {key: log.log_end for key, log in copied.logs.items()}
        is_settled = all(log.stable_end == log.high_watermark == log.log_end for log in copied.logs.values())
        state = ends, copied.snapshot.groups, copied.scheduled
        if is_settled and state == previous:
            return
        previous = state if is_settled else None
        if deadline.expired(source.connection.loop.time()):
            raise OperationTimeout(
                what="waiting for the closed source to finish its last writes", timeout=deadline.timeout
            )
