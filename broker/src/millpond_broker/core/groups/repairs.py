"""Decides what an operator does to a running group, and stores its members' failures (rules G12 to G15).

A pause, a reset and a skip each store their change, and revoke the partitions that it concerns. A member
follows the change when it is assigned those partitions again. Each reply is the epoch of the revocations.
"""

from __future__ import annotations

from typing import Final

from millpond.wire.errors import InvalidRequest
from millpond_broker.core.coordination import Decision, Event
from millpond_broker.core.groups import events as e
from millpond_broker.core.groups import requests as r
from millpond_broker.core.groups.rebalance import revocations
from millpond_broker.core.groups.state import Group, Position

SKIPS_MAX: Final = 1000
"""The most skipped records of one group. Each is sent to the member that reads its partition."""
ERROR_TYPE_CHARACTERS_MAX: Final = 200


def pause(request: r.Pause, group: Group, epoch: int) -> Decision:
    """Pause or resume a group. The rebalance that follows a resume assigns its partitions."""
    name, is_paused = request
    if is_paused == group.is_paused:
        return Decision(reply=group.epoch)
    events, effects = revocations(name, group, group.held if is_paused else (), epoch, returns=False)
    return Decision([e.Paused(name, is_paused), *events], reply=epoch, effects=effects)


def reset(request: r.ResetPositions, group: Group, epoch: int, commits: list[Event]) -> Decision:
    """`commits` store the new positions."""
    numbers: dict[str, list[int]] = {}
    for topic_id, number in request.positions:
        numbers.setdefault(topic_id, []).append(number)
    resets = [e.Reset(request.group, request.reset_id, key, tuple(its)) for key, its in numbers.items()]
    events, effects = revocations(request.group, group, request.positions, epoch, returns=True)
    return Decision([*commits, *events, *resets], reply=epoch, effects=effects)


def skip(request: r.Skip, group: Group, epoch: int) -> Decision:
    """Add or remove a skip. Raises InvalidRequest."""
    name, partition, offset = request.group, request.partition, request.offset
    stored = group.skips.get(partition, {}).get(offset)
    if stored == request.timestamp:
        return Decision(reply=group.epoch)
    if stored is None and sum(map(len, group.skips.values())) >= SKIPS_MAX:
        raise InvalidRequest(
            reason=f"group {name!r} skips {SKIPS_MAX} records, the most allowed;"
            " remove some with `millpond group unskip`"
        )
    if request.timestamp is not None and not request.is_restored:
        _check_members_follow_skips(name, group)
    events, effects = revocations(name, group, [partition], epoch, returns=True)
    skipped = e.Skipped(name, *partition, offset, request.timestamp)
    return Decision([skipped, *events], reply=epoch, effects=effects)


def _check_members_follow_skips(name: str, group: Group) -> None:
    others = [member for member in group.members.values() if not member.follows_skips]
    if others:
        who = f"member {others[0].client_id or 'without a client ID'} at {others[0].address} is"
    elif not group.members and not group.follows_skips:
        who = "the group has had no member here, or its last member was"
    else:
        return
    raise InvalidRequest(
        reason=f"group {name!r} would still get the record: {who} a Kafka or Go client, or an older Python"
        " SDK. Start a member with this SDK, or move past the record with `millpond group reset-offsets`"
    )


def note_failure(request: r.ReportFailure, group: Group, now_ms: int) -> Decision:
    """The reply is whether the group now has this failure."""
    partition, offset = request.partition, request.offset
    holding = group.held.get(partition)
    if holding is None or holding.is_reset or not holding.allows_commit(request.member, request.epoch):
        return Decision(reply=False)
    topic_id, number = partition
    position = Position(*group.positions.get(topic_id, {}).get(number, Position(0)))
    if offset < position.next_offset or offset in group.skips.get(partition, ()):
        return Decision(reply=False)
    error_type = request.error_type[:ERROR_TYPE_CHARACTERS_MAX]
    known = group.failures.get(partition)
    since_ms = known.since_ms if known is not None and known.offset == offset else now_ms
    if known == (offset, error_type, since_ms):
        return Decision(reply=True)
    return Decision([e.Failed(request.group, topic_id, number, offset, error_type, since_ms)], reply=True)
