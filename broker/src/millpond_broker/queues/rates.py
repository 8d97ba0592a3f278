"""A broker's share of the rate of each work queue (rule Q13).

If all priority topics of a queue have the same leaders, a broker's share is its fraction of the partitions.
Otherwise the queue is *uneven*: the share has to follow the priorities that have messages, so the broker
keeps asking the group's coordinator for it (`core/queues/rate_shares.py`).

Dispatchers call `Rates.find` before they lease.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from millpond.wire.errors import MillpondError
from millpond.wire.turns import STARVATION_SECONDS
from millpond_broker.core.cluster.companions import companions_of
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.queues.messages import Answer, Request
from millpond_broker.core.queues.rate import SharedBucket
from millpond_broker.core.queues.rate_shares import SHARE_SECONDS, WHOLE, AskShare, Share
from millpond_broker.core.queues.settings import queue_topic
from millpond_broker.system import Clock

ASK_SECONDS: Final = 0.25
"""The pause between two requests for a share."""
IDLE_SECONDS: Final = 10.0
"""A broker stops asking for a share once its dispatchers have not needed the queue's rate for this long."""
OWN: Final = 0.02
"""The fraction of an uneven queue's rate that still follows the partitions, so that a rare message need not
wait for a share. It is raised, up to half, if a low priority would otherwise wait for longer than
STARVATION_SECONDS.
"""


class _Layout(NamedTuple):
    """How the partitions of a queue, in all its priorities, are spread over the brokers."""

    share: float
    """The fraction of all partitions that this broker leads."""
    is_uneven: bool
    """Whether the priorities have different leaders, so that the coordinator hands out the shares."""
    topics: int
    """The number of priorities."""
    led: dict[str, tuple[int, int]]
    """By priority: how many partitions this broker leads, and how many there are."""


@dataclass(slots=True)
class _Queue:
    """One queue's token bucket on this broker, and its share if it is uneven."""

    bucket: SharedBucket
    layout: _Layout
    rate: float = 0.0
    """The rate of the whole queue."""
    used_at: float = 0.0
    is_asking: bool = False
    share: float = 0.0
    """The fraction of the rate that the coordinator has given to this broker, valid until `share_until`."""
    share_until: float = 0.0


class Rates:
    """The token buckets of this broker's queues. A topic and its companions share one. `run` is its task."""

    def __init__(
        self,
        image: Callable[[], MetadataImage],
        broker_id: int,
        ask: Callable[[Request], Awaitable[Answer]],
        clock: Clock,
    ) -> None:
        self._image = image
        self._broker_id = broker_id
        self._ask = ask
        self._clock = clock
        self._queues: dict[tuple[str, bytes], _Queue] = {}
        """By group and the id of the topic that has the queue's settings."""
        self._layouts: dict[bytes, _Layout] = {}
        """By topic id, as of the metadata version `_version`."""
        self._version = -1
        self._has_news = asyncio.Event()
        """Set when a queue needs a share for which no task asks yet."""

    def find(self, group: str, topic_id: bytes, rate: float, now: float) -> tuple[SharedBucket, float]:
        """Return a queue's token bucket, and this broker's share of its `rate`."""
        image = self._image()
        topic = queue_topic(image, topic_id, group)
        if image.version != self._version:
            self._version = image.version
            self._layouts.clear()
            self._forget_deleted_topics(image)
        if topic is None:  # the topic was deleted
            return SharedBucket(now), rate
        layout = self._layouts.get(topic.topic_id)
        if layout is None:
            layout = self._layout_of(image, topic)
            self._layouts[topic.topic_id] = layout
        queue = self._queues.get((group, topic.topic_id))
        if queue is None:
            queue = _Queue(SharedBucket(now), layout)
            self._queues[group, topic.topic_id] = queue
        queue.layout = layout
        queue.rate = rate
        queue.used_at = now
        if not layout.is_uneven:
            return queue.bucket, rate * layout.share
        if not queue.is_asking:
            self._has_news.set()
        own = min(0.5, max(OWN, layout.topics / (rate * STARVATION_SECONDS)))
        given = queue.share if now < queue.share_until else 0.0
        return queue.bucket, rate * (own * layout.share + (1 - own) * given)

    def _forget_deleted_topics(self, image: MetadataImage) -> None:
        self._queues = {
            (group, topic_id): queue
            for (group, topic_id), queue in self._queues.items()
            if topic_id in image.topics
        }

    def _layout_of(self, image: MetadataImage, topic: TopicImage) -> _Layout:
        by_priority = {"normal": topic}
        for companion in companions_of(image, topic):
            owner_name, _, priority = companion.name.rpartition(".")
            if owner_name == topic.name:
                by_priority[priority] = companion
        leaders = {
            priority: sorted(partition.leader or 0 for partition in priority_topic.partitions)
            for priority, priority_topic in by_priority.items()
        }
        led = {priority: (ids.count(self._broker_id), len(ids)) for priority, ids in leaders.items()}
        led_here = sum(here for here, _ in led.values())
        partitions = sum(count for _, count in led.values())
        is_uneven = led_here < partitions and any(ids != leaders["normal"] for ids in leaders.values())
        return _Layout(
            share=max(1, led_here) / partitions,
            is_uneven=is_uneven,
            topics=len(led),
            led=led,
        )

    async def run(self) -> None:
        """Keep asking for the shares of the queues that need one, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._has_news.wait()
                self._has_news.clear()
                for key, queue in self._queues.items():
                    if not queue.is_asking and self._needs_share(queue):
                        queue.is_asking = True
                        tasks.create_task(self._keep_asking(*key, queue), name="share of a rate")

    def _needs_share(self, queue: _Queue) -> bool:
        return queue.layout.is_uneven and self._clock.monotonic() - queue.used_at < IDLE_SECONDS

    async def _keep_asking(self, group: str, topic_id: bytes, queue: _Queue) -> None:
        """Report the demand of an uneven queue, and renew its share, while the queue is in use."""
        while self._needs_share(queue):
            began = self._clock.monotonic()
            needs = []
            weights = []
            for priority, (weight, messages) in queue.bucket.take_demand().items():
                here, count = queue.layout.led.get(priority, (1, 1))
                fraction_needed = min(1.0, messages / ASK_SECONDS / queue.rate)
                needs.append(math.ceil(WHOLE * fraction_needed))
                # A priority's weight is divided among the brokers by the partitions that they lead.
                weights.append(math.ceil(WHOLE * min(weight, WHOLE) * max(1, here) / count))
            request = AskShare(group, topic_id.hex(), self._broker_id, tuple(needs), tuple(weights))
            with suppress(MillpondError, TimeoutError):  # the last share runs out meanwhile
                reply = await self._ask(request)
                assert isinstance(reply, Share), "it asked for one"
                queue.share = reply.parts / WHOLE
                # Counted from before the request, so that the share ends here first.
                queue.share_until = began + SHARE_SECONDS
            await asyncio.sleep(ASK_SECONDS)
        queue.is_asking = False
