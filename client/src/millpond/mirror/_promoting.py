"""Opens a standby at its last complete moment: `millpond mirror promote` (rule M4).

Each step can be repeated, so a promotion that is interrupted is finished by the next.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from millpond._core.backup.snapshot import PAUSED_GROUPS, GroupPosition
from millpond._core.mirror import copies
from millpond._core.mirror.head import Moment
from millpond._core.queue_topics import dead_letters, tiers
from millpond._transport.admin import groups
from millpond._transport.admin.metadata import catch_up
from millpond._transport.backup import restoring
from millpond._transport.backup import standby as calls
from millpond._transport.backup.calls import read_metadata
from millpond._transport.backup.standby import ClusterRole
from millpond._transport.connection.connection import Connection
from millpond.backup._beginnings import BEGINNINGS, restore_beginnings
from millpond.backup._concurrency import run_bounded
from millpond.backup._group_repairs import clear_repairs, restore_repairs
from millpond.backup._installing import replay_requests, schedule_again
from millpond.client import Client
from millpond.mirror._applying import Applier
from millpond.mirror._draining import LeftJob, drain
from millpond.mirror._erasing import begin_erasures
from millpond.mirror._quotas import make_room
from millpond.mirror._roles import EXPOSED, acting, fence_mirror, first_error, is_exposed
from millpond.mirror._schemas import follow_schemas
from millpond.mirror._staging import Staging, now_ms
from millpond.mirror._status import status, time_of
from millpond.wire.as_dict import AsDict
from millpond.wire.durations import Duration
from millpond.wire.errors import CorruptBatch, InvalidConfig, InvalidRequest, MillpondError, OffsetOutOfRange
from millpond.wire.records.record import TopicPartition
from millpond.wire.timestamps import seconds

DRAIN_SECONDS: Final = 60.0
READS_MAX: Final = 3
"""How often a dry run reads the head, whose parts a running mirror may trim meanwhile."""


@dataclass(frozen=True, kw_only=True)
class Promoted(AsDict):
    """The result of promoting a standby."""

    moment: datetime
    """The time of the recovery point: the cluster has everything that its source acknowledged before then.
    After a drain, the source acknowledged nothing later.
    """
    is_drained: bool
    """Whether the source was drained first."""
    topics: int
    groups: int
    queues: int
    scheduled: int
    """The number of scheduled messages."""
    left: tuple[LeftJob, ...] = ()
    """After a drain, the jobs that were still running."""
    closed_seconds: float | None = None
    """After a drain, how long neither cluster accepted writes. `None` without a drain, or if an earlier call
    closed the source.
    """
    deleted: tuple[str, ...] = ()
    """Topics that the source had deleted, and that the promotion kept."""
    notes: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    """Data that the standby lost or rejected. If not empty, part of the recovery point is missing."""
    warning: str = ""
    """The standby's `MirrorStatus.warning`."""
    is_dry_run: bool = False
    """Whether this was a dry run. If so, `left` and `missing` are empty: only a real promotion finds them."""


async def promote(
    standby: Client,
    *,
    drain_source: Client | None = None,
    drain_timeout: Duration = DRAIN_SECONDS,
    max_age: Duration | None = None,
    dry_run: bool = False,
) -> Promoted:
    """Make a standby writable at its last recovery point, and fence its mirror.

    If the call fails, call it again to finish the promotion. The result lists any topic settings that the
    standby rejected.

    With `drain_source`, no data is lost. The source first stops starting jobs, waits for running jobs to
    finish, and then rejects writes permanently. If the drain fails, the source resumes normal operation, and
    you must restart the mirror.

    Without a drain, topics that the source deleted in the last day are kept, and a tenant's quota is raised
    by what they use.

    Args:
        standby: A client of the standby.
        drain_source: A client of the source, to drain it first. `None` promotes without contacting the
            source.
        drain_timeout: Maximum seconds that a drain waits for running jobs.
        max_age: The maximum age of the recovery point, in seconds. A promotion that has already started is
            finished regardless of age. `None` means no limit.
        dry_run: Only report what would be promoted. Neither cluster changes, and the mirror keeps running.

    Raises:
        InvalidRequest: The cluster is not a standby, has no recovery point yet, or its recovery point is
            older than `max_age`. Also raised for a drain while a topic is being restored in the source.
    """
    timeout_s = seconds(drain_timeout, "drain_timeout")
    if not 0 <= timeout_s < math.inf:
        raise InvalidConfig(
            key="drain_timeout", reason=f"must be a time of at least 0, not {drain_timeout!r}"
        )
    max_age_s = math.inf if max_age is None else seconds(max_age, "max_age")
    if not max_age_s > 0:
        raise InvalidConfig(key="max_age", reason=f"must be a time greater than 0, not {max_age!r}")
    clients = [standby] if drain_source is None else [standby, drain_source]
    try:
        with acting(*clients):
            role, warning = await _checked(standby, drain_source, max_age_s)
            if dry_run:
                promoted = await _rehearse(standby, is_drained=drain_source is not None)
            else:
                promoted = await _promote(standby, role, drain_source, timeout_s)
            return replace(promoted, warning=warning)
    except* MillpondError as errors:
        error = first_error(errors)
    raise error


async def _checked(standby: Client, source: Client | None, max_age_s: float) -> tuple[ClusterRole, str]:
    """Return the role and the warning of a standby that may be promoted. Raises InvalidRequest."""
    connection = standby.connection
    await catch_up(connection, connection.deadline(None))
    role = await calls.read_role(connection)
    if role.role not in ("standby", "promoting"):
        raise InvalidRequest(reason=f"this cluster is {role.role}, not a standby")
    found = await status(standby)
    if found.age is None:
        raise _has_no_moment()
    has_begun = role.role == "promoting"
    if source is not None:
        source_role = await calls.read_role(source.connection)
        _check_drain(source_role, role)
        if await is_exposed(source.connection, connection):
            raise InvalidRequest(reason=EXPOSED)
        if found.loss and not has_begun:
            raise InvalidRequest(
                reason=f"a drain would give up what only the standby has, since {found.problem}"
            )
        has_begun |= source_role.role in ("closed", "retired")
    if not has_begun and found.age > max_age_s:
        raise InvalidRequest(
            reason=f"the last recovery point is {found.age:.1f} s old, and the limit is {max_age_s:g} s"
        )
    return role, found.warning


def _check_drain(source: ClusterRole, standby: ClusterRole) -> None:
    """Raise InvalidRequest unless this source can be drained into the standby, or has been."""
    is_successor = source.other_id == standby.cluster_id
    if standby.role == "promoting" and not (source.role == "retired" and is_successor):
        raise InvalidRequest(reason="a promotion without a drain has begun, so finish it without a drain")
    if source.cluster_id != standby.other_id:
        raise InvalidRequest(
            reason=f"this is the standby of another cluster, which was at {standby.other_address}"
        )
    if source.role != "primary" and not is_successor:
        raise InvalidRequest(reason=f"the source is {source.role}, and cannot be drained into this standby")


async def _promote(standby: Client, role: ClusterRole, source: Client | None, timeout_s: float) -> Promoted:
    connection = standby.connection
    drained = None
    if source is not None and role.role == "standby":
        drained = await drain(source, standby, role, timeout_s, connection.bootstrap)
        role = drained.role
    role = await fence_mirror(connection, role, "promoting")
    promoted = await _install(standby, keeps_deleted=source is None)
    await calls.set_role(connection, role, role="primary")
    if drained is None:
        return replace(promoted, is_drained=source is not None)
    closed_seconds = None if drained.closed_at is None else connection.loop.time() - drained.closed_at
    notes = (*drained.notes, *promoted.notes)
    return replace(promoted, is_drained=True, left=drained.left, closed_seconds=closed_seconds, notes=notes)


async def _rehearse(standby: Client, *, is_drained: bool) -> Promoted:
    """Describe the promotion of the last complete moment."""
    for _ in range(READS_MAX - 1):
        with suppress(CorruptBatch, OffsetOutOfRange):
            return await _describe(standby, is_drained=is_drained)
    return await _describe(standby, is_drained=is_drained)


async def _describe(standby: Client, *, is_drained: bool) -> Promoted:
    staging = Staging(standby.connection)
    await staging.read()
    moment = staging.head.complete
    if moment is None:
        raise _has_no_moment()
    if is_drained:
        moment = copies.without_deleted(moment, moment.deleted_ms)
    snapshot = moment.snapshot
    scheduled, _ = await _schedule(standby.connection, staging, moment, is_dry=True)
    notes = await make_room(standby, staging, moment.deleted_ms, is_dry=True)
    if not is_drained:
        notes += [
            f"a promotion deletes {name}, which is not in the last recovery point"
            for name in sorted(staging.head.placed.keys() - snapshot.topics.keys())
            if name in standby.connection.view.topics
        ]
    return Promoted(
        moment=time_of(moment.at_ms),
        is_drained=is_drained,
        topics=len(snapshot.topics),
        groups=len(copies.positions_of(moment)),
        queues=sum(queue["topic"] in snapshot.topics for queue in snapshot.requests.get("queues", ())),
        scheduled=scheduled,
        deleted=tuple(sorted(moment.deleted_ms)),
        notes=tuple(notes),
        is_dry_run=True,
    )


def _has_no_moment() -> InvalidRequest:
    return InvalidRequest(
        reason="this standby has no recovery point yet, since its first copy has not finished"
    )


async def _install(standby: Client, *, keeps_deleted: bool) -> Promoted:
    """Give the standby all of its last complete moment, and nothing else."""
    connection = standby.connection
    staging = Staging(connection)
    await staging.load()
    moment = staging.head.complete
    if moment is None:
        raise _has_no_moment()
    if not keeps_deleted:
        moment = copies.without_deleted(moment, moment.deleted_ms)
        staging.head.complete = moment
        await staging.save()  # whoever finishes this promotion must not miss those topics
    snapshot = moment.snapshot
    missing = []
    try:
        await begin_erasures(connection, staging)
    except InvalidRequest as error:  # too many are unfinished, which must not block a promotion
        missing.append(f"an erase of the source was rejected, so repeat it: {error}")
    applier = Applier(standby, staging)
    _, lost = await applier.apply(moment, is_final=True)
    await applier.topics.keep_only(snapshot.topics)
    missing += [f"the standby has lost records of {key.topic}-{key.partition}" for key in lost]
    missing += applier.topics.refusals.values()
    missing += await follow_schemas(standby, staging.head, snapshot.requests)

    positions = copies.positions_of(moment)
    kept = await _delete_other_groups(
        connection, moment, {*positions, *snapshot.requests.get(BEGINNINGS, ())}
    )
    await clear_repairs(connection, kept)
    await _install_positions(connection, applier, positions)
    missing += await restore_beginnings(connection, snapshot)
    paused = snapshot.requests.get(PAUSED_GROUPS, ())
    missing += await restore_repairs(connection, snapshot, snapshot.topics, positions, paused)
    queues, notes = await _install_queues(connection, moment, missing)
    if staging.head.has_outdated_moment:
        notes.append("the source has erased keys after this recovery point: repeat those erases")
    notes += await applier.complete_lineages(moment)
    notes += await make_room(standby, staging, moment.deleted_ms, is_dry=False)
    scheduled, refusals = await _schedule(connection, staging, moment, is_dry=False)
    return Promoted(
        moment=time_of(moment.at_ms),
        is_drained=False,
        topics=len(snapshot.topics),
        groups=len(positions),
        queues=queues,
        scheduled=scheduled,
        deleted=tuple(sorted(moment.deleted_ms)),
        notes=tuple(notes),
        missing=(*missing, *refusals),
    )


async def _schedule(
    connection: Connection, staging: Staging, moment: Moment, *, is_dry: bool
) -> tuple[int, list[str]]:
    """Schedule the moment's messages. Returns how many there are, and what was refused."""
    snapshot = moment.snapshot
    pages = [(piece.start, await staging.read_blob(piece.file)) for piece in snapshot.scheduled]
    ids = {name: topic.id for name, topic in snapshot.topics.items() if name not in moment.deleted_ms}
    return await schedule_again(connection, snapshot.id, ids, pages, is_dry=is_dry, keeps_missed_runs=True)


async def _delete_other_groups(
    connection: Connection, moment: Moment, consumers: Container[str]
) -> list[str]:
    """Delete the groups from the time before the cluster became a standby. One of them may have a name that
    the moment needs for the other kind of group (rule G2). Returns the consumer groups that stay.
    """
    workers = {queue["group"] for queue in moment.snapshot.requests.get("queues", ())}

    async def delete(group: str) -> None:
        request = groups.group_request("Delete", group)
        await groups.ask_coordinator(connection, "DeleteGroup", group, request, connection.deadline(None))

    others, kept = [], []
    for listed in await groups.list_groups(connection, connection.deadline(None), whole=True):
        if listed.kind == "consumers":
            is_wanted = listed.group in consumers
        else:
            is_wanted = listed.group in workers and listed.group not in consumers
        if not is_wanted:
            others.append(listed.group)
        elif listed.kind == "consumers":
            kept.append(listed.group)
    await run_bounded(delete, others)
    return kept


async def _install_positions(
    connection: Connection, applier: Applier, by_group: Mapping[str, Sequence[GroupPosition]]
) -> None:
    async def install(group: str) -> None:
        keys = [TopicPartition(position.topic, position.partition) for position in by_group[group]]
        epochs = {key: (await applier.topics.bounds(key)).leader_epoch for key in keys}
        await restoring.set_positions(connection, group, by_group[group], epochs)

    await run_bounded(install, by_group)


async def _install_queues(
    connection: Connection, moment: Moment, missing: list[str]
) -> tuple[int, list[str]]:
    """Create the queues with their settings and states. Returns how many there are, and notes. A queue that
    the standby refuses is left out with its state, and is added to `missing` unless its topic was deleted.
    """
    snapshot = moment.snapshot
    # A new queue would take the defaults that the standby has, so those go first, and the source's come last.
    present = (await read_metadata(connection, connection.deadline(None))).requests
    removals = [{"pattern": defaults["pattern"]} for defaults in present.get("queue_defaults", ())]
    notes = await replay_requests(connection, {"queue_defaults": removals}, ["queue_defaults"], now_ms())

    count = 0
    left_out: set[tuple[str, str]] = set()
    known = connection.view.topics
    for queue in snapshot.requests.get("queues", ()):
        topic = queue["topic"]
        if topic not in snapshot.topics:
            continue
        refusal = await restoring.repeat(connection, "queues", queue, now_ms())
        if not refusal:
            count += 1
            continue
        left_out.update(
            (name, queue["group"]) for name in (*tiers(topic, known), *dead_letters(topic, known))
        )
        texts = notes if topic in moment.deleted_ms else missing
        texts.append(f"the queue {queue['group']!r} of {topic} was refused: {refusal}")

    states = [
        state
        for state in snapshot.queues
        if state.topic in snapshot.topics and (state.topic, state.group) not in left_out
    ]
    await run_bounded(lambda state: restoring.set_progress(connection, state), states)
    notes += await replay_requests(connection, snapshot.requests, ["queue_defaults"], now_ms())
    return count, notes
