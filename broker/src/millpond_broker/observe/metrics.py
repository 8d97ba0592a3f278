"""The metrics of a broker: plain numbers, which are converted to the Prometheus format only when they are
scraped.

Counters are integer attributes that only the event loop's thread changes. Incrementing one takes 0.1 µs, a
Prometheus object would take 1.5 µs. Values that can be computed when they are needed come from `gauges`.

`app` makes the one `BrokerMetrics` of a broker, and serves `render` at /metrics.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector

from millpond_broker.observe.load import ClientLoad, ProcessLoad
from millpond_broker.observe.recent_batches import RecentBatches
from millpond_broker.observe.refusals import Refusals

PREFIX: Final = "millpond_"

SECONDS: Final = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025),
    *(0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)
"""The upper bounds of the buckets, from a write to the page cache to a disk that hangs, each about twice the
previous one."""

REASSIGNMENT_SECONDS: Final = (*SECONDS[6:], 30.0, 60.0, 120.0)
"""The bucket bounds for reassignments in consumer groups: members have a minute to give partitions up."""

Gauge = tuple[str, Mapping[str, str], float]
"""The name without the prefix, the labels, and the value. The labels must not be changed afterwards."""


class Histogram:
    """A histogram of durations, which keeps only bucket counts and the sum."""

    __slots__ = ("_bounds", "_counts", "sum_seconds")

    def __init__(self, bounds: Sequence[float] = SECONDS) -> None:
        assert list(bounds) == sorted(set(bounds)), "bounds are strictly increasing"
        self._bounds = tuple(bounds)
        self._counts = [0] * (len(bounds) + 1)
        self.sum_seconds = 0.0

    def observe(self, seconds: float) -> None:
        """Record one duration."""
        self._counts[bisect_left(self._bounds, seconds)] += 1
        self.sum_seconds += seconds

    @property
    def count(self) -> int:
        """The number of recorded durations."""
        return sum(self._counts)

    def buckets(self) -> list[tuple[str, float]]:
        """Return the buckets for Prometheus: (upper bound, number of times up to it), ending with "+Inf"."""
        ends = [*map(repr, self._bounds), "+Inf"]
        return list(zip(ends, map(float, accumulate(self._counts)), strict=True))


WRITES_MS: Final = (1, 2, 3, 5, 10, 20, 30, 50, 100, 200, 300, 500, 1000, 2000, 3000, 5000, 10_000)
"""The upper bounds, in ms, of the latency buckets for a topic's writes. Each bucket in use takes one series
in `core.activity.history`.
"""
TOPICS_MAX: Final = 1000
"""How many topics have metrics of their own. Further topics are counted together."""
OTHER_TOPICS: Final = "(others)"
"""The label for topics that are not counted separately. No topic can have this name."""


class Traffic:
    """Counts the records and bytes produced to a topic, the bytes fetched from it, and the batches that were
    acknowledged, with the sum and the buckets of their latencies.
    """

    __slots__ = ("bytes_in", "bytes_out", "records_in", "write_buckets", "write_seconds", "writes")

    def __init__(self) -> None:
        self.records_in = 0
        self.bytes_in = 0
        self.bytes_out = 0
        self.writes = 0
        self.write_seconds = 0.0
        self.write_buckets = [0] * (len(WRITES_MS) + 1)


def _no_gauges() -> Iterable[Gauge]:
    return ()


class BrokerMetrics:
    """The metrics of one broker since its process was started."""

    __slots__ = (
        "append_seconds",
        "batches_in",
        "batches_out",
        "bytes_in",
        "bytes_out",
        "client_load",
        "direct_streams",
        "duplicates",
        "fetch_read_seconds",
        "fetch_streams",
        "gauges",
        "loop_lag_last_seconds",
        "loop_lag_seconds",
        "process_load",
        "produce_seconds",
        "produce_streams",
        "reassignment_seconds",
        "recent",
        "records_in",
        "refusals",
        "refused",
        "sync_failures",
        "sync_seconds",
        "syncs",
        "topics",
    )

    def __init__(self) -> None:
        self.batches_in = 0
        self.records_in = 0
        self.bytes_in = 0
        self.batches_out = 0
        self.bytes_out = 0
        self.duplicates = 0
        self.refused: dict[str, int] = {}
        """How many batches were refused, by error code."""
        self.refusals: Final = Refusals()
        self.produce_streams = 0
        self.fetch_streams = 0
        self.direct_streams = 0
        self.syncs = 0
        self.sync_failures = 0
        self.produce_seconds = Histogram()
        self.append_seconds = Histogram()
        self.sync_seconds = Histogram()
        self.fetch_read_seconds = Histogram()
        self.loop_lag_seconds = Histogram()
        self.reassignment_seconds = Histogram(REASSIGNMENT_SECONDS)
        self.loop_lag_last_seconds = 0.0
        self.gauges: Callable[[], Iterable[Gauge]] = _no_gauges
        """Computes the metrics that are not counted here. `app` sets it to `Broker.gauges`."""
        self.topics: dict[str, Traffic] = {}
        self.recent: Final = RecentBatches()
        self.process_load: Final = ProcessLoad()
        self.client_load: Final = ClientLoad()

    def appended(self, topic: str, records: int, size_bytes: int) -> None:
        """Count a producer's batch that was appended."""
        self.batches_in += 1
        self.records_in += records
        self.bytes_in += size_bytes
        traffic = self.topics.get(topic) or self._add_topic_traffic(topic)
        traffic.records_in += records
        traffic.bytes_in += size_bytes

    def acknowledged(self, topic: str, seconds: float) -> None:
        """Count a batch that was acknowledged this long after it arrived."""
        traffic = self.topics.get(topic) or self._add_topic_traffic(topic)
        traffic.writes += 1
        traffic.write_seconds += seconds
        traffic.write_buckets[bisect_left(WRITES_MS, 1000 * seconds)] += 1

    def fetched(self, topic: str, batches: int, size_bytes: int) -> None:
        """Count batches that were read for a consumer."""
        self.batches_out += batches
        self.bytes_out += size_bytes
        (self.topics.get(topic) or self._add_topic_traffic(topic)).bytes_out += size_bytes

    def _add_topic_traffic(self, topic: str) -> Traffic:
        if len(self.topics) >= TOPICS_MAX:
            topic = OTHER_TOPICS
        return self.topics.setdefault(topic, Traffic())

    def forget_deleted(self, topics: Container[str]) -> None:
        """Forget the traffic of topics that no longer exist."""
        for name in [name for name in self.topics if name not in topics and name != OTHER_TOPICS]:
            del self.topics[name]

    def traffic(self, topics: Container[str]) -> Iterator[Gauge]:
        """Yield the traffic metrics of each topic. `topics` has the names of all existing topics; others are
        forgotten.
        """
        self.forget_deleted(topics)
        for name, traffic in list(self.topics.items()):
            labels = {"topic": name}
            yield "topic_records_in_total", labels, traffic.records_in
            yield "topic_bytes_in_total", labels, traffic.bytes_in
            yield "topic_bytes_out_total", labels, traffic.bytes_out


_COUNTERS: Final = {
    "batches_in": "Batches appended for producers",
    "records_in": "Records in the appended batches",
    "bytes_in": "Bytes of the appended batches, as received",
    "batches_out": "Batches sent to consumers",
    "bytes_out": "Bytes of the batches sent to consumers",
    "duplicates": "Batches that were sent again and recognised as duplicates",
    "syncs": "Syncs of unsynced logs to disk",
    "sync_failures": "Logs whose sync failed",
}
_GAUGES: Final = {
    "produce_streams": "Open produce streams",
    "fetch_streams": "Open fetch streams",
    "direct_streams": "Streams of clients that have a direct connection",
    "loop_lag_last_seconds": "Delay of the event loop at the last measurement",
}
_HISTOGRAMS: Final = {
    "produce_seconds": "Time from receiving a batch to acknowledging it",
    "append_seconds": "Time to append a batch to its log",
    "sync_seconds": "Time of one sync",
    "fetch_read_seconds": "Time to read one chunk for a consumer",
    "loop_lag_seconds": "Delay of the event loop, measured once a second",
    "reassignment_seconds": "Time from a change in a consumer group until every partition has its reader",
}
_LOOKED_UP: Final = {
    "unanswered_bytes": "Bytes of batches that were received but not acknowledged yet",
    "unanswered_bytes_max": "Limit of unanswered_bytes: limits.produce_bytes_max",
    "clients": "Clients connected to this broker, by client_id",
    "client_requests_total": "Calls and stream messages received, by client_id",
    "client_batches_in_total": "Batches received, including table writes and job commands, by client_id",
    "client_bytes_in_total": "Bytes of the requests received, by client_id",
    "client_bytes_out_total": "Bytes of the records and values that were read, by client_id",
    "client_deliveries_total": "Responses with records that were sent to consumers and workers, by client_id",
    "request_wait_seconds_total": "Time that requests waited for their turn, in waits of 5 ms or more",
    "jwt_signatures_checked_total": "Checks of the signature of a token from an identity provider",
    "callers_refused_total": "Calls refused because the caller did not show who it is",
    "access_refused_total": "Requests, or topics in them, that callers had no right to",
    "quota_used": "How much of a limit a principal or tenant uses, on this broker or in the cluster",
    "quota_limit": "The limit of a principal or tenant",
    "quota_throttled_seconds_total": "How long answers were held back because of the rate of a quota",
    "trouble": "1 for each kind of problem that this broker has; its log and /readyz have details",
    "metadata_version": "Number of commands applied from the metadata log",
    "cluster_role": "1 for the role that the cluster has, and 0 for the others",
    "standby_moment_age_seconds": "Age of a standby's last recovery point; infinite while it has none",
    "standby_source_gone_back": "1 if a standby's mirror has stopped because its source has gone back",
    "standby_gaps": "How often a standby's source has deleted records before they were copied",
    "is_controller": "1 if this broker is the cluster's controller",
    "controller_unheard_seconds": "Time since the controller last answered: metadata may be this old",
    "brokers": "Brokers of the cluster by state, according to this broker",
    "leader_elections_total": "Partition leaders elected while this broker was the controller, by reason",
    "isr_shrinks_total": "Removals of a replica from a partition's ISR that this broker decided",
    "isr_expansions_total": "Additions of a replica to a partition's ISR that this broker decided",
    "partitions_led": "Partitions that this broker leads",
    "partitions_under_replicated": "Partitions led by this broker with replicas that are not in sync",
    "partitions_under_min_insync": "Partitions led by this broker with too few in-sync replicas for acks=all",
    "partitions_without_leader": "Partitions of the cluster without a leader, according to this broker",
    "partitions_moving": "Partitions led by this broker that are being given other replicas",
    "disk_free_bytes": "Free space of the disk with this broker's data",
    "topic_records_in_total": "Records that producers sent to a topic, at the leaders of its partitions",
    "topic_bytes_in_total": "Bytes that producers sent to a topic, as received",
    "topic_bytes_out_total": "Bytes of a topic that were sent to consumers",
    "topic_refused_total": "Writes to a topic that were refused, by cause; a repeated one counts again",
    "log_start_offset": "First offset of a partition",
    "log_end_offset": "Offset of the next record of a partition",
    "high_watermark_offset": "Offset after the last record that consumers can read",
    "log_bytes": "Size of a partition's segments in bytes",
    "log_segments": "Number of a partition's segments",
    "idempotency_keys": "Idempotency keys that a replica remembers",
    "idempotency_window_seconds": "How far back a replica remembers every idempotency key, up to a day",
    "is_leader": "1 if this broker leads the partition",
    "replicas": "Number of replicas of a partition that this broker leads",
    "in_sync_replicas": "Number of in-sync replicas of a partition that this broker leads",
    "groups_not_measured": "Consumer groups beyond the limit of exported partitions, which have no metrics",
    "group_members": "Members of a consumer group",
    "group_members_stuck": "Members that commit nothing although they are alive and their lag grows",
    "group_paused": "1 if an operator has paused the consumer group",
    "group_partition_stuck_seconds": "How long a consumer group has been failing on one record",
    "group_reassignments_total": "Reassignments of a group's partitions since its coordinator took over",
    "group_partitions_moved_total": "Partitions that a group's reassignments have given to a member",
    "group_revocations_timed_out_total": "Members removed because they did not give partitions up in time",
    "group_lag_records": "Records of a partition that a consumer group has not committed",
    "group_lag_seconds": "How long the first record of a partition has waited that a group has not committed",
    "queue_unjudged": "Ready and waiting messages that the queue's filter may still reject",
    "queue_ready": "Messages of a work queue that are due and not leased, in partitions led by this broker",
    "queue_limited": "Ready messages that wait for a slot or a token of their key",
    "queue_leased": "Messages of a work queue that workers have, in partitions led by this broker",
    "queue_waiting": "Messages that wait for another attempt, in partitions led by this broker",
    "queue_blocked_keys": "Keys whose first message waits for a retry, a delay, a limit or an operator",
    "queue_paused_keys": "Keys of a work queue that are paused; each broker reports all of them",
    "queue_full": "Partitions that lease nothing new because too many messages are with workers",
    "queue_depth": "Unsettled messages at which a work queue refuses more, if it has that setting",
    "queue_workers": "Workers that take messages from this broker",
    "queue_oldest_seconds": "Age of the oldest message that is not settled, in partitions led by this broker",
    "queue_unattended_days": "Days of uptime since a queue last had workers",
    "queue_settled_total": "Messages of a work queue settled by this broker",
    "queue_delivered_total": "Messages of a work queue that this broker has given to workers, with repeats",
    "queue_delivered_within_total": "First deliveries, at most `le` seconds after the timestamp",
    "queue_deaths_total": "Messages that failed permanently at this broker, by reason",
    "queue_cut_total": "Unfinished messages deleted by retention: ttl, retention_bytes or an unused queue",
    "queue_lost_total": "Unsettled offsets that were passed because their records are lost",
    "queue_redelivered_total": "Failed attempts that are followed by another one",
    "queue_streak_failed": "Failed attempts of a queue since at least half of its attempts last succeeded",
    "queue_streak_done": "Attempts that succeeded during that streak, or shortly before it",
    "queue_streak_seconds": "Time from the first failure of that streak to its last",
    "queue_dead_total": "Messages that failed permanently, in partitions led by this broker",
    "queue_expired_total": "Messages past their time to live, in partitions led by this broker",
    "queue_partition_ready": "Messages of one partition that are due and not leased",
    "queue_partition_leased": "Messages of one partition that workers have",
    "queue_partition_settled_total": "Messages of one partition settled by this broker",
    "attempts_failed_total": "Failed attempts of a task's jobs whose state this broker leads",
    "attempts_streak_failed": "Failed attempts of a task since at least half of its attempts last succeeded",
    "attempts_streak_done": "Attempts that succeeded during that streak, or in the 30 seconds before it",
    "attempts_streak_seconds": "Time from the first failure of that streak to its last",
    "scheduled_pending": "Scheduled messages that wait on this broker",
    "scheduled_due": "Of these, messages that are due and not sent yet",
    "scheduled_late_seconds": "For how long the first of these has been due",
    "transaction_open_seconds": "For how long the oldest open transaction has held up consumers of a topic",
    "scheduled_set_aside": "Scheduled messages that are due, and that their topic does not take",
    "scheduled_posted_total": "Scheduled messages that this broker has sent",
    "schema_subjects": "Subjects of the schema registry, if this broker has it",
    "schema_versions": "Versions of all subjects, deleted ones included",
    "schema_bytes": "Size of all schemas in bytes",
    "indexed_keys": "Keys in the indexes of the partitions that this broker leads",
    "key_waits": "Reads that wait for a change of a key; one with a long key counts several times",
    "schema_checked_total": "Records that were compared with the schemas of their topic",
    "schema_refused_total": "Of these, records that did not match",
}
"""The help texts of the metrics that `BrokerMetrics.gauges` yields."""


class BrokerCollector(Collector):
    """Converts the counters to Prometheus metric families when they are collected."""

    def __init__(self, metrics: BrokerMetrics) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        metrics = self._metrics
        for name, text in _COUNTERS.items():
            yield CounterMetricFamily(PREFIX + name, text, value=getattr(metrics, name))
        refused = CounterMetricFamily(PREFIX + "refused", "Batches refused, by error", labels=["code"])
        for code, count in sorted(metrics.refused.items()):
            refused.add_metric([code], count)
        yield refused
        for name, text in _GAUGES.items():
            yield GaugeMetricFamily(PREFIX + name, text, value=getattr(metrics, name))
        for name, text in _HISTOGRAMS.items():
            histogram: Histogram = getattr(metrics, name)
            family = HistogramMetricFamily(PREFIX + name, text)
            family.add_metric([], histogram.buckets(), histogram.sum_seconds)
            yield family


def _render_gauges(gauges: Iterable[Gauge]) -> str:
    """Render the computed gauges, which may come in any order, as one metric family for each name.

    Each partition has several gauges, which make up most of the output, and the event loop is blocked while
    they are rendered. Writing the text directly takes a ninth of the time that Prometheus objects would (13
    ms instead of 119 for 4,096 partitions).
    """
    families: dict[str, list[str]] = {}
    labels: Mapping[str, str] | None = None
    text = ""
    for name, its_labels, value in gauges:
        if its_labels is not labels:  # most gauges of a partition share one object
            labels = its_labels
            text = _render_labels(its_labels)
        if (lines := families.get(name)) is None:
            title = _LOOKED_UP.get(name, name)
            kind = "counter" if name.endswith("_total") else "gauge"
            lines = [f"# HELP {PREFIX}{name} {title}\n# TYPE {PREFIX}{name} {kind}"]
            families[name] = lines
        lines.append(f"{PREFIX}{name}{text} {value}")
    return "".join("\n".join(lines) + "\n" for lines in families.values())


_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


def _render_labels(labels: Mapping[str, str]) -> str:
    pairs = ",".join(f'{name}="{value.translate(_ESCAPES)}"' for name, value in labels.items())
    return f"{{{pairs}}}" if pairs else ""


def render(metrics: BrokerMetrics) -> tuple[int, str, bytes]:
    """Return the response to a scrape: status, content type and body, including metrics of the process."""
    registry = CollectorRegistry()
    registry.register(BrokerCollector(metrics))
    ProcessCollector(registry=registry)
    return 200, CONTENT_TYPE_LATEST, generate_latest(registry) + _render_gauges(metrics.gauges()).encode()
