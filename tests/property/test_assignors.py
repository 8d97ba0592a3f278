"""The assignors of consumer groups: rule G5, for any group, beside a search through every possible plan."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from itertools import product
from typing import NamedTuple

import pytest

from millpond_broker.core.groups import assignors
from millpond_broker.core.groups.assignors import ASSIGNORS, balanced

SEEDS = 300


class Group:
    """Some members, topics, and an earlier assignment, part of which no longer fits."""

    def __init__(self, seed, *, members=12, topics=6, partitions=12, is_uniform):
        draw = random.Random(seed)
        names = [f"m{number}" for number in range(draw.randint(1, members))]
        self.partitions = {
            f"t{number}": draw.randint(1, partitions) for number in range(draw.randint(1, topics))
        }
        all_topics = list(self.partitions)
        self.subscriptions = {
            name: frozenset(
                all_topics if is_uniform else draw.sample(all_topics, draw.randint(0, len(all_topics)))
            )
            for name in names
        }
        self.current = {
            (topic, number): draw.choice([*names, "gone"])
            for topic, count in self.partitions.items()
            for number in range(count)
            if draw.random() < 0.8
        }

    def plan(self, assignor=None):
        return (assignor or balanced)(self.subscriptions, self.partitions, self.current)

    def readable(self):
        """The members that may have each partition, without those that none may have."""
        readers = {
            (topic, number): [name for name, topics in self.subscriptions.items() if topic in topics]
            for topic, count in self.partitions.items()
            for number in range(count)
        }
        return {partition: names for partition, names in readers.items() if names}

    def moves(self, plan):
        """Partitions that are taken from a member that could keep them."""
        kept = self.readable()
        return sum(
            plan[partition] != member
            for partition, member in self.current.items()
            if member in kept.get(partition, ())
        )

    def loads(self, plan):
        count = Counter(plan.values())
        return sorted(count[member] for member in self.subscriptions)


def check_whole(group, plan):
    readable = group.readable()
    assert plan.keys() == readable.keys(), "every partition that has a subscriber has one member"
    assert all(member in readable[partition] for partition, member in plan.items()), "which subscribes to it"


def check_balanced(group, plan):
    loads = group.loads(plan)
    assert loads[-1] - loads[0] <= 1, "members are at most one partition apart"


def check_fewest_moves(group, plan):
    """Those with the most may keep the one that is left over: no plan that is balanced keeps more."""
    readable = group.readable()
    held = Counter(member for partition, member in group.current.items() if member in readable[partition])
    size, larger = divmod(len(plan), len(group.subscriptions))
    had = sorted((held[member] for member in group.subscriptions), reverse=True)
    kept = sum(min(count, size + (place < larger)) for place, count in enumerate(had))
    assert group.moves(plan) == held.total() - kept, "no partition moves without need"


def check_deterministic(group, plan):
    """Whatever the order in which members and partitions are stored."""
    draw = random.Random(1)
    members, current = list(group.subscriptions), list(group.current)
    draw.shuffle(members)
    draw.shuffle(current)
    subscriptions = {
        name: draw.sample(sorted(topics), len(topics))
        for name in members
        for topics in [group.subscriptions[name]]
    }
    again = balanced(subscriptions, group.partitions, {of: group.current[of] for of in current})
    assert again == plan, "the same input gives the same plan"


def check_against_search(group, plan):
    """Loads are as even as subscriptions allow: no plan has a smaller sum of squares."""
    readable = group.readable()
    plans = [dict(zip(readable, members, strict=True)) for members in product(*readable.values())]
    least = min(sum(load**2 for load in group.loads(possible)) for possible in plans)
    assert sum(load**2 for load in group.loads(plan)) == least, "no plan is more even"


def judge_uniform(seeds=SEEDS):
    for seed in range(seeds):
        group = Group(seed, is_uniform=True)
        plan = group.plan()
        for check in (check_whole, check_balanced, check_fewest_moves, check_deterministic):
            check(group, plan)


def judge_mixed(seeds=SEEDS):
    for seed in range(seeds):
        group = Group(seed, is_uniform=False)
        plan = group.plan()
        check_whole(group, plan)
        check_deterministic(group, plan)
        small = Group(seed, members=3, topics=3, partitions=2, is_uniform=False)
        check_against_search(small, small.plan())


def test_balanced_is_whole_even_and_moves_as_little_as_possible():
    """Rule G5."""
    judge_uniform()


def test_balanced_is_as_even_as_different_subscriptions_allow():
    """Rule G5."""
    judge_mixed()


def test_few_partitions_move_between_members_with_different_subscriptions():
    """Rule G5: not always the fewest, but at most a tenth more over many groups."""
    moved = fewest = 0
    for seed in range(100):
        group = Group(seed, members=3, topics=3, partitions=2, is_uniform=False)
        plan, readable = group.plan(), group.readable()
        plans = [dict(zip(readable, members, strict=True)) for members in product(*readable.values())]
        moved += group.moves(plan)
        fewest += min(
            group.moves(possible) for possible in plans if group.loads(possible) == group.loads(plan)
        )
    assert fewest <= moved <= 1.1 * fewest


@pytest.mark.parametrize("name", ["range", "round-robin"])
def test_the_other_assignors_depend_on_members_and_topics_only(name):
    """Rule G5."""
    for seed in range(SEEDS):
        group = Group(seed, is_uniform=seed % 2 == 0)
        plan = group.plan(ASSIGNORS[name])
        check_whole(group, plan)
        group.current = {}
        group.subscriptions = dict(reversed(group.subscriptions.items()))
        assert group.plan(ASSIGNORS[name]) == plan


def test_range_gives_equal_numbers_of_equal_topics_to_one_member():
    """Rule G5: so that it can join them."""
    plan = ASSIGNORS["range"](dict.fromkeys("abc", ("t", "u")), {"t": 7, "u": 7}, {})
    assert [plan["t", number] for number in range(7)] == list("aaabbcc")
    assert all(plan["t", number] == plan["u", number] for number in range(7))


def test_round_robin_goes_on_from_topic_to_topic():
    """Rule G5."""
    plan = ASSIGNORS["round-robin"](dict.fromkeys("abc", ("t", "u")), {"t": 2, "u": 3}, {})
    assert list(plan.values()) == list("abcab")


def test_a_large_group_is_evened_out_within_the_limit(monkeypatch):
    """200 members, 1,000 partitions that one of them has, and no two members with the same topics."""
    draw = random.Random(1)
    topics = [f"t{number}" for number in range(1000)]
    subscriptions = {f"m{number}": draw.sample(topics, 300) for number in range(1, 200)}
    subscriptions["m0"] = topics
    limit = assignors.VISITS_MAX
    group_plan = balanced(
        subscriptions, dict.fromkeys(topics, 1), dict.fromkeys(((t, 0) for t in topics), "m0")
    )
    assert set(Counter(group_plan.values()).values()) == {5}
    monkeypatch.setattr(assignors, "VISITS_MAX", 0)
    unfinished = balanced(
        subscriptions, dict.fromkeys(topics, 1), dict.fromkeys(((t, 0) for t in topics), "m0")
    )
    assert unfinished.keys() == group_plan.keys(), f"still whole if {limit} visits are not enough"


# --- planted bugs --------------------------------------------------------------------------------------


def does_not_even_out(self):
    """Members that join get nothing."""


def forgets_where_partitions_are(self, partitions, current):
    _keep(self, partitions, {})


def keeps_topics_that_the_member_unsubscribed_from(self, partitions, current):
    _keep(self, partitions, {})
    for pool, free in enumerate(self._free):
        for partition in [partition for partition in free if current.get(partition) in self._load]:
            free.remove(partition)
            self._add_partitions(current[partition], pool, [partition])


def moves_by_way_of_everybody(self, reached, target, count):
    """Half of what a member has goes at once, and some of it has to come back."""
    source = next(iter(reached))
    _move(self, reached, target, max(count, (self._load[source] - self._load[target]) // 2))


def loses_what_is_left_over(self):
    plan = _plan(self)
    return dict(list(plan.items())[:-1])


def follows_the_order_of_the_members(subscriptions, partitions):
    of = _pools(subscriptions, partitions)
    return of._replace(members=[[name for name in subscriptions if name in pool] for pool in of.members])


_keep = assignors._BalancedAssignment.keep_current
_give = assignors._BalancedAssignment._add_partitions
_move = assignors._BalancedAssignment._move_along_path
_plan = assignors._BalancedAssignment.plan

_pools = assignors.group_into_pools


class Bug(NamedTuple):
    """`named`: what the judge says about it."""

    owner: object
    name: str
    instead: Callable
    judge: Callable
    named: str


BUGS = [
    Bug(
        assignors._BalancedAssignment,
        "even_out",
        does_not_even_out,
        judge_uniform,
        "at most one partition apart",
    ),
    Bug(
        assignors._BalancedAssignment,
        "keep_current",
        forgets_where_partitions_are,
        judge_uniform,
        "moves without need",
    ),
    Bug(
        assignors._BalancedAssignment,
        "_move_along_path",
        moves_by_way_of_everybody,
        judge_uniform,
        "moves without need",
    ),
    Bug(assignors._BalancedAssignment, "plan", loses_what_is_left_over, judge_uniform, "has one member"),
    Bug(
        assignors, "group_into_pools", follows_the_order_of_the_members, judge_uniform, "gives the same plan"
    ),
    Bug(
        assignors._BalancedAssignment,
        "keep_current",
        keeps_topics_that_the_member_unsubscribed_from,
        judge_mixed,
        "which subscribes to it",
    ),
    Bug(assignors._BalancedAssignment, "even_out", does_not_even_out, judge_mixed, "no plan is more even"),
]


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.instead.__name__)
@pytest.mark.planted
def test_a_planted_bug_is_found_by_name(bug, monkeypatch, begin_search):
    monkeypatch.setattr(bug.owner, bug.name, bug.instead)
    begin_search((bug.owner, bug.name))
    with pytest.raises(AssertionError, match=bug.named):
        bug.judge()
