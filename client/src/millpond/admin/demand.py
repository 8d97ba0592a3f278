"""The `client.admin` method for autoscalers: how many messages each queue could be processing now."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from millpond._core.cluster_view import TopicView
from millpond._core.queue_topics import dead_letters, tiers
from millpond._transport.admin import activity as calls
from millpond._transport.admin.metadata import catch_up
from millpond.admin.queues import QueueAdmin
from millpond.wire.demand import DemandShare
from millpond.wire.durations import Duration


@dataclass(frozen=True, kw_only=True)
class QueueDemand:
    """The number of messages that one work queue could be processing now."""

    topic: str
    group: str
    demand: int | None
    """The number of messages that workers hold, plus those that could start now. While the queue is paused,
    only the former count. None if a partition could not be counted because its leader is unavailable.
    """
    running: int
    """The number of messages that workers hold."""


class DemandAdmin(QueueAdmin):
    """The `client.admin` method that measures queue demand, with one request to each broker."""

    async def measure_demand(self, prefix: str = "", *, timeout: Duration | None = None) -> list[QueueDemand]:
        """Return the demand of each work queue, even if it has no workers.

        Demand is the number of messages that are being processed or could start now. Divide it by one
        worker's concurrency to get the number of workers that could be busy.

        Args:
            prefix: Include only the queues whose topic name starts with this string.
            timeout: Seconds to wait. None uses the client's timeout.
        """
        connection = self._connection
        deadline = connection.deadline(timeout)
        await catch_up(connection, deadline)
        listed = await self.list_queues(timeout=connection.left_s(deadline))
        shares = defaultdict[tuple[str, str], DemandShare](DemandShare)
        for topic, group, share in await calls.measure_demand(connection, prefix, deadline):
            shares[topic, group] = shares[topic, group].plus(share)
        found = []
        for queue in listed:
            if not queue.topic.startswith(prefix):
                continue
            share = shares[queue.topic, queue.group]
            is_whole = share.partitions == _count_partitions(queue.topic, connection.view.topics)
            demand = share.total(is_paused=queue.settings.paused) if is_whole else None
            found.append(
                QueueDemand(topic=queue.topic, group=queue.group, demand=demand, running=share.running)
            )
        return found


def _count_partitions(topic: str, known: Mapping[str, TopicView]) -> int:
    """Count the partitions of a queue, including those of its priority and dead-letter topics."""
    names = (*tiers(topic, known), *dead_letters(topic, known))
    return sum(len(known[name].partitions) for name in names if name in known)
