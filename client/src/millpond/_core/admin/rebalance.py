"""Plans which replicas move when brokers join or leave a cluster, or partitions are to have more replicas.

`admin/rebalance.py` carries the plan out.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from millpond._core.cluster_view import TopicView
from millpond.wire.names import is_reserved_name
from millpond.wire.records.record import TopicPartition
from millpond.wire.spread import Spread, with_leader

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
        """Whether the move adds a replica, so that records must be copied."""
        return not {*self.after} <= {*self.before}


def interrupted_moves(topics: Mapping[str, TopicView]) -> list[Move]:
    """Return the moves that are still running under the throttle of an earlier rebalance."""
    return [
        Move(name, each.partition, tuple(it for it in each.replicas if it not in each.adding), each.target)
        for name, topic in topics.items()
        for each in topic.partitions
        if each.adding and each.leader is not None and each.throttle
    ]


def min_insync_after(topic: TopicView, replicas: int | None) -> int:
    """Return a topic's `min_insync` after a change to `replicas`: a majority, if the number is new."""
    if replicas is None or replicas == topic.replicas or is_reserved_name(topic.name):
        return topic.min_insync
    return replicas // 2 + 1


def plan(
    partitions: Mapping[TopicPartition, Sequence[int]],
    racks: Mapping[int, str],
    replicas: int | None = None,
    *,
    only: Collection[str] | None = None,
) -> list[Move]:
    """Return the moves that spread replicas, and then preferred leaders, over the brokers in `racks`.

    The goals are, in this order: a partition's replicas are on as many racks as possible, each topic is
    spread evenly, and the totals are even. Other brokers hold no replicas afterwards.

    Args:
        partitions: The replicas of each partition, the preferred leader first.
        racks: The rack of each broker that may hold replicas.
        replicas: The new replication factor. None keeps each partition's own. Internal topics get at least
            `INTERNAL_REPLICAS_MIN`, and no partition gets more replicas than there are brokers.
        only: The topics that may move, by default all. The others count toward the totals.
    """
    keys = sorted(key for key in partitions if only is None or key.topic in only)
    topics = list(dict.fromkeys(key.topic for key in keys))
    placement = _Placement(partitions, racks)
    for key in keys:
        wanted = replicas or len(partitions[key])
        if is_reserved_name(key.topic):
            wanted = max(wanted, INTERNAL_REPLICAS_MIN)
        placement.set_replica_count(key, min(wanted, len(racks)))
    placement.even_out_replicas(topics)
    placement.even_out_leaders(topics)
    moves = (Move(*key, tuple(partitions[key]), tuple(placement.members[key])) for key in keys)
    return [move for move in moves if move.after != move.before]


class _Placement:
    """The replicas of all partitions while a plan is made. The first of a partition's `members` is its
    preferred leader.
    """

    def __init__(self, partitions: Mapping[TopicPartition, Sequence[int]], racks: Mapping[int, str]) -> None:
        self.members = {key: [one for one in its if one in racks] for key, its in sorted(partitions.items())}
        self._racks = racks
        self._rack_count = len({*racks.values()})
        self._replicas = Spread(racks, self._takers_of_replica)
        self._before = partitions
        self._moves_existing = False
        """Whether replicas that already exist may move, and not only those that the plan adds."""
        # Each broker offers its replicas in a different order. Otherwise all new brokers would get the same
        # partitions, and could not replace each other later.
        replicas = ((key, broker) for key, members in self.members.items() for broker in members)
        for key, broker in sorted(replicas, key=lambda it: crc32(b"%d" % hash((it[0].partition, it[1])))):
            self._replicas.add(key, broker)

    def set_replica_count(self, key: TopicPartition, replicas: int) -> None:
        """Give a partition this many replicas, on as many racks as possible."""
        members = self.members[key]

        def crowding(broker: int) -> tuple[int, bool, tuple[int, int, int]]:
            in_same_rack = sum(self._racks[member] == self._racks[broker] for member in members)
            is_follower = members[:1] != [broker]
            return in_same_rack, is_follower, self._replicas.load(key.topic, broker)

        def lacks_racks() -> bool:
            return len({self._racks[member] for member in members}) < min(replicas, self._rack_count)

        while len(members) < replicas or lacks_racks():
            new = min((broker for broker in self._racks if broker not in members), key=crowding)
            members.append(new)
            self._replicas.add(key, new)
        while len(members) > replicas:
            old = max(members, key=crowding)
            members.remove(old)
            self._replicas.remove(key, old)

    def _takers_of_replica(self, key: TopicPartition, holder: int) -> Iterable[int]:
        """Return the brokers to which a replica can move without leaving its partition on fewer racks."""
        if not self._moves_existing and holder in self._before[key]:
            return ()
        members = self.members[key]
        other_racks = {self._racks[member] for member in members if member != holder}
        shares_rack = self._racks[holder] in other_racks
        return [
            broker
            for broker, rack in self._racks.items()
            if broker not in members and (shares_rack or rack not in other_racks)
        ]

    def even_out_replicas(self, topics: Sequence[str]) -> None:
        """Move replicas of these topics: first the planned ones, which costs no additional copy."""
        for moves_existing in False, True:
            self._moves_existing = moves_existing
            for chain in self._replicas.even_out(topics):
                for key, old, new in chain:
                    self.members[key][self.members[key].index(old)] = new

    def even_out_leaders(self, topics: Iterable[str]) -> None:
        """Reorder the replicas of these topics, which copies nothing."""
        leaders = Spread(self._racks, lambda key, _leader: self.members[key][1:])
        for key, members in self.members.items():
            if members:
                leaders.add(key, members[0])
        for chain in leaders.even_out(topics):
            for key, _old, new in chain:
                self.members[key] = with_leader(self.members[key], new)
