"""Tells the operator which failures a cluster survives, and which topics a restart or a move puts at risk."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from millpond._core.admin.rebalance import min_insync_after
from millpond._core.admin.tolerance import users_first
from millpond._core.wording import counted, listed
from millpond.cli.hints import here
from millpond.cli.output import say

if TYPE_CHECKING:
    from millpond._core.admin.rebalance import Move
    from millpond._core.admin.tolerance import FaultTolerance
    from millpond._core.cluster_view import TopicView


def tolerance_text(tolerance: FaultTolerance | None) -> str:
    """Return how many brokers can fail, for `cluster status`."""
    if tolerance is None:
        return "unknown"
    writes = f"{counted(tolerance.writes, 'broker')} without stopping writes"
    return f"{writes}, {tolerance.records} without losing records"


def tolerance_as_json(tolerance: FaultTolerance | None) -> dict[str, Any] | None:
    """Return the JSON object, with commands that reach this cluster."""
    if tolerance is None:
        return None
    weaknesses = [each.as_dict() | {"advice": here(each.advice)} for each in tolerance.weaknesses]
    return tolerance.as_dict() | {"weaknesses": weaknesses}


def warn_of_restart(tolerance: FaultTolerance | None) -> None:
    """Say which topics will reject writes while a broker restarts, if any."""
    if tolerance is None:
        return
    if not tolerance.spare_voters:
        say("millpond: no voter is spare, so all topics will reject writes while a voter is down")
    if tolerance.fragile_topics:
        _warn_of_topics(tolerance.fragile_topics, "")


def warn_of_fewer_replicas(
    moves: Iterable[Move],
    topics: Mapping[str, TopicView],
    replicas: int | None = None,
    min_insync: int | None = None,
) -> None:
    """Say which topics these moves leave without a spare replica. `replicas` and `min_insync` are the
    settings that the command changes.
    """
    shrinking = [move for move in moves if len(move.after) < len(move.before)]
    fragile = {
        move.topic
        for move in shrinking
        if len(move.after) <= (min_insync or min_insync_after(topics[move.topic], replicas))
    }
    if fragile:
        _warn_of_topics(users_first(fragile), "with fewer replicas, ")
    if single := users_first({move.topic for move in shrinking if len(move.after) == 1}):
        effect = "will have one replica, so losing a disk loses records"
        say(f"millpond: {counted(len(single), 'topic')} {effect}: {listed(single)}")


def _warn_of_topics(names: tuple[str, ...], cause: str) -> None:
    effect = "will reject writes while any broker that holds one of the replicas is down"
    say(f"millpond: {cause}{counted(len(names), 'topic')} {effect}: {listed(names)}")
