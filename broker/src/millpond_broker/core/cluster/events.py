"""Turns a change of the metadata into cluster events, and keeps the latest events in memory."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from millpond.wire.cluster_events import Erased, GroupAction, PartitionChange
from millpond.wire.erasures import DIGEST_BYTES
from millpond.wire.names import is_reserved_name
from millpond_broker.core.cluster.internal_topics import shown_name
from millpond_broker.core.metadata import commands
from millpond_broker.core.metadata.image import BrokerImage, BrokerState, Change, PartitionImage

EVENTS_MAX: Final = 1000
PARTITIONS_MAX: Final = 30_000
"""The bounds of the buffer. Restarting a broker with 4,000 replicas causes 11,000 partition changes."""

_CAUSES: Final[Mapping[type, str]] = {
    commands.FenceBroker: "broker_fenced",
    commands.StopBroker: "broker_stopping",
    commands.UnfenceBroker: "broker_joined",
    commands.RegisterBroker: "broker_registered",
    commands.ForgetBroker: "broker_forgotten",
    commands.GiveUpPartitions: "resigned",
    commands.ReassignPartitions: "reassigned",
    commands.FinishReassignments: "reassigned",
}
"""The reason for the elections and ISR changes that a command causes."""


class Event(NamedTuple):
    """What one command did to one broker, or to some partitions for the same reason."""

    index: int  # type: ignore[assignment] # hides tuple.index
    time_ms: int
    kind: str
    reason: str
    broker: int | None
    partitions: tuple[PartitionChange, ...]
    decided_here: bool
    addresses: tuple[str, ...] = ()
    erased: Erased | None = None
    action: GroupAction | None = None


class Decisions(NamedTuple):
    """The reasons that only the deciding broker knows. Each function returns "" if it has none."""

    why_fenced: Callable[[int], str]
    """Takes a broker ID."""
    why_left_isr: Callable[[bytes, int, int], str]
    """Takes a topic ID, a partition number and the ID of the replica."""


def decider(change: Change) -> int | None:
    """Return the broker that logs and counts a change: the leader that asked for it, or the controller."""
    command = change.command
    return command.broker_id if isinstance(command, commands.AlterPartitions) else change.after.controller_id


def events_of(change: Change, time_ms: int, decisions: Decisions | None) -> list[Event]:
    """Return the events of a change. `decisions` is None unless this broker is its decider."""
    index, is_decider, command = change.after.version, decisions is not None, change.command
    if isinstance(command, commands.RecordGroupAction):
        action = GroupAction(
            command.group, command.principal, command.topic, command.partition, command.offset
        )
        return [Event(index, time_ms, command.kind, "", None, (), is_decider, action=action)]
    grouped: defaultdict[tuple[str, str, int | None], list[PartitionChange]] = defaultdict(list)
    for kind, reason, broker in _member_events(change, decisions):
        grouped[kind, reason, broker] = []
    elections = command.elections if isinstance(command, commands.ElectLeaders) else ()
    kinds = {(each.topic_id, each.partition): each.kind for each in elections}
    # The leader epochs that an erasure begins are no elections.
    for topic, number, old, new in () if isinstance(command, commands.BeginErasure) else change.partitions:
        cause = _CAUSES.get(type(command), "")
        if election := kinds.get((topic.topic_id, number)):
            cause = commands.ElectionKind(election).name.lower()
        source = tuple(replica for replica in old.replicas if replica not in old.adding)
        entry = PartitionChange(
            shown_name(topic), number, old.leader, new.leader, old.isr, new.isr, source, new.target
        )
        if old.leader != new.leader or (new.leader is not None and old.leader_epoch != new.leader_epoch):
            kind = "partition_offline" if new.leader is None else "leader_elected"
            grouped[kind, cause, getattr(command, "broker_id", None)].append(entry)
        for replica in sorted(set(old.isr) - set(new.isr)):
            reason = cause or (decisions.why_left_isr(topic.topic_id, number, replica) if decisions else "")
            grouped["isr_shrunk", reason or "out_of_sync", replica].append(entry)
        for replica in sorted(set(new.isr) - set(old.isr)):
            grouped["isr_expanded", cause or "caught_up", replica].append(entry)
        if kind := _move_event(old, new):
            is_cancelled = kind == "move_cancelled"
            grouped[kind, "", None].append(entry._replace(old_replicas=old.target) if is_cancelled else entry)
    return [
        *(
            Event(index, time_ms, *key, tuple(sorted(it, key=_order)), is_decider)
            for key, it in grouped.items()
        ),
        *(Event(index, time_ms, kind, "", None, (), is_decider, erased=it) for kind, it in _erasures(change)),
    ]


def _erasures(change: Change) -> Iterator[tuple[str, Erased]]:
    was_waiting = {it.number for it in change.before.erasures if it.waiting}
    for it in change.after.erasures:
        is_new = it.number == change.after.version
        if is_new or (it.number in was_waiting and not it.waiting):
            erased = Erased(it.topic, it.principal, len(it.digests) // DIGEST_BYTES, sum(it.records))
            yield "erase_started" if is_new else "erase_finished", erased


def _order(entry: PartitionChange) -> tuple[bool, str, int]:
    return is_reserved_name(entry.topic), entry.topic, entry.partition  # internal topics last


def _move_event(old: PartitionImage, new: PartitionImage) -> str:
    was_moving, is_moving = (bool(state.adding or state.removing) for state in (old, new))
    if is_moving:
        return "move_started" if not was_moving or old.target != new.target else ""
    if was_moving:
        return "move_finished" if set(new.replicas) == set(old.target) else "move_cancelled"
    return "move_finished" if set(new.replicas) != set(old.replicas) else ""


def _member_events(change: Change, decisions: Decisions | None) -> Iterator[tuple[str, str, int | None]]:
    before, after = change.before, change.after
    if before.controller_epoch != after.controller_epoch:
        yield "controller_elected", "", after.controller_id
    for broker_id, broker in after.brokers.items():
        old = before.brokers.get(broker_id)
        if kind := _broker_event(old, broker):
            reason = ""
            if kind == "broker_fenced" and old is not None and old.state is BrokerState.STOPPING:
                reason = "stopped"
            elif kind == "broker_fenced" and decisions is not None:
                reason = decisions.why_fenced(broker_id)
            yield kind, reason, broker_id
    if before.voters:
        yield from (("voter_added", "", each) for each in after.voters if each not in before.voters)
        yield from (("voter_removed", "", each) for each in before.voters if each not in after.voters)
    if isinstance(change.command, commands.ForgetBroker):
        yield "broker_forgotten", "", change.command.broker_id


def _broker_event(old: BrokerImage | None, new: BrokerImage) -> str:
    if old is None or old.epoch != new.epoch:
        return "broker_registered"
    if new.is_lost and not old.is_lost:
        return "broker_fenced"
    if old.state is new.state:
        return ""
    return "broker_stopping" if new.state is BrokerState.STOPPING else "broker_joined"


class EventBuffer:
    """The latest events, and the ranges of the metadata log for which it has all events."""

    def __init__(self) -> None:
        self.events: deque[Event] = deque()
        self.covered: deque[tuple[int, int]] = deque(maxlen=EVENTS_MAX)
        """Pairs of the index before a range and its last index, in order."""
        self._partitions = 0

    def add(self, after_index: int, through_index: int, events: list[Event]) -> None:
        """Add all events of a range. The oldest ones are dropped, a whole index at a time."""
        if self.covered and self.covered[-1][1] == after_index:
            after_index, _ = self.covered.pop()
        self.covered.append((after_index, through_index))
        self.events += events
        self._partitions += sum(len(event.partitions) for event in events)
        dropped_index = 0
        while self.events and (self._is_over_limit() or self.events[0].index == dropped_index):
            dropped = self.events.popleft()
            dropped_index = dropped.index
            self._partitions -= len(dropped.partitions)
        if dropped_index:
            self.covered = deque(self.covered_after(dropped_index), maxlen=EVENTS_MAX)

    def covered_after(self, index: int) -> list[tuple[int, int]]:
        """Return the covered ranges without `index` and what precedes it."""
        return [(max(after, index), through) for after, through in self.covered if through >= index]

    def _is_over_limit(self) -> bool:
        return len(self.events) > EVENTS_MAX or self._partitions > PARTITIONS_MAX
