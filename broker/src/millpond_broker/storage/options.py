"""The options with which a log is opened, and how they follow from the settings of its topic.

`replication` and `millpond.embedded._store` create them with `log_options_of`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from millpond.wire.companions import BUILT_IN_TOPICS
from millpond_broker.core.metadata.topic_config import TopicConfig

PREALLOCATE_AFTER_SYNCS: Final = 32
"""After this many syncs, more are likely. A log that is written only occasionally preallocates no space."""


@dataclass(frozen=True, kw_only=True)
class CompactionOptions:
    """The settings of a log that keeps the latest record of each key (rule 34)."""

    dirty_percent: int = 50
    """How much of the log must have been written since the last pass for the next one. A lower value saves
    space and time for new readers; a higher one saves writes.
    """
    lag_ms_min: int = 0
    """How old a segment's records must be before it is cleaned."""
    lag_ms_max: int | None = None
    """How long it may take until a record has been cleaned. None means no limit."""
    erases: bool = False
    """Whether replaced values must be erased in bounded time even without a `lag_ms_max`: within ERASURE_MS
    after `lag_ms_min`.
    """
    delete_retention_ms: int | None = 24 * 3600 * 1000
    """How long tombstones stay after they were cleaned for the first time. None means forever: the values
    that they delete may be in other logs."""


@dataclass(frozen=True, kw_only=True)
class LogOptions:
    """The settings of the topic and of the broker that concern a log."""

    segment_bytes: int = 64 << 20
    """The size at which a segment is sealed. Larger segments mean fewer files; smaller ones allow retention
    and recovery to work in finer steps."""
    segment_ms: int | None = 7 * 24 * 3600 * 1000
    """The span of record timestamps at which a segment is sealed. None means no limit."""
    retention_ms: int | None = None
    """The age at which records may be deleted, in whole segments. None means no limit."""
    retention_bytes: int | None = None
    """The size up to which the log is kept: the oldest segments may be deleted if the rest holds this much.
    None means no limit."""
    idempotency_keys_max: int = TopicConfig.idempotency_keys_max
    """How many of the latest idempotency keys the log remembers at most (rule 71)."""
    index_interval_bytes: int = 4096
    """The distance between two index entries: a lookup scans at most this much, and each entry takes
    memory."""
    sealed_segments_open_max: int = 8
    """How many sealed segments keep their file and indexes open after a read. More take descriptors and
    memory, but save opening them again."""
    compaction: CompactionOptions | None = None
    """None for logs that keep all records of a key."""
    preallocate_after_syncs: int | None = None
    """After how many syncs of small appends space is preallocated (`preallocation`). None means never. The
    owner of such a log calls `release_idle_space` periodically."""
    postpones_files: bool = False
    """Whether the owner of the log has another thread do its `postponed` writes, and so waits for no sync
    (rule 70). Brokers set it; embedded queues have no such thread."""


def log_options_of(
    config: TopicConfig,
    name: str = "",
    *,
    preallocates: bool = True,
    postpones_files: bool = False,
    segment_bytes_max: int | None = None,
) -> LogOptions:
    """Return the options for the logs of a topic with these settings and this `name`."""
    retention_ms = None
    retention_bytes = None
    if config.cleanup_policy != "compact":
        retention_ms = config.retention_ms
        retention_bytes = config.retention_bytes
    preallocate_after_syncs = None
    if preallocates:
        preallocate_after_syncs = PREALLOCATE_AFTER_SYNCS
    compaction = None
    if config.cleanup_policy != "delete":
        delete_retention_ms: int | None = config.delete_retention_ms
        if config.has_grown == "true":  # a deleted value may be in another partition (rule 34)
            delete_retention_ms = None
        compaction = CompactionOptions(
            dirty_percent=config.compaction_dirty_percent,
            lag_ms_min=config.compaction_lag_ms_min,
            lag_ms_max=config.compaction_lag_ms_max,
            # The tables of tasks and of Celery have varying names, and are recognized by their key index.
            erases=config.key_index == "true" or name in BUILT_IN_TOPICS,
            delete_retention_ms=delete_retention_ms,
        )
    return LogOptions(
        segment_bytes=min(config.segment_bytes, segment_bytes_max or config.segment_bytes),
        segment_ms=config.segment_ms,
        retention_ms=retention_ms,
        retention_bytes=retention_bytes,
        compaction=compaction,
        idempotency_keys_max=config.idempotency_keys_max,
        postpones_files=postpones_files,
        preallocate_after_syncs=preallocate_after_syncs,
    )
