"""Opens a standby at its last complete moment: `millpond mirror promote` (rule M4).

Each step can be repeated, so a promotion that is interrupted is finished by the next.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from millpond._core.backup.snapshot import GroupPosition
from millpond._core.mirror import copies
from millpond._core.mirror.head import Moment
from millpond._core.queue_topics import dead_letters, tiers
from millpond._transport.admin import groups
from millpond._transport.admin.metadata import catch_up
from millpond._transport.backup import restoring
from millpond._transport.backup import standby as calls
from millpond._transport.backup.calls import read_metadata
from millpond._transport.connection import Connection
from millpond.backup._beginnings import BEGINNINGS, restore_beginnings
from millpond.backup._installing import replay_requests, schedule_again
from millpond.backup._side_by_side import side_by_side
from millpond.client import Client
from millpond.mirror._applying import Applier
from millpond.mirror._draining import LeftJob, drain
from millpond.mirror._roles import acting, fence_mirror, first_error
from millpond.mirror._schemas import follow_schemas
from millpond.mirror._staging import Staging, now_ms
from millpond.mirror._status import time_of
from millpond.wire.as_dict import AsDict
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig, InvalidRequest, MillpondError
from millpond.wire.record import TopicPartition
from millpond.wire.timestamps import seconds

DRAIN_SECONDS: Final = 60.0


@dataclass(frozen=True, kw_only=True)
class Promoted(AsDict):
    """The result of a promotion. The cluster has all that its source had acknowledged before `moment`.

    After a drain, nothing came later: `left` has the jobs that were still running, and `closed_seconds` says
    for how long neither cluster took writes. `deleted` are topics that the source had deleted, and that were
    kept.
    """

    moment: datetime
    is_drained: bool
    topics: int
    groups: int
    queues: int
    scheduled: int
    left: tuple[LeftJob, ...] = ()
    closed_seconds: float | None = None
    deleted: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    """What the standby has lost or refused. If not empty, it lacks a part of the moment."""


async def promote(
    standby: Client, *, drain_source: Client | None = None, drain_timeout: Duration = DRAIN_SECONDS
) -> Promoted:
    """Open a standby at its last complete moment, and fence its mirror. After an error, call it again.

    With `drain_source`, a client of the source, nothing is lost. That cluster first begins no further job,
    lets the running ones end for up to `drain_timeout`, and then refuses writes for good. If the drain fails,
    it goes on working, and the mirror has to be started again.

    Raises InvalidRequest if the cluster is no standby, or has no complete moment yet.
    """
    timeout_s = seconds(drain_timeout, "drain_timeout")
    if not 0 <= timeout_s < math.inf:
        raise InvalidConfig(
            key="drain_timeout", reason=f"must be a time of at least 0, not {drain_timeout!r}"
        )
    clients = [standby] if drain_source is None else [standby, drain_source]
    try:
        with acting(*clients):
            return await _promote(standby, drain_source, timeout_s)
    except* MillpondError as errors:
        error = first_error(errors)
    raise error


async def _promote(standby: Client, source: Client | None, timeout_s: float) -> Promoted:
    connection = standby.connection
    await catch_up(connection, connection.deadline(None))
    role = await calls.read_role(connection)
    if role.role not in ("standby", "promoting"):
        raise InvalidRequest(reason=f"this cluster is {role.role}, and no standby")
    summary, _ = await calls.read_summary(connection)
    if not summary.moment_ms:
        raise _has_no_moment()

    drained = None
    if source is not None and role.role == "standby":
        drained = await drain(source, standby, role, timeout_s, connection.bootstrap)
        role = drained.role
    elif source is not None and (await calls.read_role(source.connection)).role != "retired":
        raise InvalidRequest(reason="a promotion without a drain has begun, and can only be finished so")
    role = await fence_mirror(connection, role, "promoting")
    promoted = await _install(standby, keeps_deleted=source is None)
    await calls.set_role(connection, role, role="primary")
    if drained is None:
        return replace(promoted, is_drained=source is not None)
    closed_seconds = None if drained.closed_at is None else connection.loop.time() - drained.closed_at
    notes = (*drained.notes, *promoted.notes)
    return replace(promoted, is_drained=True, left=drained.left, closed_seconds=closed_seconds, notes=notes)


def _has_no_moment() -> InvalidRequest:
    return InvalidRequest(
        reason="this standby has no complete moment yet, since its first copy has not ended"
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
    applier = Applier(standby, staging)
    _, lost = await applier.apply(moment, is_final=True)
    await applier.topics.keep_only(snapshot.topics)
    missing = [f"the standby has lost records of {key.topic}-{key.partition}" for key in lost]
    missing += applier.topics.refusals.values()
    missing += await follow_schemas(standby, staging.head, snapshot.requests)

    positions = copies.positions_of(moment)
    await _delete_other_groups(connection, moment, {*positions, *snapshot.requests.get(BEGINNINGS, ())})
    await _install_positions(connection, applier, positions)
    missing += await restore_beginnings(connection, snapshot)
    queues, notes = await _install_queues(connection, moment, missing)
    notes += await applier.complete_lineages(moment)
    pages = [(piece.start, await staging.read_blob(piece.file)) for piece in snapshot.scheduled]
    ids = {name: topic.id for name, topic in snapshot.topics.items() if name not in moment.deleted_ms}
    scheduled, refusals = await schedule_again(connection, snapshot.id, ids, pages, keeps_missed_runs=True)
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


async def _delete_other_groups(connection: Connection, moment: Moment, consumers: Container[str]) -> None:
    """Delete the groups from the time before the cluster became a standby. One of them may have a name that
    the moment needs for the other kind of group (rule G2).
    """
    workers = {queue["group"] for queue in moment.snapshot.requests.get("queues", ())}

    async def delete(group: str) -> None:
        request = groups.group_request("Delete", group)
        await groups.ask_coordinator(connection, "DeleteGroup", group, request, connection.deadline(None))

    others = []
    for listed in await groups.list_groups(connection, connection.deadline(None), whole=True):
        if listed.kind == "consumers":
            is_wanted = listed.group in consumers
        else:
            is_wanted = listed.group in workers and listed.group not in consumers
        if not is_wanted:
            others.append(listed.group)
    await side_by_side(delete, others)


async def _install_positions(
    connection: Connection, applier: Applier, by_group: Mapping[str, Sequence[GroupPosition]]
) -> None:
    async def install(group: str) -> None:
        keys = [TopicPartition(position.topic, position.partition) for position in by_group[group]]
        epochs = {key: (await applier.topics.bounds(key)).leader_epoch for key in keys}
        await restoring.set_positions(connection, group, by_group[group], epochs)

    await side_by_side(install, by_group)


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
    await side_by_side(lambda state: restoring.set_progress(connection, state), states)
    notes += await replay_requests(connection, snapshot.requests, ["queue_defaults"], now_ms())
    return count, notes
