"""Answers what the metadata say about this broker and its replicas.

The view holds the image that the replicas have been given their roles by. The image of the metadata log
itself may be newer. Only `replica_manager` moves the view to another image; the parts that it builds read it.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from millpond_broker.core.metadata.balancing import running_copies, throttle_of_move
from millpond_broker.core.metadata.image import EMPTY, MetadataImage, PartitionImage, TopicImage
from millpond_broker.core.metadata.topics import EPOCH_MAX
from millpond_broker.core.replication.isr import Member
from millpond_broker.replication.partition import Key, Partition


def state_in(image: MetadataImage, key: Key) -> PartitionImage | None:
    """Return a partition's replicas and leader from an image; None if the image has no such partition."""
    topic_id, number = key
    topic = image.topics.get(topic_id)
    if topic is None or number >= len(topic.partitions):
        return None
    return topic.partitions[number]


class MetadataView:
    """The current image, as one start of one broker sees it."""

    def __init__(self, broker_id: int, incarnation: bytes) -> None:
        self.broker_id: Final = broker_id
        self._incarnation = incarnation
        self.image: MetadataImage = EMPTY
        # Computed from `image` when the first move needs it.
        self._running_copies: Counter[int] | None = None

    def move_to(self, image: MetadataImage) -> None:
        """Answer from a newer image."""
        assert image.version >= self.image.version, "metadata only goes forward"
        self.image = image
        self._running_copies = None

    # --- brokers --------------------------------------------------------------------------------------

    def me(self) -> Member | None:
        """Return this start of the broker as it is registered; None until the image has the registration."""
        broker = self.image.brokers.get(self.broker_id)
        if broker is None or broker.incarnation != self._incarnation:
            return None
        return Member(broker.broker_id, broker.epoch)

    @property
    def is_registered(self) -> bool:
        """Whether the image has the registration of this start. Until then, no replica acts (rule 12)."""
        return self.me() is not None

    def peer_address(self, broker_id: int) -> str | None:
        """Return the host:port at which other brokers reach a broker; None if that broker is unknown."""
        broker = self.image.brokers.get(broker_id)
        return None if broker is None else broker.peer_address

    def has_racks(self) -> bool:
        """Whether any broker names its rack, so that consumers may read from followers."""
        return any(broker.rack for broker in self.image.brokers.values())

    # --- partitions -----------------------------------------------------------------------------------

    def state_of(self, key: Key) -> PartitionImage | None:
        """Return a partition's replicas and leader; None if the metadata have no such partition."""
        return state_in(self.image, key)

    def topic_of(self, key: Key) -> TopicImage:
        """Return the topic of a partition that `state_of` has found."""
        topic_id, _ = key
        return self.image.topics[topic_id]

    def is_assigned_here(self, key: Key) -> bool:
        """Whether this broker is to have a replica of the partition."""
        state = self.state_of(key)
        return state is not None and self.broker_id in state.replicas

    def is_only_replica(self, state: PartitionImage) -> bool:
        """Whether this broker has the partition's only replica."""
        return set(state.replicas) == {self.broker_id}

    def is_in_isr_or_elr(self, state: PartitionImage) -> bool:
        """Whether the metadata rely on this broker's replica to have all acknowledged records."""
        return self.broker_id in state.isr or self.broker_id in state.elr

    def floor_in(self, state: PartitionImage) -> int:
        """Return this broker's entry in `PartitionImage.floors`; 0 if it has none."""
        return dict(state.floors).get(self.broker_id, 0)

    def is_in_sync(self, partition: Partition) -> bool:
        """Whether this broker is in the partition's ISR."""
        state = self.state_of(partition.key)
        return state is not None and self.broker_id in state.isr

    def has_others_in_sync(self, partition: Partition) -> bool:
        """Whether another broker is in the partition's ISR."""
        state = self.state_of(partition.key)
        return state is not None and any(member != self.broker_id for member in state.isr)

    def recovering_epoch_of(self, partition: Partition) -> int | None:
        """Return the leader epoch before which records may exist only here (rule 5); None if there is no
        such doubt.
        """
        state = self.state_of(partition.key)
        if state is not None:
            return state.recovering_epoch
        if partition.topic_id in self.image.topics:
            # No topic loses a partition, unless the metadata were restored from an older copy. All records
            # of the partition are in doubt then.
            return EPOCH_MAX
        return None

    def rate_of_move(self, key: Key, follower: int) -> int | None:
        """Return a follower's share of the throttle of its move, in bytes per second (rule 79). Return None
        unless a throttled move is adding the follower.
        """
        state = self.state_of(key)
        if state is None or follower not in state.adding:
            return None
        throttle = throttle_of_move(self.image, self.topic_of(key), state)
        if throttle is None:
            return None
        if self._running_copies is None:
            self._running_copies = running_copies(self.image)
        return max(1, throttle // max(1, self._running_copies[throttle]))

    # --- the replicas to fetch from -------------------------------------------------------------------

    def sources_of_batches(self, key: Key) -> list[int]:
        """Return the other replicas that can be asked for batches, those in sync first (rule 48)."""
        state = self.state_of(key)
        if state is None:
            return []
        sources = []
        for member in state.replicas:
            broker = self.image.brokers.get(member)
            if broker is None or member == self.broker_id:
                continue
            if not broker.is_lost:
                sources.append(member)
        return sorted(sources, key=lambda member: member not in state.isr)

    def sources_in_sync(self, key: Key) -> list[int]:
        """Return those of `sources_of_batches` that are in sync, the leader first."""
        state = self.state_of(key)
        if state is None:
            return []
        in_sync = [member for member in self.sources_of_batches(key) if member in state.isr]
        return sorted(in_sync, key=lambda member: member != state.leader)

    def sources_of_producer_state(self, key: Key) -> list[int]:
        """Return all other replicas: the leader, then those in sync, then the rest (rule 16). A replica whose
        broker is away is included, since it may have the only copy.
        """
        state = self.state_of(key)
        if state is None:
            return []
        others = (member for member in state.replicas if member != self.broker_id)
        return sorted(others, key=lambda member: (member != state.leader, member not in state.isr))
