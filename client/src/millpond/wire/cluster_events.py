"""The kinds of cluster events, and their descriptions for brokers' logs and for clients."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple

from millpond.wire.as_dict import dict_of

EXAMPLES_MAX: Final = 3
"""How many partitions a description names."""

_KINDS: Final = {
    "broker_registered": "broker {broker} started",
    "broker_joined": "broker {broker} joined the cluster",
    "broker_stopping": "broker {broker} is shutting down",
    "broker_fenced": "broker {broker} was fenced",
    "broker_forgotten": "the data directory of broker {broker} was forgotten",
    "duplicate_broker": "two processes claim broker {broker}",
    "controller_elected": "broker {broker} became the controller",
    "voter_added": "broker {broker} became a voter",
    "voter_removed": "broker {broker} is no longer a voter",
    "leader_elected": "{partitions} got a new leader",
    "partition_offline": "{partitions} went offline",
    "isr_shrunk": "broker {broker} left the ISR of {partitions}",
    "isr_expanded": "broker {broker} joined the ISR of {partitions}",
    "move_started": "{partitions} started moving",
    "move_finished": "{partitions} finished moving",
    "move_cancelled": "the move of {partitions} was cancelled",
    "erase_started": "{who} began to erase {keys} from {topic}",
    "erase_finished": "{who} erased {keys} with {records} from {topic}",
    "group_paused": "{who} paused group {group}",
    "group_resumed": "{who} resumed group {group}",
    "group_reset": "{who} reset the offsets of group {group}",
    "record_skipped": "{who} skipped a record for group {group}",
    "record_unskipped": "{who} removed a skip from group {group}",
    "gap": "no reachable broker has a record of what happened here",
}
_REASONS: Final = {
    "no_heartbeats": "its heartbeats stopped: it is frozen, overloaded or cut off",
    "unreachable": "the controller cannot reach it: it is down, frozen or cut off",
    "restarted": "it has restarted",
    "stopped": "it has shut down",
    "broker_fenced": "broker {broker} was fenced",
    "broker_stopping": "broker {broker} is shutting down",
    "broker_joined": "broker {broker} is back",
    "broker_registered": "broker {broker} restarted",
    "broker_forgotten": "broker {broker} lost its data directory",
    "caught_up": "it caught up",
    "out_of_sync": "the leader found it out of sync",
    "lagging": "it fell behind {leader}: it is slow, or the link between them is failing",
    "disconnected": "it has no connection to {leader}",
    "lost_records": "it lost records that it had acknowledged",
    "disk_stalled": "its disk is not responding",
    "disk_slow": "its disk is slow",
    "resigned": "broker {broker} resigned after a storage problem",
    "reassigned": "replicas were reassigned",
    "clean": "an in-sync replica became available",
    "preferred": "leadership returned to the preferred replica",
    "relieving": "the leader has a slow disk or a wrong clock, or its followers cannot reach it",
    "compared": "the replica with the longest log was chosen after an unclean shutdown",
    "compared_in_doubt": "the longest available log was chosen, and records may be lost",
    "recovering": "no replica is known to have all records, and records may be lost",
    "unclean": "an unclean election was held, and records may be lost",
}


class PartitionChange(NamedTuple):
    """A partition before and after a cluster event. A leader is None while the partition is offline."""

    topic: str
    partition: int
    old_leader: int | None
    new_leader: int | None
    old_isr: tuple[int, ...]
    new_isr: tuple[int, ...]
    old_replicas: tuple[int, ...]
    """The replicas before the event. For a move, its source; for a cancelled move, its former target."""
    new_replicas: tuple[int, ...]
    """The replicas after the event. For a move, its target."""


class Erased(NamedTuple):
    """Who has erased how much from a topic. `records` is 0 until the erasure has finished."""

    topic: str
    principal: str
    keys: int
    records: int


class GroupAction(NamedTuple):
    """Who has changed a consumer group, and where. `topic` is empty for a pause or a resume, and the last two
    fields are None unless the action concerns a single partition.
    """

    group: str
    principal: str
    topic: str
    partition: int | None
    offset: int | None


@dataclass(frozen=True, kw_only=True)
class ClusterEvent:
    """A change to one broker or consumer group, or to several partitions for the same reason."""

    index: int
    """The position in the metadata log, which orders the events. Several events can share one."""
    time: datetime | None
    """When the first broker applied the change. None for a gap."""
    kind: str
    """The event type, such as `"broker_fenced"`, `"leader_elected"` or `"isr_shrunk"`. A `"gap"` marks
    missing events.
    """
    reason: str = ""
    """A code for the cause, such as `"no_heartbeats"`. It may be empty."""
    broker: int | None = None
    """The broker that the event is about, such as the replica that left the ISR."""
    partitions: tuple[PartitionChange, ...] = ()
    """The partitions that changed, up to `partitions_max` of them."""
    partition_count: int = 0
    """How many partitions changed, including those beyond `partitions_max`."""
    addresses: tuple[str, ...] = ()
    """For `"duplicate_broker"`: the address of the registered process, then of the one that is locked out."""
    erased: Erased | None = None
    """For `"erase_started"` and `"erase_finished"`: the `topic`, the `principal`, and how many `keys` and
    `records`.
    """
    action: GroupAction | None = None
    """For a pause, a resume, a reset or a skip: the `group`, the `principal`, and any `topic`, `partition`
    and `offset`.
    """

    @property
    def message(self) -> str:
        """A one-line description."""
        return describe(
            self.kind,
            self.reason,
            self.broker,
            self.partitions,
            self.partition_count,
            addresses=self.addresses,
            subject=self.erased or self.action,
        )

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self) | {"message": self.message}


def describe(
    kind: str,
    reason: str,
    broker: int | None,
    partitions: Sequence[PartitionChange],
    count: int,
    *,
    addresses: Sequence[str] = (),
    subject: Erased | GroupAction | None = None,
) -> str:
    """Describe an event in one line. `count` includes the partitions that are not listed."""
    if isinstance(subject, Erased):
        keys, records = _counted(subject.keys, "key"), _counted(subject.records, "record")
        return _KINDS[kind].format(
            who=subject.principal or "a client", keys=keys, records=records, topic=subject.topic
        )
    if subject is not None:
        text = _KINDS[kind].format(who=subject.principal or "a client", group=subject.group)
        place = "" if subject.partition is None else f"-{subject.partition} offset {subject.offset}"
        return f"{text} ({subject.topic}{place})" if subject.topic else text
    text = (
        _KINDS[kind].format(broker=broker, partitions=_counted(count, "partition"))
        if kind in _KINDS
        else kind
    )
    if kind == "duplicate_broker":
        text += " ({} is registered, {} is locked out)".format(*addresses)
    if reason in _REASONS:
        why = (
            _REASONS[reason].replace("broker {broker}", "it") if kind.startswith("isr") else _REASONS[reason]
        )
        leader = f"the leader, broker {partitions[0].old_leader}" if partitions else "the leader"
        text += f" because {why.format(broker=broker, leader=leader)}"
    examples = [describe_change(kind, change) for change in partitions[:EXAMPLES_MAX]]
    if examples and count > len(examples):
        examples.append(f"{count - len(examples):,} more")
    return f"{text} ({'; '.join(examples)})" if examples else text


def _counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def describe_change(kind: str, change: PartitionChange) -> str:
    """Show the part of a partition's state that this kind of event changes."""
    if kind in ("leader_elected", "partition_offline"):
        what, old, new = "leader", [change.old_leader], [change.new_leader]
    elif kind.startswith("isr"):
        what, old, new = "ISR", [*sorted(change.old_isr)], [*sorted(change.new_isr)]
    else:
        what, old, new = "replicas", [*change.old_replicas], [*change.new_replicas]
    before, after = (",".join(str(each) for each in ids if each) or "none" for ids in (old, new))
    return f"{change.topic}-{change.partition}: {what} {before} -> {after}"
