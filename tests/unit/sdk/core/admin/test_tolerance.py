"""How many broker failures a cluster survives, and what weakens that."""

from __future__ import annotations

from itertools import combinations
from random import Random

import pytest

from millpond._core.admin.tolerance import fault_tolerance
from millpond._core.cluster_view import BrokerView, PartitionView, TopicView


def brokers(count: int, voters: int, down: tuple[int, ...] = (), racks: str = "") -> list[BrokerView]:
    return [
        BrokerView(n, "", racks[n - 1 : n], "fenced" if n in down else "running", 1, "", voter=n <= voters)
        for n in range(1, count + 1)
    ]


def topic(name="t", replicas=(1, 2, 3), isr=None, elr=(), min_insync=2, **config: str) -> TopicView:
    isr = replicas if isr is None else isr
    partition = PartitionView(0, isr[0] if isr else None, 0, 0, replicas, isr, elr)
    return TopicView(name, b"", (partition,), len(replicas), min_insync, config)


@pytest.mark.parametrize(
    ("cluster", "topics", "writes", "records"),
    [
        (brokers(1, 1), [topic(replicas=(1,), min_insync=1)], 0, 0),
        (brokers(3, 3), [], 1, 2),
        (brokers(3, 3), [topic()], 1, 2),
        (brokers(3, 1), [topic()], 0, 0),
        (brokers(3, 2), [topic()], 0, 1),
        (brokers(3, 3), [topic(min_insync=3)], 0, 2),
        (brokers(3, 3), [topic(), topic("__groups", isr=(1, 2))], 0, 1),
        (brokers(3, 3), [topic(isr=(1,), elr=(2,))], 0, 1),
        (brokers(3, 3, down=(3,)), [topic(replicas=(3,), isr=(), elr=(3,))], 0, 0),
        (brokers(5, 3, down=(1,)), [topic(replicas=(3, 4, 5))], 0, 1),
        (brokers(5, 5), [topic(replicas=(1, 2, 3, 4, 5), min_insync=3)], 2, 4),
    ],
)
def test_the_weakest_partition_or_the_voters_decide(cluster, topics, writes, records) -> None:
    found = fault_tolerance(cluster, topics)
    assert (found.writes, found.records) == (writes, records)


def test_an_unreachable_broker_counts_as_failed_before_it_is_fenced() -> None:
    found = fault_tolerance(brokers(3, 3), [topic("__groups"), topic("t"), topic("u", min_insync=1)], {2})
    assert (found.writes, found.records, found.fragile_topics) == (0, 1, ("t", "__groups"))


def test_no_broker_is_spare_while_one_cannot_connect_to_another() -> None:
    found = fault_tolerance(brokers(3, 3), [topic()], has_broken_link=True)
    assert (found.writes, found.spare_voters, found.records) == (0, 0, 2)


@pytest.mark.parametrize("seed", range(50))
def test_the_numbers_are_those_found_by_trying_every_set_of_failures(seed: int) -> None:
    random = Random(seed)
    ids = range(1, 7)
    voters = set(ids[: random.randint(1, 6)])
    topics = []
    for name in "ab":
        replicas = tuple(random.sample(ids, random.randint(2, 6)))
        isr = replicas[random.randint(0, 1) :]
        topics.append(topic(name, replicas, isr, min_insync=random.randint(1, len(isr))))

    def writes(up: set[int]) -> bool:
        has_majority = 2 * len(up & voters) > len(voters)
        return has_majority and all(len(up & {*it.partitions[0].isr}) >= it.min_insync for it in topics)

    def keeps(up: set[int]) -> bool:
        return bool(up & voters) and all(up & {*it.partitions[0].isr} for it in topics)

    def failures_max(survives) -> int:
        return max(n for n in range(6) if all(survives({*up}) for up in combinations(ids, 6 - n)))

    found = fault_tolerance(brokers(6, len(voters)), topics)
    assert (found.writes, found.records) == (failures_max(writes), failures_max(keeps))


def test_topics_are_named_by_the_setting_that_weakens_them() -> None:
    topics = [
        topic("fine"),
        topic("single", replicas=(1,), min_insync=1),
        topic("pair", replicas=(1, 2)),
        topic("lax", min_insync=1),
        topic("fast", flush="interval"),
        topic("available", unclean_election="true"),
        topic("__groups", replicas=(1,), min_insync=1),
        topic("millpond.replies", min_insync=1, flush="interval"),
    ]
    assert {it.kind: it.topics for it in fault_tolerance(brokers(3, 3), topics).weaknesses} == {
        "one_replica": ("single",),
        "no_spare_replica": ("pair",),
        "low_min_insync": ("lax",),
        "flush_interval": ("fast",),
        "unclean_election": ("available",),
        "transient": ("millpond.replies",),
    }


def test_a_single_broker_gets_no_advice_that_needs_more() -> None:
    assert fault_tolerance(brokers(1, 1), [topic(replicas=(1,), min_insync=1)]).weaknesses == ()


def test_the_suggested_voters_are_running_and_on_other_racks() -> None:
    (weakness,) = fault_tolerance(brokers(6, 1, down=(3,), racks="aabbbc"), []).weaknesses
    assert weakness.advice == "millpond cluster add-voter 4{b} && millpond cluster add-voter 6{b}"
