"""Computes the metrics of work queues at each scrape: by topic and group, and some by partition as well.

They cover the partitions that this broker leads, so a sum over all brokers covers the whole queue. A scrape
never waits for a coordinator or the disk. It uses the states that `backlog.py` has at hand, and leaves out a
partition whose state is not known yet.

`service.py` passes the gauges on to the broker's metrics.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, get_args

from millpond.wire.errors import MillpondError
from millpond.wire.failing import RECENT_MS, streak_of
from millpond_broker.core.activity.outcomes import TaskOutcomes, merged
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.queues.administration import describe
from millpond_broker.core.queues.demand import count_limited
from millpond_broker.core.queues.pending_changes import Cause
from millpond_broker.core.queues.settings import queue_topic
from millpond_broker.observe.metrics import Gauge
from millpond_broker.queues.backlog import Backlogs
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.replication.lag import hidden_offset_counter, is_cached_for_lag, lag_at
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager

AGE_SECONDS: Final = 60.0
"""How old the counts of queues without workers may be."""
SUMMED: Final = ("ready", "leased", "waiting", "unjudged", "dead", "expired", "blocked_keys")
"""The fields of a `Description` that are added up over a queue's partitions."""
BOUNDS_MS: Final = {f"{ms / 1000:g}": ms for ms in (5, 25, 100, 500, 2000, 10_000, 60_000, 600_000)}
"""The upper bounds of the buckets for waiting times, by their label `le`. Each bucket is a series for every
queue, so there are few.
"""
BOUNDS: Final = (*BOUNDS_MS, "+Inf")

Name = tuple[str, str]
"""Topic and group."""


class _Oldest(NamedTuple):
    """The first unsettled message of a queue in one partition."""

    offset: int
    sent_ms: int
    """The message's timestamp, in ms since 1970."""


class QueueGauges:
    """Computes the metrics of work queues at each scrape."""

    def __init__(self, backlogs: Backlogs, partitions: ReplicaManager, dispatchers: Dispatchers) -> None:
        self._backlogs = backlogs
        self._partitions = partitions
        self._dispatchers = dispatchers
        self._oldest: dict[tuple[str, Partition], _Oldest] = {}
        """By group and partition. It is kept between scrapes, so that a message's time is read only once."""

    def gauges(self, image: MetadataImage, now_ms: int) -> Iterator[Gauge]:
        """Yield the metrics of all queues that have a partition here."""
        counters: dict[Name, Counter[str]] = {}
        attempts: dict[Name, list[TaskOutcomes]] = {}
        for (group, topic_id, _), counted in self._dispatchers.counters.items():
            main = queue_topic(image, topic_id, group)
            if main is not None:
                counts = counters.setdefault((main.name, group), Counter())
                attempts.setdefault((main.name, group), []).append(counted.attempts)
                counts["settled"] += counted.settled
                counts["redelivered"] += counted.redelivered
                counts["cut"] += counted.cut
                counts["lost"] += counted.lost.count
                counts["delivered"] += counted.delivered
                counts.update(counted.dead)
                counts.update({bound: counted.waits_within(ms) for bound, ms in BOUNDS_MS.items()})
                counts["+Inf"] += sum(counted.waits)
        by_queue: dict[Name, Counter[str]] = {}
        yield from self._partition_gauges(image, now_ms, by_queue)
        for (topic, group), counts in by_queue.items():
            labels = {"topic": topic, "group": group}
            for name in ("ready", "limited", "leased", "waiting", "unjudged", "full", "workers"):
                yield f"queue_{name}", labels, counts[name]
            yield "queue_blocked_keys", labels, counts["blocked_keys"]
            yield "queue_paused_keys", labels, counts["paused_keys"]
            if counts["depth"]:
                yield "queue_depth", labels, counts["depth"]
            yield "queue_oldest_seconds", labels, counts["oldest_ms"] / 1000
            yield "queue_unattended_days", labels, counts["unattended_days"]
            yield from _streak_gauges(labels, attempts.get((topic, group), []), counts, now_ms)
            counts.update(counters.get((topic, group), {}))
            for name in ("settled", "delivered", "redelivered", "dead", "expired", "cut", "lost"):
                yield f"queue_{name}_total", labels, counts[name]
            for cause in get_args(Cause):
                yield "queue_deaths_total", labels | {"reason": cause}, counts[cause]
            for bound in BOUNDS:
                yield "queue_delivered_within_total", labels | {"le": bound}, counts[bound]

    def _partition_gauges(
        self, image: MetadataImage, now_ms: int, by_queue: dict[Name, Counter[str]]
    ) -> Iterator[Gauge]:
        """Add the counts of each queue to `by_queue`, and yield the metrics of each partition."""
        earlier_oldest = self._oldest
        self._oldest = {}
        for partition in self._partitions:
            if partition.leader is None or partition.log is None:
                continue
            for group, settings in self._backlogs.groups_of(partition.topic_id):
                state = self._backlogs.state(group, partition, age_s=AGE_SECONDS)
                main = queue_topic(image, partition.topic_id, group)
                if state is None or main is None:
                    continue
                counts = by_queue.setdefault((main.name, group), Counter())
                described = describe(state, now_ms, count_hidden=hidden_offset_counter(partition))
                for name in SUMMED:
                    counts[name] += getattr(described, name)
                counts["limited"] += count_limited(state, now_ms)
                labels = _labels(main.name, group, partition)
                yield "queue_partition_ready", labels, described.ready
                yield "queue_partition_leased", labels, described.leased
                counters = self._dispatchers.counters.get(
                    (group, partition.topic_id, partition.name.partition)
                )
                settled = 0 if counters is None else counters.settled
                yield "queue_partition_settled_total", labels, settled
                counts["full"] += described.is_full
                counts["depth"] = settings.depth or 0
                counts["paused_keys"] = len(settings.paused_keys)
                counts["workers"] = max(counts["workers"], len(described.workers))
                counts["unattended_days"] = self._backlogs.unattended_days(settings)
                offset = described.oldest_offset
                if offset is None:
                    continue
                oldest = earlier_oldest.get((group, partition))
                is_outdated = oldest is None or oldest.offset != offset
                # While the record is being read from the disk, the time of the last scrape stands.
                read_later = _OldestRead(self, group, partition, offset, now_ms)
                if is_outdated and is_cached_for_lag(partition, offset, read_later):
                    oldest = _Oldest(offset, record_time_ms(partition, offset, now_ms))
                if oldest is not None:
                    self._oldest[group, partition] = oldest
                    counts["oldest_ms"] = max(counts["oldest_ms"], now_ms - oldest.sent_ms)

    def note_oldest(self, group: str, partition: Partition, offset: int, now_ms: int) -> None:
        """Keep the time of a queue's first unsettled message for the next scrape, if it can be read now."""
        if partition.leader is not None and is_cached_for_lag(partition, offset, _at_next_scrape):
            self._oldest[group, partition] = _Oldest(offset, record_time_ms(partition, offset, now_ms))


@dataclass(frozen=True)
class _OldestRead:
    """A callback that reads the oldest message's time as soon as the message has come from the disk.

    It does not leave that to the next scrape, by which the message's file may be closed again.
    """

    gauges: QueueGauges
    group: str
    partition: Partition
    offset: int
    now_ms: int = field(compare=False)

    def __call__(self) -> None:
        self.gauges.note_oldest(self.group, self.partition, self.offset, self.now_ms)


def _streak_gauges(
    labels: Mapping[str, str], attempts: list[TaskOutcomes], counts: Counter[str], now_ms: int
) -> Iterator[Gauge]:
    """Yield a queue's streak of failures, as far as this broker sees it."""
    streak = streak_of(merged(attempts, now_ms).slices, now_ms, has_backlog=counts["ready"] > 0)
    has_messages = counts["ready"] or counts["leased"] or counts["waiting"]
    is_over = not has_messages and now_ms - streak.last_ms >= RECENT_MS
    if is_over:
        streak = streak_of((), now_ms)
    yield "queue_streak_failed", labels, streak.failed
    yield "queue_streak_done", labels, streak.done
    yield "queue_streak_seconds", labels, (streak.last_ms - streak.first_ms) / 1000


def _at_next_scrape() -> None:
    """Wake nobody: the next scrape asks again."""


def _labels(topic: str, group: str, partition: Partition) -> Mapping[str, str]:
    priority = partition.name.topic.removeprefix(topic).removeprefix(".") or "normal"
    number = str(partition.name.partition)
    return {"topic": topic, "group": group, "priority": priority, "partition": number}


def record_time_ms(partition: Partition, offset: int, now_ms: int) -> int:
    """Return when a message has arrived, or the present time if it cannot be read."""
    try:
        return now_ms - round(1000 * lag_at(partition, offset).seconds(now_ms))
    except MillpondError:  # this broker has just lost the leadership, or the message
        return now_ms
