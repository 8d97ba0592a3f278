"""Which member of a group reads which partition: the three assignors (rule G5).

An assignor is a function of the members' subscriptions, how many partitions each topic has, and where
partitions are now. Its result depends on nothing else, not even on the order in which a set is iterated.

`rebalance.py` calls the assignor that the group's members have asked for.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import chain
from types import MappingProxyType
from typing import Final, NamedTuple

Partition = tuple[str, int]
"""A topic id and a partition number."""
Plan = dict[Partition, str]
"""The member for each partition that has a subscriber."""
Assignor = Callable[[Mapping[str, Collection[str]], Mapping[str, int], Mapping[Partition, str]], Plan]
"""Arguments: topic ids by member, partition counts by topic id, and the current member of each partition."""


VISITS_MAX: Final = 500_000
"""The most members that `balanced` visits while it evens out loads, which takes about 50 ms.

Only a group with hundreds of members that all subscribe to different topics needs more. Its loads then stay
less even than they could be.
"""


class Pools(NamedTuple):
    """Topics grouped into pools, which are numbered from 0.

    The topics of a pool have the same subscribers, so its partitions are interchangeable.
    """

    members: Sequence[Sequence[str]]
    """The sorted members of each pool."""
    by_topic: Mapping[str, int]
    """The pool of each topic, in the order in which the assignor was given the topics."""


def group_into_pools(subscriptions: Mapping[str, Collection[str]], partitions: Mapping[str, int]) -> Pools:
    """Group topics into pools by their subscribers.

    Members with equal subscriptions, of which there may be hundreds, are examined once.
    """
    alike: dict[frozenset[str], list[str]] = {}
    for member in sorted(subscriptions):
        alike.setdefault(frozenset(subscriptions[member]), []).append(member)
    teams = list(alike.values())
    interested: dict[str, list[int]] = {topic: [] for topic in partitions}
    for team, topics in enumerate(alike):
        for topic in topics:
            if topic in interested:
                interested[topic].append(team)
    numbers: dict[tuple[int, ...], int] = {}
    by_topic = {
        topic: numbers.setdefault(tuple(of_topic), len(numbers))
        for topic, of_topic in interested.items()
        if of_topic
    }
    members = [sorted(chain.from_iterable(teams[team] for team in of_pool)) for of_pool in numbers]
    return Pools(members, by_topic)


def balanced(
    subscriptions: Mapping[str, Collection[str]],
    partitions: Mapping[str, int],
    current: Mapping[Partition, str],
) -> Plan:
    """Assign so that loads differ by at most one partition, moving as few partitions as possible.

    If members subscribe to different topics, the loads are as even as the subscriptions allow, and few
    partitions move, not always the fewest.
    """
    balance = _BalancedAssignment(group_into_pools(subscriptions, partitions), subscriptions)
    balance.keep_current(partitions, current)
    balance.assign_free_partitions()
    balance.even_out()
    return balance.plan()


class _BalancedAssignment:
    """The working state of the `balanced` assignor."""

    def __init__(self, of: Pools, subscriptions: Mapping[str, Collection[str]]) -> None:
        self._pools = of
        self._members = sorted(subscriptions)
        self._load = dict.fromkeys(self._members, 0)
        """How many partitions each member has."""
        self._held: dict[str, dict[int, list[Partition]]] = {member: {} for member in self._members}
        """Each member's partitions, by pool. The newest come last, and are the first to move again."""
        self._free: list[list[Partition]] = [[] for _ in of.members]
        """By pool, the partitions that `keep_current` could not leave where they were."""
        self._visits = 0

    def keep_current(self, partitions: Mapping[str, int], current: Mapping[Partition, str]) -> None:
        """Keep partitions where they are, unless their member left or no longer subscribes to the topic."""
        may_read = [frozenset(members) for members in self._pools.members]
        for topic, pool in self._pools.by_topic.items():
            for number in range(partitions[topic]):
                partition = (topic, number)
                member = current.get(partition)
                if member in may_read[pool]:
                    assert member is not None, "None subscribes to nothing"
                    self._add_partitions(member, pool, [partition])
                else:
                    self._free[pool].append(partition)

    def assign_free_partitions(self) -> None:
        """Give each free partition to the least loaded member, starting with pools that have few members."""
        for pool in sorted(range(len(self._free)), key=lambda pool: (len(self._pools.members[pool]), pool)):
            heap = [(self._load[member], member) for member in self._pools.members[pool]]
            heapq.heapify(heap)
            for partition in self._free[pool]:
                load, member = heap[0]
                self._add_partitions(member, pool, [partition])
                heapq.heapreplace(heap, (load + 1, member))

    def even_out(self) -> None:
        """Move partitions from the most loaded member to the least loaded one that subscriptions allow.

        A move may pass through other members: A gives a partition to B, and B gives one of another pool to C.
        If no member that can be reached has at least two partitions less, then the loaded member and all
        those members are finished: no later move touches them.
        """
        todo = dict.fromkeys(self._members)
        level = sum(self._load.values()) // max(1, len(self._load))
        while todo and self._visits < VISITS_MAX:
            source = max(todo, key=self._load.__getitem__)
            least = min(self._load.values())
            if self._load[source] - least < 2:
                return
            reached = self._reachable_members(source, least)
            target = min(reached, key=self._load.__getitem__)
            if self._load[source] - self._load[target] < 2:
                for member in reached:
                    todo.pop(member, None)
                continue
            # Move as many partitions at once as leave the source above the average, and the target not
            # above it. That many have to move anyway.
            count = max(1, min(self._load[source] - level - 1, level - self._load[target]))
            self._move_along_path(reached, target, count)

    def _reachable_members(self, source: str, least: int) -> dict[str, tuple[str, int]]:
        """Find the members that a partition of `source` can reach, breadth first, starting with `source`.

        Each member maps to its predecessor on the path, and to the pool of the partition that would move
        between the two. `source` is its own predecessor. The search stops at a member with the least load.
        """
        reached = {source: (source, -1)}
        queue = [source]
        seen = set()
        for member in queue:  # the queue grows during the loop
            for pool, held in self._held[member].items():
                if not held or pool in seen:
                    continue
                seen.add(pool)
                self._visits += len(self._pools.members[pool])
                for other in self._pools.members[pool]:
                    if other not in reached:
                        reached[other] = (member, pool)
                        if self._load[other] == least:
                            return reached
                        queue.append(other)
        return reached

    def _move_along_path(self, reached: Mapping[str, tuple[str, int]], target: str, count: int) -> None:
        """Move up to `count` partitions over each step of the path that `_reachable_members` found to
        `target`.

        Only the loads of the path's first and last member change.
        """
        steps = []
        receiver = target
        while reached[receiver][0] != receiver:
            giver, pool = reached[receiver]
            steps.append((giver, receiver, pool))
            receiver = giver
        count = min(count, *(len(self._held[giver][pool]) for giver, _, pool in steps))
        for giver, receiver, pool in steps:
            held = self._held[giver][pool]
            moving = held[-count:]
            del held[-count:]
            self._load[giver] -= count
            self._add_partitions(receiver, pool, moving)

    def _add_partitions(self, member: str, pool: int, partitions: Collection[Partition]) -> None:
        self._held[member].setdefault(pool, []).extend(partitions)
        self._load[member] += len(partitions)

    def plan(self) -> Plan:
        """Return the resulting assignment."""
        return {
            partition: member
            for member, by_pool in self._held.items()
            for held in by_pool.values()
            for partition in held
        }


def ranges(
    subscriptions: Mapping[str, Collection[str]],
    partitions: Mapping[str, int],
    _current: Mapping[Partition, str],
) -> Plan:
    """Assign each member a contiguous range of every topic's partitions.

    In topics with the same subscribers, equal partition numbers go to the same member, so that it can join
    the topics. If a topic does not divide evenly, the first members get one more partition.
    """
    of = group_into_pools(subscriptions, partitions)
    plan: Plan = {}
    for topic, pool in of.by_topic.items():
        members = of.members[pool]
        size, larger = divmod(partitions[topic], len(members))
        first = 0
        for place, member in enumerate(members):
            end = first + size + (place < larger)
            plan.update(((topic, number), member) for number in range(first, end))
            first = end
    return plan


def round_robin(
    subscriptions: Mapping[str, Collection[str]],
    partitions: Mapping[str, int],
    _current: Mapping[Partition, str],
) -> Plan:
    """Deal partitions out round robin, across all topics that have the same subscribers."""
    of = group_into_pools(subscriptions, partitions)
    dealt = [0] * len(of.members)
    plan: Plan = {}
    for topic, pool in of.by_topic.items():
        members = of.members[pool]
        for number in range(partitions[topic]):
            plan[topic, number] = members[dealt[pool] % len(members)]
            dealt[pool] += 1
    return plan


DEFAULT: Final = "balanced"
ASSIGNORS: Final[Mapping[str, Assignor]] = MappingProxyType(
    {DEFAULT: balanced, "range": ranges, "round-robin": round_robin}
)
"""The assignors, by the name that members request."""
