"""Rate limits of work queues: a broker's share of a rate follows the partitions that it leads (rule Q13)."""

from __future__ import annotations

from collections.abc import Callable

from millpond_broker.core.cluster.companions import companions_of
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.queues.rate import SharedBucket
from millpond_broker.core.queues.settings import queue_topic


class Rates:
    """The token buckets of this broker's queues. A topic and its companions share one rate."""

    def __init__(self, image: Callable[[], MetadataImage], broker_id: int) -> None:
        self._image = image
        self._broker_id = broker_id
        self._buckets: dict[tuple[str, bytes], SharedBucket] = {}
        self._shares: dict[bytes, float] = {}
        self._version = -1

    def find(self, group: str, topic_id: bytes, rate: float, now: float) -> tuple[SharedBucket, float]:
        """Return a queue's token bucket, and this broker's share of its `rate`."""
        image = self._image()
        topic = queue_topic(image, topic_id, group)
        if image.version != self._version:
            self._version = image.version
            self._shares.clear()
            for key in [key for key in self._buckets if key[1] not in image.topics]:
                del self._buckets[key]
        if topic is None:  # the topic was deleted
            return SharedBucket(now), rate
        if topic.topic_id not in self._shares:
            self._shares[topic.topic_id] = self._share_of_led_partitions(image, topic)
        if (bucket := self._buckets.get((group, topic.topic_id))) is None:
            bucket = self._buckets[group, topic.topic_id] = SharedBucket(now)
        return bucket, rate * self._shares[topic.topic_id]

    def _share_of_led_partitions(self, image: MetadataImage, topic: TopicImage) -> float:
        own = [each for each in companions_of(image, topic) if each.name.rpartition(".")[0] == topic.name]
        leaders = [partition.leader for each in (topic, *own) for partition in each.partitions]
        return max(1, leaders.count(self._broker_id)) / len(leaders)
