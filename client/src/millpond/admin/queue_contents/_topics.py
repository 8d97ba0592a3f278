"""Finds the topics and partitions that a work queue consists of.

A queue's messages are spread over its *tiers* (the topic itself and its priority topics) and each tier's
dead-letter topic. A redrive copies nothing: it reopens the dead letter in the dead-letter topic. A record
there can therefore be in any state, so every search includes those topics.

A task queue also includes its rate topics, with their own tiers and dead letters (rule J18).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from millpond._core.backoff import Deadline
from millpond._core.queue_topics import tiers
from millpond._transport.admin import queues as settings
from millpond._transport.admin import single_messages
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.queue_access import Access, is_permitted
from millpond.admin.queues import QueueAdmin, QueueListing
from millpond.wire.errors import UnknownGroup
from millpond.wire.jobs import is_queue_of_app
from millpond.wire.names import check_group_name
from millpond.wire.rate_topics import rate_topics_of
from millpond.wire.records.record import TopicPartition

if TYPE_CHECKING:
    from millpond.lazy_table import LazyTable


class QueueTopics(QueueAdmin):
    """Finds a queue and its topics, for the methods that work on its messages."""

    _includes_rate_topics = True
    _open_table: Callable[[str], LazyTable[bytes, bytes]] | None = None

    async def _require_queue(self, topic: str, group: str, deadline: Deadline) -> QueueListing:
        check_group_name(group)
        for queue in await self.list_queues(topic, timeout=self._connection.left_s(deadline)):
            if queue.group == group:
                return queue
        raise UnknownGroup(group=group)

    async def _root_topics(
        self, topic: str, group: str, deadline: Deadline, access: Access = "view"
    ) -> list[str]:
        """Return a queue's main topic, and then the rate topics to which the caller has this access."""
        if not (self._includes_rate_topics and group == topic and is_queue_of_app(topic)):
            return [topic]
        await catch_up(self._connection, deadline)  # a rate topic may be new
        listed = await settings.list_queues(self._connection, deadline)
        names = {queue.topic for queue in listed.queues if queue.group == queue.topic}
        rated = rate_topics_of(topic, names & self._connection.view.topics.keys())
        return [topic, *[it for it in rated if await is_permitted(self._connection, it, access, deadline)]]

    async def _tiers_of(
        self, topic: str, group: str, deadline: Deadline, access: Access = "view"
    ) -> list[str]:
        roots = await self._root_topics(topic, group, deadline, access)
        return [name for root in roots for name in tiers(root, self._connection.view.topics)]

    async def _queue_with_key(
        self, topic: str, group: str, key: bytes, deadline: Deadline
    ) -> tuple[str, str]:
        """Return the rate topic that has a message with this key, and its group; or else the given ones."""
        _, *rate_topics = await self._root_topics(topic, group, deadline)
        for name in rate_topics:
            if await single_messages.find(self._connection, name, name, key, deadline) is not None:
                return name, name
        return topic, group

    def _partitions_of(self, topics: Iterable[str]) -> list[TopicPartition]:
        known = self._connection.view.topics
        return [
            TopicPartition(name, number) for name in topics for number in range(len(known[name].partitions))
        ]
