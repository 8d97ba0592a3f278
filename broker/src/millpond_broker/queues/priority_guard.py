"""Rejects priorities in a topic with an ordered queue, and an order for a queue with priorities (rule Q8).

An order that only workers ask for is not in the metadata, so the leaders of partitions are asked.
`worker_stream.py` rejects such workers. `service.py` builds the guard.
"""

from __future__ import annotations

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import InvalidConfig, InvalidRequest
from millpond.wire.records.header import Attributes, parse_header
from millpond_broker.core.cluster.companions import companions_of
from millpond_broker.core.queues.priorities import (
    check_priority,
    excludes_priority,
    guarded_groups,
    owner_of_priority,
    priority_rejection,
)
from millpond_broker.core.queues.settings import settings_of
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.growth import Growth
from millpond_broker.replication.partition import Partition


class PriorityGuard:
    """Keeps priorities and orders apart."""

    def __init__(self, metadata: Metadata, dispatchers: Dispatchers, leaders: Growth) -> None:
        self._metadata = metadata
        self._dispatchers = dispatchers
        self._leaders = leaders

    def is_priority_topic(self, topic_id: bytes) -> bool:
        """Whether the topic holds a priority of another one."""
        return owner_of_priority(self._metadata.image, topic_id) is not None

    def check_batch(self, partition: Partition, batch: bytes, first_epoch: int | None) -> None:
        """Raise InvalidRequest if an order excludes this batch of a priority topic."""
        image = self._metadata.image
        owner = owner_of_priority(image, partition.topic_id)
        if owner is None:
            return
        header = parse_header(batch)
        try:
            check_priority(image, owner, has_key=bool(header.attributes & Attributes.KEYS))
            for group in guarded_groups(image, owner):
                table = self._dispatchers.running(group, partition.topic_id, partition.name.partition)
                if table is not None and table.is_in_order and owner.queues[group].order == "none":
                    raise priority_rejection(owner, group)
        except InvalidRequest:
            log, _ = partition.leading()
            if log.producers.check(header, first_epoch) is None:  # otherwise it is in the log already
                raise

    async def check_companion(self, name: str, owner_name: str) -> None:
        """Raise InvalidRequest if this is a new priority topic, and an order excludes all its messages."""
        image = self._metadata.image
        owner = image.topics.get(image.topic_ids.get(owner_name, b""))
        if owner is None or name in image.topic_ids or name.endswith(DEAD_LETTERS):
            return
        check_priority(image, owner, has_key=False)
        for group in guarded_groups(image, owner):
            if owner.queues[group].order == "none" and await self._leaders.is_in_order(owner, group):
                raise priority_rejection(owner, group)

    async def check_order(self, name: str, group: str, order: str) -> None:
        """Raise InvalidConfig if a queue is to get an order while messages wait in priorities that the order
        excludes. A queue that has the order already keeps it.
        """
        image = self._metadata.image
        topic = image.topics.get(image.topic_ids.get(name, b""))
        if topic is None or topic.config.restoring or not image.role.is_primary:
            return
        if order in ("none", settings_of(image, topic.topic_id, group).order):
            return
        for companion in companions_of(image, topic):
            if companion.name.endswith(DEAD_LETTERS):
                continue
            count = await self._leaders.count_unsettled(companion, group)
            if count and excludes_priority(order, has_key=await self._leaders.has_keys(companion)):
                reason = (
                    f"would not cover the {count} messages that the queue has in {companion.name!r};"
                    " stop sending with a priority, and let workers finish those first"
                )
                raise InvalidConfig(key="order", reason=reason)
