"""Plans of `cluster rebalance` for random clusters that grow, shrink and change their replication factor."""

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import product
from random import Random

import pytest

from millpond._core.admin.rebalance import plan
from millpond.wire.records.record import TopicPartition

Layout = dict[TopicPartition, tuple[int, ...]]
SEEDS = range(60)
RACKS = ("a", "aaa", "aaaa", "aaaaa", "aaaaaaa", "abc", "abab", "abcabc", "abcde", "abcabcabc")
"""Equally large racks, one letter for each broker."""
UNEQUAL_RACKS = ("aab", "aaab", "aabbc", "aaaabc", "aabbbcd")


def racks_of(letters: str) -> dict[int, str]:
    return dict(enumerate(letters, 1))


def random_layout(random: Random, brokers: int, replicas: int | None = None) -> Layout:
    """Topics that are scattered, or crowded on the same brokers. By default their replica counts differ."""
    layout = {}
    for name in ("__groups", "a", "b", "c", "d", "e", "f", "g")[: random.randint(1, 8)]:
        count = min(brokers, replicas or random.randint(1, 4))
        crowded = random.choice((None, tuple(random.sample(range(1, brokers + 1), count))))
        for number in range(random.choice((1, 1, 2, 3, 5, 12, 16, 31))):
            layout[TopicPartition(name, number)] = crowded or tuple(
                random.sample(range(1, brokers + 1), count)
            )
    return layout


def rebalanced(before: Layout, racks: dict[int, str], replicas: int | None = None, **options) -> Layout:
    """Apply a plan, and check that a second one is empty."""
    moves = plan(before, racks, replicas, **options)
    after = before | {TopicPartition(move.topic, move.partition): move.after for move in moves}
    assert plan(after, racks, replicas, **options) == []
    return after


def check_replicas(before: Layout, after: Layout, racks: dict[int, str], replicas: int | None) -> None:
    for key, members in after.items():
        wanted = max(replicas or len(before[key]), 3 if key.topic == "__groups" else 1)
        assert len(members) == len({*members}) == min(wanted, len(racks))
        assert len({racks[broker] for broker in members}) == min(len(members), len({*racks.values()}))


def by_topic(layout: Layout) -> list[list[tuple[int, ...]]]:
    topics = defaultdict(list)
    for key, members in layout.items():
        topics[key.topic].append(members)
    return list(topics.values())


def gaps(partitions, brokers) -> tuple[int, int]:
    """By how much these brokers differ in replicas, and in preferred leaders."""
    held = [sum(broker in members for members in partitions) for broker in brokers]
    led = [sum(broker == members[0] for members in partitions) for broker in brokers]
    return max(held) - min(held), max(led) - min(led)


def check_even(layout: Layout, racks: dict[int, str]) -> None:
    for partitions in by_topic(layout):
        assert max(gaps(partitions, racks)) <= 1
    replica_gap, leader_gap = gaps(layout.values(), racks)
    assert replica_gap <= 1
    # A topic with fewer replicas than the others may leave too little choice of leaders.
    assert leader_gap <= 1 or len({*map(len, layout.values())}) > 1


@pytest.mark.parametrize("seed", SEEDS)
def test_each_topic_and_the_totals_are_even_after_any_change_of_brokers(seed: int) -> None:
    random = Random(seed)
    for letters in RACKS:
        racks = racks_of(letters)
        before = random_layout(random, random.randint(1, len(racks) + 2))  # brokers join, or are left out
        replicas = random.choice((None, random.randint(1, len(racks))))
        after = rebalanced(before, racks, replicas)
        check_replicas(before, after, racks, replicas)
        check_even(after, racks)


@pytest.mark.parametrize("seed", SEEDS)
def test_one_broker_grows_to_three_and_five_and_loses_one(seed: int) -> None:
    random = Random(seed)
    layout = random_layout(random, 1)
    five = racks_of("aaaaa")
    four = dict.fromkeys(random.sample(sorted(five), 4), "a")
    for racks, replicas in (racks_of("aaa"), 3), (five, None), (four, None):
        before, layout = layout, rebalanced(layout, racks, replicas)
        check_replicas(before, layout, racks, 3)
        check_even(layout, racks)
        if racks is five:
            assert all({*members} - {*before[key]} <= {4, 5} for key, members in layout.items()), "no detour"


@pytest.mark.parametrize("seed", SEEDS)
def test_with_unequal_racks_the_brokers_of_each_rack_are_even(seed: int) -> None:
    random = Random(seed)
    for letters in UNEQUAL_RACKS:
        racks = racks_of(letters)
        before = random_layout(random, random.randint(1, len(racks) + 1))
        replicas = random.choice((None, random.randint(1, len(racks))))
        after = rebalanced(before, racks, replicas)
        check_replicas(before, after, racks, replicas)
        for rack, partitions in product(letters, (*by_topic(after), after.values())):
            assert gaps(partitions, [broker for broker in racks if racks[broker] == rack])[0] <= 1


@pytest.mark.parametrize("seed", SEEDS)
def test_no_choice_of_leaders_is_more_even_than_the_planned_one(seed: int) -> None:
    random = Random(seed)
    racks = racks_of(random.choice(("aaaa", *UNEQUAL_RACKS)))
    keys = [TopicPartition(random.choice("abc"), number) for number in range(7)]
    after = rebalanced(
        {key: tuple(random.sample(sorted(racks), random.randint(1, 3))) for key in keys}, racks
    )

    def unevenness(leaders: tuple[int, ...]) -> tuple[int, int]:
        in_topics = Counter((key.topic, leader) for key, leader in zip(after, leaders, strict=True))
        return sum(n * n for n in in_topics.values()), sum(n * n for n in Counter(leaders).values())

    planned = tuple(members[0] for members in after.values())
    assert unevenness(planned) == min(map(unevenness, product(*after.values())))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_plan_for_one_topic_spreads_it_and_moves_no_other(seed: int) -> None:
    random = Random(seed)
    racks = racks_of(random.choice(RACKS))
    before = random_layout(random, len(racks) + 1)
    chosen = {TopicPartition("chosen", number): (1,) for number in range(random.randint(1, 20))}
    replicas = random.randint(1, len(racks))
    after = rebalanced(before | chosen, racks, replicas, only=["chosen"])
    assert after.items() >= before.items()
    check_replicas(chosen, {key: after[key] for key in chosen}, racks, replicas)
    assert max(gaps([after[key] for key in chosen], racks)) <= 1
