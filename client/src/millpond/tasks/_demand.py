"""The demand of an app's queues, for autoscalers. It adds up the lanes of each queue.

Brokers count each lane, and `admin.TaskAdmin.demand` passes their figures here.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from millpond._jobs.call import check_queue_name, lane_of, queue_of
from millpond.tasks._rules.port import Port
from millpond.tasks._rules.releases import declarations
from millpond.tasks.backends.names import lane_in, prefix_of
from millpond.wire.demand import uncounted
from millpond.wire.errors import Forbidden, InvalidConfig, UnknownTopic
from millpond.wire.records.record import TopicPartition

if TYPE_CHECKING:
    from millpond.admin.demand import QueueDemand
    from millpond.client import Client


@dataclass(frozen=True, kw_only=True)
class AppDemand:
    """The number of an app's jobs that are running or could start now, from `TaskAdmin.demand`."""

    jobs: Mapping[str, int | None]
    """The number of jobs by queue name. A count is `None` if a broker could not count its part."""
    keeps_worker: bool
    """Whether at least one worker should keep running. It is `True` if the app has an outbox, whose rows only
    a running worker can see, if no worker has declared the app's tasks yet, or if the caller has no
    permission to read that declaration.
    """

    def of(self, queues: Sequence[str] | None = None) -> int:
        """Return the total demand for workers that consume the given queues.

        Args:
            queues: The queue names. `None` means all queues.

        Returns:
            The number of jobs. It is at least 1 if `keeps_worker` is `True`.

        Raises:
            InvalidConfig: The app does not have one of the queues.
            BrokerNotReady: One of the queues could not be counted.
        """
        total = 0
        chosen = [queues] if isinstance(queues, str) else queues
        for queue in dict.fromkeys(self.jobs if chosen is None else chosen):
            check_queue_name(queue)
            if queue not in self.jobs:
                raise InvalidConfig(key="queues", reason=f"the app has no queue {queue!r}")
            if (count := self.jobs[queue]) is None:
                raise uncounted(queue)
            total += count
        return max(total, 1) if self.keeps_worker else total


async def demand_of_app(client: Client, port: Port, app: str, measured: Sequence[QueueDemand]) -> AppDemand:
    """Return an app's demand. `measured` has the figures of its queues, and may have others. Raises
    UnknownTopic and Forbidden.
    """
    prefix = prefix_of(app)
    topics = [name for name in client.connection.view.topics if name.startswith(prefix)]
    lanes = {topic: lane for topic in topics if (lane := lane_in(topic.removeprefix(prefix))) is not None}
    if not lanes and prefix + "state" not in topics:
        raise UnknownTopic(topic=prefix + "state")
    try:
        tasks = await declarations(port)
    except Forbidden:
        tasks = []
    queues = {queue.topic: queue for queue in measured if queue.group == queue.topic}
    rates = {lane_of(task): task.rate for task in tasks}
    jobs: dict[str, int | None] = {task.queue: 0 for task in tasks}
    for topic, lane in lanes.items():
        if topic in queues:
            count = _within_rate(queues[topic], rates.get(lane))
        else:
            count = await _count_unlisted(client, topic)
        name = queue_of(lane)
        so_far = jobs.get(name, 0)
        if count is None or so_far is None:  # one uncounted lane makes its whole queue uncounted
            jobs[name] = None
        else:
            jobs[name] = so_far + count
    keeps_worker = not tasks or any(task.has_outbox for task in tasks)
    return AppDemand(jobs=dict(sorted(jobs.items())), keeps_worker=keeps_worker)


def _within_rate(queue: QueueDemand, rate: float | None) -> int | None:
    """Apply a task's declared rate to an idle lane. Brokers know that rate only while a worker is there."""
    if queue.demand is None or rate is None:
        return queue.demand
    if queue.running:
        return queue.demand
    return min(queue.demand, math.ceil(rate))


async def _count_unlisted(client: Client, topic: str) -> int:
    """Return the demand of a lane that has no measured queue. That is 1, since the queue may be missing until
    a first worker registers it. Raises Forbidden if the queue may exist, and is hidden from the caller.
    """
    from millpond._transport.admin import work as calls  # noqa: PLC0415 - it loads gRPC

    connection = client.connection
    await calls.describe(connection, topic, {TopicPartition(topic, 0): None}, connection.deadline(None))
    return 1
