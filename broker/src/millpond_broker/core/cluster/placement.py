"""Decides which brokers hold the partitions of a topic.

The goals are, in this order: the replicas of a partition are on as many different racks as possible; all
brokers hold equally many replicas; all brokers lead equally many partitions; and the partitions of a lost
broker get new leaders on all others. Within one topic, the numbers of replicas and leaders differ by at most
one if all racks have the same size. Other topics are considered only in a tie.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from typing import Final

from millpond_broker.core.metadata.commands import Assignment

COMPARED_MAX: Final = 8
"""How many of the least loaded brokers are compared when placing a replica. In a large cluster, any of them
is suitable.
"""

MOVES_MAX: Final = 1000
"""How many leaderships are moved at most to balance them. Each move examines all partitions."""


def assign(
    racks: Mapping[int, str],
    partitions: int,
    replicas: int,
    *,
    there: Sequence[Assignment] = (),
    load: Mapping[int, int] | None = None,
) -> tuple[Assignment, ...]:
    """Return the replicas of `partitions` additional partitions, the preferred leader first.

    `racks` has all brokers that may hold replicas with their racks, where "" counts as an ordinary rack;
    `there` has the existing partitions of the topic, and `load` the number of partitions that each broker
    leads in other topics.
    """
    assert 1 <= replicas <= len(racks), "checked before placing"
    placement = _Placement(racks, there, load or {})
    members = [placement.place(replicas) for _ in range(partitions)]
    placement.even_out(members)
    return tuple(map(tuple, members))


def _ordered_pair(one: int, other: int) -> tuple[int, int]:
    return (one, other) if one < other else (other, one)


class _Placement:
    """Places the partitions of one topic, counting each broker's replicas and leaderships."""

    def __init__(
        self, racks: Mapping[int, str], there: Iterable[Assignment], load: Mapping[int, int]
    ) -> None:
        ring = sorted(racks)
        self._load = load
        self._held = dict.fromkeys(ring, 0)
        """By broker, the number of its replicas in this topic."""
        self._led = dict.fromkeys(ring, 0)
        """By broker, the number of this topic's partitions that prefer it as leader."""
        self._pairs: Counter[tuple[int, int]] = Counter()
        """How often two brokers hold a partition together, the lower id first. These counts are kept even."""
        self._heirs: Counter[tuple[int, int]] = Counter()
        """By (leader, follower), how often that follower is the first, and so would take over from that
        leader. These counts are kept even too.
        """
        self._brokers: dict[str, list[int]] = {}
        """The brokers of each rack."""
        for broker in ring:
            self._brokers.setdefault(racks[broker], []).append(broker)
        self._rack_held = dict.fromkeys(self._brokers, 0)
        """By rack, the number of its replicas in this topic."""
        for members in there:
            known = [member for member in members if member in self._held]
            for member in known:
                self._held[member] += 1
                self._rack_held[racks[member]] += 1
            self._count_leadership(known)

    def place(self, replicas: int) -> list[int]:
        """Choose the brokers for one more partition, and return them with the preferred leader first."""
        members: list[int] = []
        free = {rack: list(brokers) for rack, brokers in self._brokers.items()}
        used = dict.fromkeys(free, 0)
        while len(members) < replicas:
            # The rack that this partition uses least, and among those the one with the fewest replicas for
            # each broker.
            rack = min(
                (rack for rack, brokers in free.items() if brokers),
                key=lambda rack: (used[rack], self._rack_held[rack] / len(self._brokers[rack]), rack),
            )
            broker = self._next_broker(free[rack], members)
            free[rack].remove(broker)
            used[rack] += 1
            self._rack_held[rack] += 1
            self._held[broker] += 1
            members.append(broker)
        leader = min(members, key=lambda broker: self._leader_cost(broker, members))
        members.remove(leader)
        members.sort(key=lambda broker: (self._heirs[leader, broker], broker))
        members.insert(0, leader)
        self._count_leadership(members)
        return members

    def _next_broker(self, free: Sequence[int], members: Sequence[int]) -> int:
        """Among the brokers with the fewest replicas, return the one that shares the fewest partitions with
        `members`.
        """
        least = min(map(self._held.__getitem__, free))
        candidates = [broker for broker in free if self._held[broker] == least]
        if len(candidates) > COMPARED_MAX:
            # Compare only a few. Where they begin depends on `members`, so that the choice varies.
            start = sum(members) % len(candidates)
            candidates = (candidates[start:] + candidates[:start])[:COMPARED_MAX]
        return min(candidates, key=lambda broker: self._replica_cost(broker, members))

    def _replica_cost(self, broker: int, members: Sequence[int]) -> tuple[int, int, int, int]:
        together = sum(self._pairs[_ordered_pair(one, broker)] for one in members)
        return together, self._led[broker], self._load.get(broker, 0), broker

    def _leader_cost(self, broker: int, members: Sequence[int]) -> tuple[int, int, int, int]:
        heirs = min((self._heirs[broker, other] for other in members if other != broker), default=0)
        return self._led[broker], self._load.get(broker, 0), heirs, broker

    def _count_leadership(self, members: Sequence[int]) -> None:
        """Count a partition's preferred leader, its first follower, and each pair of its brokers."""
        if members:
            self._led[members[0]] += 1
        if len(members) > 1:
            self._heirs[members[0], members[1]] += 1
            self._pairs.update(_ordered_pair(*two) for two in combinations(members, 2))

    def even_out(self, partitions: Sequence[list[int]]) -> None:
        """Reorder the replicas of `partitions` in place, until no broker leads two more than another broker
        to which it could pass a leadership.

        `place` leaves little to do, unless the existing partitions were unbalanced.
        """
        for _ in range(min(len(partitions), MOVES_MAX)):
            if max(self._led.values()) - min(self._led.values()) <= 1:
                return
            if not self._move_one_leadership(partitions):
                return

    def _move_one_leadership(self, partitions: Sequence[list[int]]) -> bool:
        """Pass one leadership from a busy broker to one that leads at least two fewer. Return False if there
        is no such pair.

        The two need not share a partition. A breadth-first search finds a chain of brokers, of which each
        hands a partition to the next, so that only the counts of the first and the last change.
        """
        numbers_by_leader: dict[int, list[int]] = {}
        for number, members in enumerate(partitions):
            numbers_by_leader.setdefault(members[0], []).append(number)
        for start in sorted(numbers_by_leader, key=lambda broker: -self._led[broker]):
            # For each broker that was reached: the previous one in the chain, and the partition that it hands
            # on.
            reached_from: dict[int, tuple[int, int]] = {}
            queue = deque([start])
            while queue:
                broker = queue.popleft()
                if self._led[broker] <= self._led[start] - 2:
                    self._move_leaderships_along_path(partitions, start, broker, reached_from)
                    return True
                for number in numbers_by_leader.get(broker, ()):
                    for follower in partitions[number][1:]:
                        if follower != start and follower not in reached_from:
                            reached_from[follower] = broker, number
                            queue.append(follower)
        return False

    def _move_leaderships_along_path(
        self,
        partitions: Sequence[list[int]],
        start: int,
        end: int,
        reached_from: Mapping[int, tuple[int, int]],
    ) -> None:
        broker = end
        while broker != start:
            previous, number = reached_from[broker]
            members = partitions[number]
            position = members.index(broker)
            members[0], members[position] = members[position], members[0]
            broker = previous
        self._led[start] -= 1
        self._led[end] += 1
