"""Which replicas move when brokers come and go."""

from __future__ import annotations

from collections import Counter

import pytest

from millpond._core.admin.rebalance import plan
from millpond.wire.records.record import TopicPartition


def placed(count: int, brokers: int, replicas: int) -> dict[TopicPartition, tuple[int, ...]]:
    """Partitions on brokers 1 to `brokers`, in turn."""
    return {
        TopicPartition("t", number): tuple(1 + (number + k) % brokers for k in range(replicas))
        for number in range(count)
    }


def after(
    partitions: dict[TopicPartition, tuple[int, ...]], racks: dict[int, str], replicas: int | None = None
) -> tuple[dict[TopicPartition, tuple[int, ...]], int]:
    """The partitions after the moves, and how many replicas were copied."""
    moves = plan(partitions, racks, replicas)
    found = partitions | {TopicPartition(move.topic, move.partition): move.after for move in moves}
    return found, sum(len({*move.after} - {*move.before}) for move in moves)


def spread(partitions: dict[TopicPartition, tuple[int, ...]]) -> tuple[int, int]:
    """By how much the brokers differ, in replicas and in leaders."""
    held = Counter(broker for members in partitions.values() for broker in members)
    led = Counter(members[0] for members in partitions.values())
    return max(held.values()) - min(held.values()), max(led.values()) - min(led[broker] for broker in held)


def test_nothing_moves_where_all_is_even() -> None:
    assert plan(placed(12, 3, 3), dict.fromkeys((1, 2, 3), "")) == []


@pytest.mark.parametrize(("old", "new", "least"), [(3, 5, 24), (3, 4, 15), (5, 6, 10)])
def test_new_brokers_get_their_share_and_no_more_moves(old: int, new: int, least: int) -> None:
    partitions, copied = after(placed(20, old, 3), dict.fromkeys(range(1, new + 1), ""))
    assert copied == least
    assert spread(partitions) <= (1, 1)
    assert all(len({*members}) == 3 for members in partitions.values())


def test_a_broker_that_leaves_loses_everything_and_nothing_else_moves() -> None:
    before = placed(20, 4, 3)
    partitions, copied = after(before, dict.fromkeys((1, 3, 4), ""))
    assert copied == sum(2 in members for members in before.values())
    assert all({*members} == {1, 3, 4} for members in partitions.values())


def test_one_replica_becomes_three() -> None:
    partitions, copied = after(placed(6, 1, 1), dict.fromkeys((1, 2, 3), ""), replicas=3)
    assert copied == 12
    assert spread(partitions) == (0, 0)


def test_replicas_are_on_as_many_racks_as_there_are() -> None:
    racks = {1: "a", 2: "a", 3: "b", 4: "b", 5: "c"}
    partitions, _ = after(placed(15, 2, 2), racks, replicas=3)
    assert all(len({racks[broker] for broker in members}) == 3 for members in partitions.values())


def test_fewer_brokers_than_replicas_keep_what_fits() -> None:
    partitions, copied = after(placed(4, 3, 3), {1: "", 2: ""})
    assert copied == 0
    assert all({*members} == {1, 2} for members in partitions.values())


def test_new_brokers_get_a_share_of_each_topic_and_not_only_of_the_first() -> None:
    sizes = {"__groups": 16, "__queues": 16, "emails": 6, "orders": 12}
    before = {TopicPartition(name, n): [1, 2, 3] for name, size in sizes.items() for n in range(size)}
    racks = {first + step: f"machine-{first}" for first in (1, 2, 3) for step in (0, 1000)}
    after = before | {TopicPartition(move.topic, move.partition): move.after for move in plan(before, racks)}
    for name, size in sizes.items():
        held = Counter(broker for key, members in after.items() if key.topic == name for broker in members)
        assert held == dict.fromkeys(racks, size // 2), name
