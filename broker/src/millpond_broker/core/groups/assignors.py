"""Which member of a group reads which partition: the three assignors (rule G5).

An assignor is a function of the members' subscriptions, how many partitions each topic has, and where
partitions are now. Its result depends on nothing else, not even on the order in which a set is iterated.

A group uses the assignor that its members have asked for.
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
    """Group topics into pools by their subscribers. A topic without subscribers is in no pool.

    Members with equal subscriptions form a team. A team may have hundreds of members, and is examined once.
    """
    team_by_topics: dict[frozenset[str], list[str]] = {}
    for member in sorted(subscriptions):
        team_by_topics.setdefault(frozenset(subscriptions[member]), []).append(member)
    teams = list(team_by_topics.values())

    teams_by_topic: dict[str, list[int]] = {topic: [] for topic in partitions}
    for team, topics in enumerate(team_by_topics):
        for topic in topics:
            if topic in teams_by_topic:
                teams_by_topic[topic].append(team)

    pool_by_teams: dict[tuple[int, ...], int] = {}
    pool_by_topic: dict[str, int] = {}
    for topic, subscribed_teams in teams_by_topic.items():
        if subscribed_teams:
            pool_by_topic[topic] = pool_by_teams.setdefault(tuple(subscribed_teams), len(pool_by_teams))
    members = [sorted(chain.from_iterable(teams[team] for team in of_pool)) for of_pool in pool_by_teams]
    return Pools(members, pool_by_topic)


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

    def __init__(self, pools: Pools, subscriptions: Mapping[str, Collection[str]]) -> None:
        self._pools = pools
        self._members = sorted(subscriptions)
        self._load = dict.fromkeys(self._members, 0)
        """How many partitions each member has."""
        self._held: dict[str, dict[int, list[Partition]]] = {member: {} for member in self._members}
        """Each member's partitions, by pool. The newest come last, and are the first to move again."""
        self._free: list[list[Partition]] = [[] for _ in pools.members]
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
        unfinished = dict.fromkeys(self._members)
        average = sum(self._load.values()) // max(1, len(self._load))
        while unfinished and self._visits < VISITS_MAX:
            source = max(unfinished, key=self._load.__getitem__)
            least_load = min(self._load.values())
            if self._load[source] - least_load < 2:
                return
            reached = self._reachable_members(source, least_load)
            target = min(reached, key=self._load.__getitem__)
            if self._load[source] - self._load[target] < 2:
                for member in reached:
                    unfinished.pop(member, None)
                continue
            # Move as many partitions at once as leave the source above the average, and the target not
            # above it. That many have to move anyway.
            count = max(1, min(self._load[source] - average - 1, average - self._load[target]))
            self._move_along_path(reached, target, count)

    def _reachable_members(self, source: str, least_load: int) -> dict[str, tuple[str, int]]:
        """Find the members that a partition of `source` can reach, breadth first, starting with `source`.

        Each member maps to its predecessor on the path, and to the pool of the partition that would move
        between the two. `source` is its own predecessor. The search stops at a member with the least load.
        """
        reached = {source: (source, -1)}
        queue = [source]
        seen_pools = set()
        for member in queue:  # the queue grows during the loop
            for pool, held in self._held[member].items():
                if not held or pool in seen_pools:
                    continue
                seen_pools.add(pool)
                self._visits += len(self._pools.members[pool])
                for other in self._pools.members[pool]:
                    if other not in reached:
                        reached[other] = (member, pool)
                        if self._load[other] == least_load:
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
        while True:
            giver, pool = reached[receiver]
            if giver == receiver:  # the beginning of the path
                break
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
    pools = group_into_pools(subscriptions, partitions)
    plan: Plan = {}
    for topic, pool in pools.by_topic.items():
        members = pools.members[pool]
        size, remainder = divmod(partitions[topic], len(members))
        first = 0
        for place, member in enumerate(members):
            end = first + size
            if place < remainder:
                end += 1
            plan.update(((topic, number), member) for number in range(first, end))
            first = end
    return plan


def round_robin(
    subscriptions: Mapping[str, Collection[str]],
    partitions: Mapping[str, int],
    _current: Mapping[Partition, str],
) -> Plan:
    """Deal partitions out round robin, across all topics that have the same subscribers."""
    pools = group_into_pools(subscriptions, partitions)
    dealt = [0] * len(pools.members)
    plan: Plan = {}
    for topic, pool in pools.by_topic.items():
        members = pools.members[pool]
        for number in range(partitions[topic]):
            plan[topic, number] = members[dealt[pool] % len(members)]
            dealt[pool] += 1
    return plan


DEFAULT: Final = "balanced"
ASSIGNORS: Final[Mapping[str, Assignor]] = MappingProxyType(
    {DEFAULT: balanced, "range": ranges, "round-robin": round_robin}
)
"""The assignors, by the name that members request."""
