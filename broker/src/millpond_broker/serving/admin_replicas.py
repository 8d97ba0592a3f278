"""Administrative requests about replicas: which brokers hold a partition, and which one leads it.

Each request is decided on the metadata image of this broker and applied item by item. If a partition has
changed in the meantime, because the controller elected a leader or a leader changed the ISR, its item is
decided again, up to ATTEMPTS_MAX times. `rpc/admin.py` is the caller, through `Topics.replicas`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, cast

from millpond.wire.errors import (
    InvalidRequest,
    InvalidUpdateVersion,
    MillpondError,
    UnknownTopic,
)
from millpond_broker.core.cluster.admin_requests import (
    new_reassignment,
    preferred_elections,
    unclean_elections,
    without_preference,
)
from millpond_broker.core.cluster.internal_topics import shown_name, topic_id_of
from millpond_broker.core.metadata.apply import MetadataImage, TopicImage
from millpond_broker.core.metadata.commands import (
    Assignment,
    Barrier,
    Command,
    ForgetBroker,
    ReassignPartitions,
    SetBalancing,
    SetLeaving,
)
from millpond_broker.core.metadata.results import RefusedItem
from millpond_broker.metadata.proposer import Proposing

ATTEMPTS_MAX: Final = 5
"""How many times a request is planned and proposed. An attempt fails only if another change to the partition
came first.
"""

PartitionKeys = Sequence[tuple[bytes, int]]
"""Partitions, each as its topic's id and its number."""


@dataclass(frozen=True, slots=True)
class LedPartition:
    """A partition and its leader."""

    topic: str
    partition: int
    leader: int | None


class Replicas:
    """Administers the replicas and leaders of partitions while the broker is running."""

    def __init__(self, metadata: Proposing) -> None:
        self._metadata = metadata

    async def reassign(
        self, name: str, replicas: Mapping[int, Assignment], throttle: int = 0
    ) -> tuple[TopicImage, int]:
        """Start to move partitions of a topic to other replicas. Return the topic, and the metadata version
        that has the targets.

        Each partition is accepted or refused on its own; the first refusal is raised. Raises UnknownTopic,
        UnknownPartition, InvalidRequest, NotEnoughBrokers.
        """
        if not replicas:
            raise InvalidRequest(reason="no partitions are named")
        topic_id = self._find_topic_id(self._metadata.image, name)

        def decide(image: MetadataImage) -> list[ReassignPartitions]:
            if topic_id not in image.topics:
                raise UnknownTopic(topic=name)
            commands = [
                new_reassignment(image, topic_id, number, target, throttle)
                for number, target in replicas.items()
            ]
            # A reassignment that is already under way is not proposed again: it would change nothing.
            partitions = image.topics[topic_id].partitions
            items = [
                item
                for command in commands
                for item in command.reassignments
                if (old := partitions[item.partition]).target != item.replicas
                or (old.adding and old.throttle != throttle)
            ]
            return [ReassignPartitions(tuple(items))] if items else []

        await self._propose_with_retries(decide)
        image = self._metadata.image
        if topic_id not in image.topics:
            raise UnknownTopic(topic=name)
        return image.topics[topic_id], image.version

    async def elect(
        self, name: str, partitions: Sequence[int], *, unclean: bool
    ) -> tuple[list[LedPartition], int]:
        """Elect the preferred leaders of partitions that another replica leads. With `unclean`, elect any
        running replica of partitions that have no leader instead. Return the partitions whose leader has
        changed, and the metadata version.

        An empty list of partitions means all of the topic, and an empty name all topics. The decision is
        based on the latest metadata, so it needs a controller. Raises UnknownTopic, UnknownPartition, and the
        errors of `propose`.
        """
        await self._metadata.propose(Barrier())  # brings this broker's image up to date
        before = self._metadata.image
        if name:
            topic_id = self._find_topic_id(before, name)
            numbers = partitions or range(len(before.topics[topic_id].partitions))
            wanted: PartitionKeys = [(topic_id, number) for number in numbers]
        elif partitions:
            raise InvalidRequest(reason="partitions are given without a topic")
        else:
            wanted = _all_partitions(before)
        elections = unclean_elections if unclean else preferred_elections
        await self._propose_with_retries(lambda image: elections(image, _existing_partitions(image, wanted)))
        after = self._metadata.image
        return _changed_leaders(before, after, wanted), after.version

    async def drain(self, broker_id: int) -> tuple[list[LedPartition], list[LedPartition], int]:
        """Hand the leadership of a broker's partitions to other replicas. Return the partitions that were
        handed over, those that the broker still leads because no other replica is in sync, and the metadata
        version.

        The broker stays a follower and becomes the least preferred leader. New topics may prefer it again.
        """
        await self._metadata.propose(Barrier())  # as in `elect`
        before = self._metadata.image
        if broker_id not in before.brokers:
            raise InvalidRequest(reason=f"broker {broker_id} is not a member of the cluster")
        if before.balancing.is_on:
            raise InvalidRequest(reason="balancing would undo this; first run: millpond cluster balance off")
        await self._propose_with_retries(lambda image: without_preference(image, broker_id))
        led = _partitions_led_by(before, broker_id)
        await self._propose_with_retries(
            lambda image: preferred_elections(image, _partitions_led_by(image, broker_id))
        )
        after = self._metadata.image
        remaining = [_with_leader(after, key) for key in _partitions_led_by(after, broker_id)]
        return _changed_leaders(before, after, led), remaining, after.version

    async def set_leaving(self, broker_ids: Sequence[int]) -> int:
        """Mark exactly these brokers as leaving, so that they get no new replicas. Return the metadata
        version. Raises InvalidRequest.
        """
        await self._metadata.propose(SetLeaving(tuple(broker_ids)))
        return self._metadata.image.version

    async def balance(self, change: SetBalancing) -> MetadataImage:
        """Change the settings of balancing, if any is given, and return the metadata.

        Raises InvalidConfig.
        """
        if change != SetBalancing():
            await self._metadata.propose(change)
        return self._metadata.image

    async def forget(self, broker_id: int, *, loses_records: bool) -> int:
        """Make the cluster forget a broker's lost data directory (rule 46). Return the metadata version.
        Raises InvalidRequest.
        """
        await self._metadata.propose(Barrier())
        image = self._metadata.image
        broker = image.brokers.get(broker_id)
        if broker is None:
            raise InvalidRequest(reason=f"broker {broker_id} is not a member of the cluster")
        await self._metadata.propose(
            ForgetBroker(broker_id, broker.directory_id, loses_records=loses_records)
        )
        return self._metadata.image.version

    async def _propose_with_retries(self, decide: Callable[[MetadataImage], Sequence[Command]]) -> None:
        """Propose the commands that `decide` returns, and decide again while any of their items was overtaken
        by a concurrent change. A refusal for another reason is raised once all commands of that attempt were
        proposed.
        """
        overtaken: MillpondError | None = None
        for _ in range(ATTEMPTS_MAX):
            commands = decide(self._metadata.image)
            if not commands:
                return
            overtaken = None
            refused = None
            for command in commands:
                items = cast("tuple[RefusedItem, ...] | None", await self._metadata.propose(command))
                for item in items or ():
                    error = item.refused.error
                    if isinstance(error, InvalidUpdateVersion):
                        overtaken = error
                    elif not isinstance(error, UnknownTopic):  # a topic deleted in the meantime needs nothing
                        refused = refused or error
            if refused is not None:
                raise refused
            if overtaken is None:
                return
        assert overtaken is not None, "the loop ends early in all other cases"
        raise overtaken

    @staticmethod
    def _find_topic_id(image: MetadataImage, name: str) -> bytes:
        topic_id = topic_id_of(image, name)
        if topic_id is None:
            raise UnknownTopic(topic=name)
        return topic_id


def _all_partitions(image: MetadataImage) -> PartitionKeys:
    return [
        (topic_id, number)
        for topic_id, topic in image.topics.items()
        for number in range(len(topic.partitions))
    ]


def _existing_partitions(image: MetadataImage, wanted: Iterable[tuple[bytes, int]]) -> PartitionKeys:
    """Return the partitions whose topic still exists."""
    return [(topic_id, number) for topic_id, number in wanted if topic_id in image.topics]


def _partitions_led_by(image: MetadataImage, broker_id: int) -> PartitionKeys:
    return [
        (topic_id, number)
        for topic_id, topic in image.topics.items()
        for number, partition in enumerate(topic.partitions)
        if partition.leader == broker_id
    ]


def _with_leader(image: MetadataImage, key: tuple[bytes, int]) -> LedPartition:
    topic_id, number = key
    topic = image.topics[topic_id]
    return LedPartition(shown_name(topic), number, topic.partitions[number].leader)


def _changed_leaders(
    before: MetadataImage, after: MetadataImage, wanted: PartitionKeys
) -> list[LedPartition]:
    """Return the `wanted` partitions that have a leader in `after`, and another one than in `before`."""
    changed = []
    for key in _existing_partitions(after, wanted):
        old = _with_leader(before, key)
        new = _with_leader(after, key)
        if new.leader is not None and new.leader != old.leader:
            changed.append(new)
    return changed
