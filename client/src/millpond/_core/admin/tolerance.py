"""Computes how many broker failures a cluster survives, and finds the settings that weaken it.

`millpond cluster status` and the console show the result. `{b}` in a text marks where the command line adds
its connection options.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from millpond._core.cluster_view import BrokerView, TopicView
from millpond._core.wording import counted, listed
from millpond.wire.as_dict import AsDict
from millpond.wire.names import is_reserved_name
from millpond.wire.replies import is_built_in

REDUNDANT_COUNT: Final = 3
"""The fewest brokers, voters or replicas of which a majority remains after one failure."""


@dataclass(frozen=True, kw_only=True)
class Weakness(AsDict):
    """A setting that lowers fault tolerance, the topics that have it, and how to change it.

    `kind` is too_few_voters, one_replica, no_spare_replica, low_min_insync, flush_interval,
    unclean_election or transient.
    """

    kind: str
    topics: tuple[str, ...]
    message: str
    advice: str


@dataclass(frozen=True, kw_only=True)
class FaultTolerance(AsDict):
    """How many more brokers can fail in the worst case, given the running voters and the current ISRs."""

    writes: int
    """How many can fail without stopping writes to any partition. It is 0 if some have stopped already."""
    records: int
    """How many can be lost with their disks without losing acknowledged records."""
    spare_voters: int
    """How many voters can fail before the cluster has no controller."""
    fragile_topics: tuple[str, ...]
    """The topics that reject writes after one more failure, or already do."""
    weaknesses: tuple[Weakness, ...]


class _WeakSetting(NamedTuple):
    kind: str
    applies_to: Callable[[TopicView], bool]
    effect: str
    advice: str
    needs_three_brokers: bool = False


def _replica_count(topic: TopicView) -> int:
    return min(len(partition.target) for partition in topic.partitions)


def _is_transient(topic: TopicView) -> bool:
    """Whether it is one of the built-in topics for replies, traces and live MQTT messages."""
    names = topic.name, topic.name.partition(".")[2]  # the first part may be a tenant's prefix
    return any(map(is_built_in, names)) and topic.config.get("flush") == "interval"


_WEAK_SETTINGS: Final = (
    _WeakSetting(
        "one_replica",
        lambda topic: _replica_count(topic) == 1,
        "with one replica, so losing a broker loses records",
        "millpond cluster rebalance --replicas 3{b}, or for one topic: millpond topic alter TOPIC"
        " --replicas 3{b}",
        needs_three_brokers=True,
    ),
    _WeakSetting(
        "no_spare_replica",
        lambda topic: 1 < _replica_count(topic) <= topic.min_insync,
        "whose min-insync requires every replica, so one failure stops writes",
        "raise --replicas or lower --min-insync, as in: millpond topic alter TOPIC --replicas 3{b}",
        needs_three_brokers=True,
    ),
    _WeakSetting(
        "low_min_insync",
        lambda topic: topic.min_insync == 1 < _replica_count(topic) and not _is_transient(topic),
        "with min-insync 1, so a record may be acknowledged with only one copy",
        "millpond topic alter TOPIC --min-insync 2{b}",
    ),
    _WeakSetting(
        "flush_interval",
        lambda topic: topic.config.get("flush") == "interval" and not _is_transient(topic),
        "with flush=interval, so a power failure can lose acknowledged records",
        "if that is not intended, move to a new topic with flush=commit",
    ),
    _WeakSetting(
        "unclean_election",
        lambda topic: topic.config.get("unclean_election") == "true",
        "with unclean_election=true, so a replica that lacks records may become leader",
        "millpond topic alter TOPIC --unset unclean_election{b}",
    ),
    _WeakSetting(
        "transient",
        _is_transient,
        "for transient data, stored less durably by design",
        "no action needed",
    ),
)


def fault_tolerance(
    brokers: Collection[BrokerView],
    topics: Collection[TopicView],
    unreachable: Collection[int] = (),
    *,
    has_broken_link: bool = False,
) -> FaultTolerance:
    """Return the cluster's fault tolerance. Brokers that are `unreachable` count as failed. If one broker
    cannot connect to another (`has_broken_link`), any failure may stop writes.
    """
    running = [broker for broker in brokers if broker.state == "running" and broker.id not in unreachable]
    running_ids = {broker.id for broker in running}
    voter_count = sum(broker.voter for broker in brokers)
    running_voters = sum(broker.voter for broker in running)
    spare_voters = 0 if has_broken_link else running_voters - (voter_count // 2 + 1)
    spare_replicas = {topic.name: _spare_replicas(topic, running_ids) for topic in topics}
    copies = [
        len(running_ids.intersection(partition.isr + partition.elr))
        for topic in topics
        for partition in topic.partitions
    ]
    staying = [broker for broker in running if not broker.leaving]
    return FaultTolerance(
        writes=max(0, min([spare_voters, *spare_replicas.values()])),
        # Records cannot be recovered without the metadata, of which each voter has a copy.
        records=max(0, min([running_voters, *copies]) - 1),
        spare_voters=max(0, spare_voters),
        fragile_topics=users_first(name for name, spare in spare_replicas.items() if spare <= 0),
        weaknesses=(*_voter_weakness(voter_count, staying), *_topic_weaknesses(topics, len(brokers))),
    )


def users_first(topics: Iterable[str]) -> tuple[str, ...]:
    """Sort the names of topics, with the internal ones last."""
    return tuple(sorted(topics, key=lambda name: (is_reserved_name(name), name)))


def _spare_replicas(topic: TopicView, running: set[int]) -> int:
    """Return how many in-sync replicas the topic's weakest partition has beyond those that a write needs."""
    return min(
        len(running.intersection(partition.isr)) - min(topic.min_insync, len(partition.replicas))
        for partition in topic.partitions
    )


def _voter_weakness(voter_count: int, brokers: Sequence[BrokerView]) -> Iterator[Weakness]:
    if voter_count >= REDUNDANT_COUNT or len(brokers) < REDUNDANT_COUNT:
        return
    racks = {broker.rack for broker in brokers if broker.voter}
    candidates = [broker for broker in brokers if not broker.voter]
    commands = []
    for _ in range(REDUNDANT_COUNT - voter_count):
        chosen = min(candidates, key=lambda broker: (broker.rack in racks, broker.id))
        candidates.remove(chosen)
        racks.add(chosen.rack)
        commands.append(f"millpond cluster add-voter {chosen.id}{{b}}")
    yield Weakness(
        kind="too_few_voters",
        topics=(),
        message=f"only {counted(voter_count, 'voter')}, so the failure of one broker can stop the cluster",
        advice=" && ".join(commands),
    )


def _topic_weaknesses(topics: Collection[TopicView], broker_count: int) -> Iterator[Weakness]:
    """Internal topics are left out: they take no settings, and the controller adds their replicas."""
    for setting in _WEAK_SETTINGS:
        names = sorted(it.name for it in topics if not is_reserved_name(it.name) and setting.applies_to(it))
        if not names or (setting.needs_three_brokers and broker_count == 1):
            continue
        lacks_broker = setting.needs_three_brokers and broker_count < REDUNDANT_COUNT
        yield Weakness(
            kind=setting.kind,
            topics=tuple(names),
            message=f"{counted(len(names), 'topic')} {setting.effect}: {listed(names)}",
            advice=f"add a third broker, then: {setting.advice}" if lacks_broker else setting.advice,
        )
