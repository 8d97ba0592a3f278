"""Samples this broker's traffic, queues and lag into its history of the last hour, and measures its topics.

Each broker has only its *share* of the cluster's figures, and clients add the shares up. `app.py` runs
the periodic sampling, and `rpc/activity.py` serves the figures.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from millpond.wire.activity import STEP_MS, bucket_names
from millpond_broker.core.activity.history import SHARES_SERIES, History, Series
from millpond_broker.core.activity.outcomes import TaskOutcomes
from millpond_broker.core.metadata.image import BrokerState, MetadataImage
from millpond_broker.groups.lag import LagMonitor
from millpond_broker.observe.metrics import WRITES_MS, BrokerMetrics
from millpond_broker.queues.figures import QueueCensus
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.schedules.coordinator import Schedules
from millpond_broker.system import Clock

SAMPLE_SECONDS_MIN: Final = 1.0
"""The least time between two samples, however many callers ask."""
LEAD_MS: Final = 1500
"""How long before the end of each step of the history the sample is taken."""
RECENT_STEPS: Final = 3
"""The steps over which a current rate is taken."""

_WRITE_BUCKETS: Final = bucket_names("write_ms", WRITES_MS)


class Activity:
    """The figures and the history of one broker."""

    def __init__(
        self,
        image: Callable[[], MetadataImage],
        partitions: ReplicaManager,
        clock: Clock,
        *,
        metrics: BrokerMetrics,
        queues: QueueCensus,
        tasks: Callable[[], Iterable[tuple[str, str, TaskOutcomes]]],
        groups: LagMonitor,
        schedules: Schedules,
    ) -> None:
        self._image = image
        self._partitions = partitions
        self._clock = clock
        self._metrics = metrics
        self._queues = queues
        self.tasks: Final = tasks
        """Gives the state topic, name and outcomes of each task that has had attempts lately."""
        self._groups = groups
        self._schedules = schedules
        self.now_ms: Final = clock.now_ms
        self.history: Final = History(clock.now_ms())
        self._sampled_at: float | None = None
        self._sampling = asyncio.Lock()

    def seconds_to_next_sample(self) -> float:
        """Return the time until LEAD_MS before the end of a step."""
        return (STEP_MS - (self._clock.now_ms() + LEAD_MS) % STEP_MS) / 1000

    async def sample(self) -> None:
        """Add the present figures to the history, unless that was done a moment ago."""
        async with self._sampling:
            if (
                self._sampled_at is not None
                and self._clock.monotonic() - self._sampled_at < SAMPLE_SECONDS_MIN
            ):
                return
            sample: defaultdict[Series, float] = defaultdict(float)
            queues, is_complete = await self._queues.count(self._image(), lambda _topic, _group: True)
            # Queues or lags that cannot be read count as one more share, which no broker delivers. A client
            # then sees that the sum is incomplete.
            lacks_figures = not is_complete or bool(self._groups.incomplete())
            sample[SHARES_SERIES] = _shares_in(self._image()) + lacks_figures
            for name, figures in queues.items():
                sample[Series(*name, "backlog")] = figures.ready + figures.leased + figures.waiting
                sample[Series(*name, "dead")] = figures.dead
            for key, amount in self._queues.totals(self._image()):
                sample[key] += amount
            for topic, task, outcomes in self.tasks():
                sample[Series(topic, "", "failed", task)] = outcomes.failed
            for group, _, lags in self._groups.lags():
                for topic, lag in lags:
                    sample[Series(topic, group, "lag")] = lag.records
            self._metrics.forget_deleted(self._image().topic_ids)
            for topic, traffic in self._metrics.topics.items():
                for counter in ("records_in", "bytes_in", "bytes_out", "writes"):
                    sample[Series(topic, "", counter)] = getattr(traffic, counter)
                sample[Series(topic, "", "write_ms")] = 1000 * traffic.write_seconds
                for bucket, count in zip(_WRITE_BUCKETS, traffic.write_buckets, strict=True):
                    if count:
                        sample[Series(topic, "", bucket)] = count
            self.history.record(self._clock.now_ms(), sample)
            self._sampled_at = self._clock.monotonic()

    def topics(self) -> dict[str, Counter[str]]:
        """Return the sizes of the partitions led here, and the counts of scheduled messages, by topic."""
        topics = self._image().topics
        counts_by_topic = {
            topics[topic_id].name: counts
            for topic_id, counts in self._schedules.counts().items()
            if topic_id in topics
        }
        for partition in self._partitions:
            log = partition.log
            if partition.leader is None or log is None:
                continue
            if log.log_end:
                counts = counts_by_topic.setdefault(partition.name.topic, Counter())
                transactions = log.producers.transactions
                counts["messages"] += transactions.count_records(log.log_start, partition.high_watermark)
                counts["estimates"] += not transactions.is_count_exact(log.log_start)
                counts["size_bytes"] += log.size_bytes
        return counts_by_topic

    def refusals(self) -> dict[str, Mapping[str, int]]:
        """Return the counts of recently refused writes, by topic and cause."""
        topics = self._image().topics
        recent = self._metrics.refusals.recent(self._clock.monotonic())
        return {topics[key].name: counts for key, counts in recent.items() if key in topics}

    def size_bytes(self) -> int:
        """Return the size of all replicas on this broker."""
        return sum(partition.log.size_bytes for partition in self._partitions if partition.log is not None)


def _shares_in(image: MetadataImage) -> int:
    """Return how many shares a complete sum of the figures has: one for each broker that is not fenced. If
    any partition has no leader, there is one more, which no broker delivers.
    """
    running = sum(broker.state is not BrokerState.FENCED for broker in image.brokers.values())
    if running == len(image.brokers):  # the usual case, which needs no pass over all partitions
        return running
    has_leaderless = any(
        partition.leader is None for topic in image.topics.values() for partition in topic.partitions
    )
    return running + has_leaderless
