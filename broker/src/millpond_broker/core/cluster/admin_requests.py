"""Converts administrative requests to commands: validates them, and places replicas.

These are pure functions of the image. An invalid request is refused at once, with words that may change
between versions. `core.metadata.apply` accepts the commands as long as the image has not changed, and checks
them again otherwise.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from millpond.wire.errors import (
    InvalidRequest,
    NotEnoughBrokers,
    TopicExists,
    UnknownPartition,
    UnknownTopic,
)
from millpond.wire.names import check_topic_name
from millpond_broker.core.cluster.placement import assign
from millpond_broker.core.cluster.planner import CHANGES_MAX, unclean_leader
from millpond_broker.core.metadata.apply import MetadataImage, PartitionImage, TopicImage
from millpond_broker.core.metadata.commands import (
    AddPartitions,
    Assignment,
    CreateTopic,
    Election,
    ElectionKind,
    ElectLeaders,
    Reassignment,
    ReassignPartitions,
)
from millpond_broker.core.metadata.partition_transitions import next_leader
from millpond_broker.core.metadata.replicas import leaving, members, running
from millpond_broker.core.metadata.topic_changes import tally
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.core.metadata.topics import PARTITIONS_MAX, check_may_grow

REPLICAS_DEFAULT_MAX: Final = 3
"""The default number of replicas for a topic, if there are as many brokers. With three, one replica may be
lost while another is down for maintenance.
"""


def new_topic(
    image: MetadataImage,
    *,
    topic_id: bytes,
    name: str,
    partitions: int,
    replicas: int | None,
    min_insync: int | None,
    config: Mapping[str, str],
) -> CreateTopic:
    """Return the command for a new topic. It is placed on running brokers, and on others if there are too
    few. By default, it has min(3, brokers) replicas, of which a majority is required to be in sync.

    Raises InvalidTopicName, TopicExists, NotEnoughBrokers, InvalidConfig, InvalidRequest.
    """
    check_topic_name(name)
    if name in image.topic_ids:
        raise TopicExists(topic=name)
    TopicConfig.parse(config, level=image.feature_level)
    if not 1 <= partitions <= PARTITIONS_MAX:
        raise InvalidRequest(reason=f"partitions must be from 1 to {PARTITIONS_MAX}, not {partitions}")
    if replicas is None:
        staying_brokers = members(image) - leaving(image)
        replicas = max(1, min(REPLICAS_DEFAULT_MAX, len(staying_brokers)))
    if replicas < 1:
        raise InvalidRequest(reason=f"replicas must be at least 1, not {replicas}")
    racks = _candidate_racks(image, replicas)
    if min_insync is None:
        min_insync = replicas // 2 + 1
    if not 1 <= min_insync <= replicas:
        raise InvalidRequest(
            reason=f"min_insync must be from 1 to the number of replicas ({replicas}), not {min_insync}"
        )
    return CreateTopic(
        topic_id=topic_id,
        name=name,
        replicas=replicas,
        min_insync=min_insync,
        config=tuple(sorted((key, str(value)) for key, value in config.items())),
        assignments=assign(racks, partitions, replicas, load=_preferred_leader_counts(image)),
    )


def new_partitions(image: MetadataImage, topic_id: bytes, partitions: int) -> AddPartitions:
    """Return the command that increases a topic to `partitions` partitions.

    Raises UnknownTopic, NotEnoughBrokers, InvalidRequest.
    """
    topic = image.topics.get(topic_id)
    if topic is None:
        raise UnknownTopic(topic=topic_id.hex())
    check_may_grow(topic)
    existing = len(topic.partitions)
    if not existing < partitions <= PARTITIONS_MAX:
        raise InvalidRequest(
            reason=f"partitions can only grow, from {existing} to at most {PARTITIONS_MAX},"
            f" not to {partitions}"
        )
    added = assign(
        _candidate_racks(image, topic.replicas),
        partitions - existing,
        topic.replicas,
        there=[partition.target for partition in topic.partitions],
        load=_preferred_leader_counts(image),
    )
    return AddPartitions(topic_id=topic_id, first_partition=existing, assignments=added)


def new_reassignment(
    image: MetadataImage, topic_id: bytes, number: int, replicas: Assignment, throttle: int = 0
) -> ReassignPartitions:
    """Return the command that moves a partition to these replicas, the preferred leader first.

    Raises UnknownTopic, UnknownPartition, InvalidRequest; NotEnoughBrokers if a new replica's broker is not
    running.
    """
    _topic, old = _partition(image, topic_id, number)
    if not replicas or len(set(replicas)) != len(replicas):
        raise InvalidRequest(reason=f"replicas must name at least one broker, and none twice, not {replicas}")
    alive = running(image)
    if any(member not in image.brokers for member in replicas):
        raise InvalidRequest(reason=f"replicas {replicas} name a broker that is not a member of the cluster")
    added = [member for member in replicas if member not in old.replicas]
    if any(member not in alive for member in added):
        raise NotEnoughBrokers(replicas=len(replicas), brokers=sum(member in alive for member in replicas))
    return ReassignPartitions((Reassignment(topic_id, number, replicas, old.partition_epoch, throttle),))


def spread_replicas(image: MetadataImage, topic: TopicImage, replicas: int) -> ReassignPartitions:
    """Return the command that gives all partitions of a topic this many replicas, placed like those of a new
    topic.
    """
    assignments = assign(
        _candidate_racks(image, replicas),
        len(topic.partitions),
        replicas,
        load=_preferred_leader_counts(image),
    )
    return ReassignPartitions(
        tuple(
            Reassignment(topic.topic_id, number, assignment, topic.partitions[number].partition_epoch)
            for number, assignment in enumerate(assignments)
        )
    )


def preferred_elections(image: MetadataImage, wanted: Iterable[tuple[bytes, int]]) -> list[ElectLeaders]:
    """Return commands that give each of these partitions back to its preferred leader, if another replica
    leads it and the preferred one is running and in sync.
    """
    alive = running(image)
    elections = []
    for topic_id, number, _topic, old in _find_partitions(image, wanted):
        preferred = old.target[0]
        has_other_leader = old.leader not in (None, preferred)
        can_lead = preferred in old.isr and preferred in alive
        if has_other_leader and can_lead:
            elections.append(
                Election(topic_id, number, preferred, old.partition_epoch, ElectionKind.PREFERRED)
            )
    return list(_election_commands(elections))


def unclean_elections(image: MetadataImage, wanted: Iterable[tuple[bytes, int]]) -> list[ElectLeaders]:
    """Return commands that elect a leader for each of these partitions that has none. If no running replica
    has all acknowledged records, the election is unclean and loses some (rule 14).
    """
    alive = running(image)
    elections = []
    for topic_id, number, topic, old in _find_partitions(image, wanted):
        if old.leader is not None:
            continue
        leader = next_leader(old, alive)
        kind = ElectionKind.CLEAN
        if leader is None:
            leader = unclean_leader(topic, old, alive)
            kind = ElectionKind.UNCLEAN
        if leader is not None:
            elections.append(Election(topic_id, number, leader, old.partition_epoch, kind))
    return list(_election_commands(elections))


def without_preference(image: MetadataImage, broker_id: int) -> list[ReassignPartitions]:
    """Return commands that demote a broker wherever it leads or is the preferred leader.

    Only the order of the replicas changes. This broker comes last. Of the other running replicas in the ISR,
    the one that is preferred least often comes first.

    Moving only the leadership would not last, because the controller would give it back.
    """
    alive = running(image) - {broker_id}
    load = _preferred_leader_counts(image)
    reassignments = []
    for topic_id, topic in image.topics.items():
        for number, old in enumerate(topic.partitions):
            target = old.target
            if broker_id not in (old.leader, target[0]):
                continue
            candidates = [member for member in target if member in alive and member in old.isr]
            if not candidates or target[0] in candidates:
                continue  # no other replica can lead, or one that can is preferred already
            successor = min(candidates, key=lambda member: (load[member], member))
            load[successor] += 1
            others = [member for member in target if member not in (successor, broker_id)]
            demoted = [member for member in target if member == broker_id]  # empty if it is being removed
            replicas = (successor, *others, *demoted)
            reassignments.append(Reassignment(topic_id, number, replicas, old.partition_epoch))
    return [
        ReassignPartitions(tuple(reassignments[start : start + CHANGES_MAX]))
        for start in range(0, len(reassignments), CHANGES_MAX)
    ]


def _election_commands(elections: list[Election]) -> Iterator[ElectLeaders]:
    for start in range(0, len(elections), CHANGES_MAX):
        yield ElectLeaders(tuple(elections[start : start + CHANGES_MAX]))


def _find_partitions(
    image: MetadataImage, wanted: Iterable[tuple[bytes, int]]
) -> Iterator[tuple[bytes, int, TopicImage, PartitionImage]]:
    for topic_id, number in wanted:
        topic, partition = _partition(image, topic_id, number)
        yield topic_id, number, topic, partition


def _partition(image: MetadataImage, topic_id: bytes, number: int) -> tuple[TopicImage, PartitionImage]:
    topic = image.topics.get(topic_id)
    if topic is None:
        raise UnknownTopic(topic=topic_id.hex())
    if not 0 <= number < len(topic.partitions):
        raise UnknownPartition(topic=topic.name, partition=number, partitions=len(topic.partitions))
    return topic, topic.partitions[number]


def _candidate_racks(image: MetadataImage, replicas: int) -> dict[int, str]:
    """Return the brokers on which partitions with this many replicas may be placed, each with its rack.

    These are all running brokers, and if those are too few, the brokers that stopped last. So every partition
    has a running replica, and a topic that is created while a broker restarts has the replicas that it would
    have had a moment later. Brokers that are leaving are left out.

    Raises NotEnoughBrokers.
    """
    alive = running(image) - leaving(image)
    if not alive:
        raise NotEnoughBrokers(replicas=replicas, brokers=0)
    absent = members(image) - leaving(image) - alive
    latest_stopped_first = sorted(absent, key=lambda member: (-image.brokers[member].since, member))
    shortfall = max(0, replicas - len(alive))
    holders = sorted([*alive, *latest_stopped_first[:shortfall]])
    if len(holders) < replicas:
        raise NotEnoughBrokers(replicas=replicas, brokers=len(holders))
    return {member: image.brokers[member].rack for member in holders}


def _preferred_leader_counts(image: MetadataImage) -> Counter[int]:
    """Return for each broker how many partitions prefer it as their leader."""
    return Counter(tally(image).preferred)
