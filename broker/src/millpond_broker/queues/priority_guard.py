"""Rejects priorities in a topic with an ordered queue, and an order for a queue with priorities (rule Q8).

The order that a worker asks for is stored here, after the same check. `service.py` builds the guard.
"""

from __future__ import annotations

import asyncio
from typing import Final

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import BrokerNotReady, InvalidConfig, InvalidRequest
from millpond.wire.records.header import Attributes, parse_header
from millpond_broker.core.cluster.companions import companions_of
from millpond_broker.core.queues.priorities import check_priority, excludes_priority, owner_of_priority
from millpond_broker.core.queues.settings import lacks_order, queue_topic, settings_of
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.queues.growth import Growth
from millpond_broker.queues.registry import QueueRegistry
from millpond_broker.replication.partition import Partition

STORE_SECONDS: Final = 5.0


class PriorityGuard:
    """Keeps priorities and orders apart."""

    def __init__(self, metadata: Metadata, registry: QueueRegistry, leaders: Growth) -> None:
        self._metadata = metadata
        self._registry = registry
        self._leaders = leaders
        self._storing = asyncio.Lock()  # a worker asks in all partitions at the same time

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
        except InvalidRequest:
            log, _ = partition.leading()
            if log.producers.check(header, first_epoch) is None:  # otherwise it is in the log already
                raise

    def check_companion(self, name: str, owner_name: str) -> None:
        """Raise InvalidRequest if this is a new priority topic, and an order excludes all its messages."""
        image = self._metadata.image
        owner = image.topics.get(image.topic_ids.get(owner_name, b""))
        if owner is None or name in image.topic_ids or name.endswith(DEAD_LETTERS):
            return
        check_priority(image, owner, has_key=False)

    async def store_order(self, topic_id: bytes, group: str, order: str) -> None:
        """Store a worker's order, unless its queue has it. Raises InvalidRequest and retriable errors."""
        try:
            async with asyncio.timeout(STORE_SECONDS), self._storing:
                topic = queue_topic(self._metadata.image, topic_id, group)
                if topic is not None and lacks_order(self._metadata.image, topic_id, group, order):
                    await self.check_order(topic.name, group, order)
                    await self._registry.alter(topic.name, group, {"order": order}, (), may_create=False)
        except InvalidConfig as error:
            raise InvalidRequest(reason=f"the queue cannot take this worker's order: {error}") from None
        except TimeoutError:
            raise BrokerNotReady(reason="the worker's order is not stored yet") from None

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
                    " stop sending with a priority, and let workers without an order finish those first"
                )
                raise InvalidConfig(key="order", reason=reason)
