"""Plans which replicas move when brokers join or leave a cluster, or partitions are to have more replicas.

`admin/rebalance.py` carries the plan out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from millpond.wire.names import is_reserved_name
from millpond.wire.record import TopicPartition

INTERNAL_REPLICAS_MIN: Final = 3
"""The controller adds replicas to an internal topic that has fewer, which would undo a planned move."""


class Move(NamedTuple):
    """A change of a partition's replicas, or of its preferred leader."""

    topic: str
    partition: int
    before: tuple[int, ...]
    after: tuple[int, ...]

    @property
    def is_copy(self) -> bool:
        """Whether records have to be copied."""
        return not {*self.after} <= {*self.before}


def limit(rate: int) -> int:
    """Return the `catch_up_rate` that limits copying to `rate` bytes a second during a rebalance.

    The value is made odd, while people set round numbers. So `is_left` can recognise it even after the
    rebalance was killed.
    """
    return rate | 1


def is_left(catch_up_rate: str) -> bool:
    """Whether a topic's `catch_up_rate` was set by a rebalance, which then has to remove it."""
    return int(catch_up_rate) > 0 and int(catch_up_rate) % 2 == 1


def plan(
    partitions: Mapping[TopicPartition, Sequence[int]], racks: Mapping[int, str], replicas: int | None = None
) -> list[Move]:
    """Return the moves after which the brokers in `racks` hold equally many replicas, and are preferred as
    leaders of equally many partitions. Other brokers hold none. Few replicas are moved, and those of a
    partition are on as many racks as possible.

    `replicas` is the replication factor for all partitions, and None keeps each partition's own. Internal
    topics get at least `INTERNAL_REPLICAS_MIN`. No partition gets more replicas than there are brokers.
    """
    placement = _Placement(partitions, racks)
    for key, before in partitions.items():
        wanted = replicas or len(before)
        if is_reserved_name(key.topic):
            wanted = max(wanted, INTERNAL_REPLICAS_MIN)
        placement.set_replica_count(key, min(wanted, len(racks)))
    placement.even_out_replicas()
    placement.even_out_leaders()
    return [
        Move(*key, tuple(partitions[key]), tuple(members))
        for key, members in sorted(placement.members.items())
        if members != [*partitions[key]]
    ]


class _Placement:
    """The replicas of all partitions while a plan is made. The first of a partition's `members` is its
    preferred leader.
    """

    def __init__(self, partitions: Mapping[TopicPartition, Sequence[int]], racks: Mapping[int, str]) -> None:
        self.members = {key: [one for one in its if one in racks] for key, its in partitions.items()}
        self._racks = racks
        self._held: dict[int, dict[TopicPartition, None]] = {broker: {} for broker in sorted(racks)}
        # A broker gives its replicas away in this order, which takes from each topic in proportion to its
        # size. In the order of names, new brokers would get the idle internal topics, and none of the busy
        # ones.
        sizes = Counter(key.topic for key in partitions)
        for key in sorted(partitions, key=lambda key: (key.partition + 0.5) / sizes[key.topic]):
            for broker in self.members[key]:
                self._held[broker][key] = None

    def _replica_count(self, broker: int) -> int:
        return len(self._held[broker])

    def set_replica_count(self, key: TopicPartition, replicas: int) -> None:
        """Give a partition this many replicas, on as many racks as possible."""
        members = self.members[key]
        while len(members) > replicas:
            gone = max(members[1:], key=lambda broker: (self._replica_count(broker), broker))
            members.remove(gone)
            del self._held[gone][key]
        while len(members) < replicas:
            used = Counter(self._racks[broker] for broker in members)
            new = min(
                (broker for broker in self._held if broker not in members),
                key=lambda broker: (used[self._racks[broker]], self._replica_count(broker), broker),
            )
            members.append(new)
            self._held[new][key] = None
        while self._rack_count(members) < min(replicas, self._rack_count(self._held)):
            used = Counter(self._racks[broker] for broker in members)
            crowded = [broker for broker in members if used[self._racks[broker]] > 1]
            self._replace(
                key,
                max(crowded, key=lambda broker: (self._replica_count(broker), broker)),
                min(
                    (broker for broker in self._held if not used[self._racks[broker]]),
                    key=lambda broker: (self._replica_count(broker), broker),
                ),
            )

    def _replace(self, key: TopicPartition, old: int, new: int) -> None:
        self.members[key][self.members[key].index(old)] = new
        del self._held[old][key]
        self._held[new][key] = None

    def even_out_replicas(self) -> None:
        """Move replicas until no broker holds two more than another broker that could take one of them."""
        while self._move_one_replica():
            pass

    def _move_one_replica(self) -> bool:
        order = sorted(self._held, key=lambda broker: (self._replica_count(broker), broker))
        for full in reversed(order):
            for spare in order:
                if self._replica_count(full) - self._replica_count(spare) < 2:
                    break
                for key in self._held[full]:
                    members = self.members[key]
                    after = [spare if broker == full else broker for broker in members]
                    if spare not in members and self._rack_count(after) >= self._rack_count(members):
                        self._replace(key, full, spare)
                        return True
        return False

    def _rack_count(self, members: Iterable[int]) -> int:
        return len({self._racks[broker] for broker in members})

    def even_out_leaders(self) -> None:
        """Reorder replicas until no partition's preferred leader leads two more partitions than another of
        its replicas.
        """
        led = Counter(members[0] for members in self.members.values() if members)
        is_moving = True
        while is_moving:
            is_moving = False
            for members in self.members.values():
                if not members:
                    continue
                least = min(members, key=lambda broker: (led[broker], broker))
                if led[members[0]] - led[least] >= 2:
                    at = members.index(least)
                    led[members[0]] -= 1
                    led[least] += 1
                    members[0], members[at] = members[at], members[0]
                    is_moving = True
