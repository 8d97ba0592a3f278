"""The `client.admin` method that deletes a work queue."""

from __future__ import annotations

from typing import Final

from millpond._core.queue_topics import dead_letters_of, tiers
from millpond._transport.admin import queues as settings
from millpond._transport.admin import work as calls
from millpond._transport.admin.metadata import catch_up
from millpond.admin.queue_contents._description import _merge_workers
from millpond.admin.queue_contents._topics import QueueTopics
from millpond.wire.durations import Duration
from millpond.wire.errors import GroupNotEmpty
from millpond.wire.rate_topics import group_in

NAMED_MAX: Final = 5
"""The most workers that an error message names."""


class QueueDeletion(QueueTopics):
    """The method that deletes a work queue."""

    async def delete_queue(self, topic: str, group: str, *, timeout: Duration | None = None) -> None:
        """Delete a queue's settings and its record of which messages are settled.

        The queue must have no workers. Messages and dead letters stay in their topics, and a worker that
        connects later starts from scratch.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            GroupNotEmpty: The queue has workers. The error names workers to stop first.
            InvalidRequest: The queue is a task queue, whose finished jobs would run again.
        """
        deadline = self._connection.deadline(timeout)
        await catch_up(self._connection, deadline)
        await self._require_queue(topic, group, deadline)
        roots = await self._root_topics(topic, group, deadline, "change")
        names = [name for root in roots for name in tiers(root, self._connection.view.topics)]
        keys = self._partitions_of((*names, *dead_letters_of(names, self._connection.view.topics)))
        found = await calls.describe(self._connection, group, dict.fromkeys(keys), deadline)
        if members := _merge_workers(found.values()):
            some = ", ".join(f"{each.client_id or each.id} at {each.address}" for each in members[:NAMED_MAX])
            more = f" and {len(members) - NAMED_MAX} more" if len(members) > NAMED_MAX else ""
            raise GroupNotEmpty(group=group, members=f"{some}{more}")
        # The main topic comes last, so that an interrupted call can be repeated.
        for root in reversed(roots):
            await settings.delete_queue(self._connection, root, group_in(root, group), deadline)
