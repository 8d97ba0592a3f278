"""Builds the metadata for a takeover, in which the last broker of a cluster continues alone (rule 47).

`cluster.takeover` writes them to the disk. `cluster_setup` asks whether another cluster `supersedes` its own.
"""

from __future__ import annotations

import hashlib
from collections.abc import Container, Iterator, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from millpond_broker.core.cluster.internal_topics import shown_name
from millpond_broker.core.cluster.surviving_logs import Choice
from millpond_broker.core.metadata.commands import ID_BYTES, Voter
from millpond_broker.core.metadata.image import BrokerState, MetadataImage, PartitionImage, frozen

MARK_BYTES: Final = ID_BYTES // 2
"""How many bytes of a new cluster id are the hash of the old id."""
EPOCHS_SKIPPED: Final = 1000
"""How far a takeover raises leader and partition epochs. The other brokers may have continued without this
one, and its epochs must be newer than any that clients or its own logs have seen.
"""
IDS_SKIPPED: Final = 1 << 32
"""How many producer ids a takeover skips, since the lost brokers may have handed them out."""
ANY_PARTITION: Final = (b"", 0)

Choices = Mapping[tuple[bytes, int], Choice]
"""The log with which each partition continues, by its topic id and number (rule 77)."""


class Gap(NamedTuple):
    """A partition that lacks, or may lack, records on this broker."""

    partition: str
    reason: str
    place: tuple[bytes, int] = ANY_PARTITION
    """The partition's topic id and number."""


def successor_id(cluster_id: bytes, random_id: bytes) -> bytes:
    """Return a new cluster id for a takeover. It begins with a hash of the old id, by which the old cluster's
    brokers recognize it.
    """
    return hashlib.blake2b(cluster_id, digest_size=MARK_BYTES).digest() + random_id[MARK_BYTES:]


def supersedes(other_id: bytes, cluster_id: bytes) -> bool:
    """Whether `other_id` belongs to a cluster that was made by a takeover of `cluster_id`."""
    return len(other_id) == ID_BYTES and other_id == successor_id(cluster_id, other_id)


def gaps(image: MetadataImage, broker_id: int, logs: Container[tuple[bytes, int]]) -> Iterator[Gap]:
    """Yield the partitions that may lack records on this broker. `logs`: the partitions on its disk."""
    for topic_id, topic in image.topics.items():
        for number, state in enumerate(topic.partitions):
            name = f"{shown_name(topic)}-{number}"
            holders = ", ".join(map(str, state.isr or state.replicas))
            if (topic_id, number) not in logs:
                reason = f"will be empty: it is not on this disk (brokers {holders} had it)"
                yield Gap(name, reason, (topic_id, number))
            elif not _has_all_records(state, broker_id):
                reason = f"may lack its latest records: it was not in sync (brokers {holders} were)"
                yield Gap(name, reason, (topic_id, number))


def _has_all_records(partition: PartitionImage, broker_id: int) -> bool:
    return broker_id in (*partition.isr, *partition.elr) and not partition.is_offline


def taken_over(
    image: MetadataImage, voter: Voter, random_id: bytes, index: int, choices: Choices | None = None
) -> MetadataImage:
    """Return the image of a new cluster with the same topics and permissions, which has only this broker.
    Without `choices`, every partition continues with this broker's own log.
    """
    assert image.cluster_id is not None, "there was a cluster"
    me = voter.broker_id

    def alone(topic_id: bytes, number: int, old: PartitionImage) -> PartitionImage:
        latest_epoch = old.leader_epoch
        has_all_records = _has_all_records(old, me)
        if choices is not None:
            _, gap, latest_epoch = choices[topic_id, number]
            has_all_records = gap is None and latest_epoch == old.leader_epoch  # else the ISR is outdated
        leader_epoch = latest_epoch + EPOCHS_SKIPPED
        first_epoch = leader_epoch + 1  # that of the election after this broker has registered
        recovering_epoch = None if has_all_records else first_epoch
        return PartitionImage(
            leader=None,
            leader_epoch=leader_epoch,
            partition_epoch=old.partition_epoch + EPOCHS_SKIPPED,
            replicas=(me,),
            isr=(),
            elr=(me,),
            last_leader=me,
            recovering_epoch=recovering_epoch,
            unverified_epoch=first_epoch,
        )

    topics = {}
    for key, topic in image.topics.items():
        partitions = tuple(alone(key, number, state) for number, state in enumerate(topic.partitions))
        topics[key] = replace(topic, replicas=1, min_insync=1, partitions=partitions)
    brokers = {
        key: replace(broker, state=BrokerState.FENCED, since=index, is_leaving=False, regains_vote=False)
        for key, broker in image.brokers.items()
        if key == me
    }
    return replace(
        image,
        version=index,
        cluster_id=successor_id(image.cluster_id, random_id),
        voters=frozen({me: voter}),
        brokers=frozen(brokers),
        controller_id=None,
        topics=frozen(topics),
        next_producer_id=image.next_producer_id + IDS_SKIPPED,
        # An imported log may have records that this broker had erased from its own.
        erasures=tuple(replace(it, waiting=(me,)) if it.waiting else it for it in image.erasures),
    )
