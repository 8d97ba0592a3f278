"""Metrics that are computed when they are scraped: the replicas on this broker, and its view of the cluster.

They cost nothing on the path of a batch. A scrape makes one pass over the metadata and one over the replicas,
which blocks the event loop for some milliseconds if there are thousands. `broker.py` is the caller.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from millpond_broker.core.metadata.apply import BrokerState, MetadataImage, PartitionImage
from millpond_broker.core.metadata.replicas import members
from millpond_broker.observe.metrics import BrokerMetrics, Gauge
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.space import WatchedFiles


def of_cluster(image: MetadataImage, broker_id: int) -> Iterator[Gauge]:
    """Yield the metrics of the metadata that this broker has applied. A partition is counted by the broker
    that leads it, so a sum over all brokers counts it once; a partition without a leader is counted by every
    broker.
    """
    yield "metadata_version", {}, image.version
    expected = members(image)
    states = Counter(image.brokers[broker].state for broker in expected)
    for state in BrokerState:
        yield "brokers", {"state": state.name.lower()}, states[state]
    yield "brokers", {"state": "left"}, len(image.brokers) - len(expected)
    led = leaderless = under_replicated = under_min_insync = moving = 0
    for topic in image.topics.values():
        for partition in topic.partitions:
            if partition.leader is None:
                leaderless += 1
            elif partition.leader == broker_id:
                led += 1
                moving += bool(partition.adding or partition.removing)
                target = partition.target
                under_replicated += not set(target).issubset(partition.isr)
                under_min_insync += len(partition.isr) < topic.min_insync_of(len(target))
    yield "partitions_led", {}, led
    yield "partitions_under_replicated", {}, under_replicated
    yield "partitions_under_min_insync", {}, under_min_insync
    yield "partitions_without_leader", {}, leaderless
    yield "partitions_moving", {}, moving


def of_partitions(partitions: Iterable[Partition], image: MetadataImage, now_ms: int) -> Iterator[Gauge]:
    """Yield the metrics of each replica on this broker whose log is open."""
    for partition in partitions:
        log = partition.log
        leader = partition.leader
        if log is None:
            continue
        # One dict for all metrics of a partition, so that its labels are rendered only once.
        labels = {"topic": partition.name.topic, "partition": str(partition.name.partition)}
        yield "log_start_offset", labels, log.log_start
        yield "log_end_offset", labels, log.log_end
        yield "high_watermark_offset", labels, partition.high_watermark
        yield "log_bytes", labels, log.size_bytes
        yield "log_segments", labels, log.segment_count
        keys = log.producers.keys
        if keys.count:
            yield "idempotency_keys", labels, keys.count
        if not keys.is_blank or leader is not None:
            yield "idempotency_window_seconds", labels, keys.window_ms(now_ms) // 1000
        yield "is_leader", labels, int(leader is not None)
        if leader is None:
            continue
        state = _partition_image(image, partition)
        if state is not None:
            yield "replicas", labels, len(state.replicas)
            yield "in_sync_replicas", labels, len(state.isr)


def of_traffic(metrics: BrokerMetrics, image: MetadataImage, files: WatchedFiles) -> Iterator[Gauge]:
    """Yield each topic's traffic on this broker, and the free disk space."""
    yield from metrics.traffic(image.topic_ids)
    for topic_id, code, count in metrics.refusals.totals():
        if (topic := image.topics.get(topic_id)) is not None:
            yield "topic_refused_total", {"topic": topic.name, "code": code.value}, count
    if files.free is not None:
        yield "disk_free_bytes", {}, files.free


def _partition_image(image: MetadataImage, partition: Partition) -> PartitionImage | None:
    """Return the partition's metadata, or None if its topic is being deleted."""
    topic_id, number = partition.key
    topic = image.topics.get(topic_id)
    if topic is None or number >= len(topic.partitions):
        return None
    return topic.partitions[number]
