"""The settings of a partition, derived from those of its broker and its topic.

`replica_manager` hands them to each `Partition`, whenever the metadata concern that partition.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from millpond.wire.companions import TO_BE_REPLACED
from millpond_broker.core.cluster.internal_topics import is_internal, shown_name
from millpond_broker.core.keys.admission import KeyRules
from millpond_broker.core.metadata.image import PRIMARY, ClusterRole, TopicImage
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.core.storage.batch_changes import AS_SENT, BatchSettings
from millpond_broker.core.storage.batch_checks import AdmissionLimits
from millpond_broker.core.storage.retention import FAR_AHEAD_MS
from millpond_broker.storage.options import LogOptions, log_options_of
from millpond_broker.storage.reserve import segment_bytes_max


@dataclass(frozen=True, kw_only=True)
class PartitionOptions:
    """The settings of the broker and of the topic that concern a partition."""

    limits: AdmissionLimits
    record_bytes_max: int
    waits_for_sync: bool
    """Whether records count only once they are synced, as with flush=commit."""
    flush_interval_ms: int
    batches: BatchSettings = AS_SENT
    """How the leader changes a batch before it appends the batch."""
    catch_up_rate: int | None = None
    """The topic's hard limit for each replica that is not in sync (rule 79)."""
    is_restoring: bool = False
    """The topic is being restored: only the restore writes to the partition, and nobody reads it."""
    keys: KeyRules | None = None
    """None unless the topic has a key index."""
    is_to_be_deleted: bool = False
    """Whether the topic is closed only so that it can be deleted. It then still tells its offsets."""
    read_only: ClusterRole | None = None
    """The cluster's role, if that forbids new records and deletions (rule M1). Internal topics go on."""

    @classmethod
    def of(
        cls, config: TopicConfig, limits: AdmissionLimits, keys: KeyRules | None = None
    ) -> PartitionOptions:
        """Return the options for the partitions of a topic with this configuration."""
        return cls(
            limits=limits,
            record_bytes_max=config.record_bytes_max,
            waits_for_sync=config.flush == "commit",
            flush_interval_ms=config.flush_interval_ms,
            batches=BatchSettings.of(config),
            catch_up_rate=config.catch_up_rate,
            is_restoring=config.restoring > 0,
            is_to_be_deleted=config.restoring == TO_BE_REPLACED,
            keys=keys,
        )

    @property
    def is_mirrored(self) -> bool:
        """Whether the partition's records come from the mirror of another cluster."""
        return self.read_only is not None and self.read_only.is_standby

    @property
    def unsynced_seconds_max(self) -> float:
        """How long an appended batch may wait until its sync is begun."""
        if self.waits_for_sync:
            return 0.0
        return self.flush_interval_ms / 1000

    @property
    def takes_times_far_ahead(self) -> bool:
        """Whether producers may date records a day ahead. If so, a segment with such a date is no sign of a
        wrong clock (rule 35).
        """
        return self.limits.timestamp_ahead_ms_max >= FAR_AHEAD_MS


class TopicSettings(NamedTuple):
    """All settings that the partitions of one topic share on this broker."""

    topic_name: str
    """The name that clients see."""
    options: PartitionOptions
    log_options: LogOptions

    @classmethod
    def of(
        cls,
        topic: TopicImage,
        limits: AdmissionLimits,
        reserve_bytes: int,
        role: ClusterRole = PRIMARY,
    ) -> TopicSettings:
        """Derive the settings. `reserve_bytes` is the size of the disk's reserve, which bounds that of a
        segment (rule 73).
        """
        keys = KeyRules.of(topic.config, len(topic.partitions))
        options = PartitionOptions.of(topic.config, limits, keys)
        if role.is_read_only and not is_internal(topic.topic_id):
            options = replace(options, read_only=role)
        log_options = log_options_of(
            topic.config,
            topic.name,
            postpones_files=True,
            segment_bytes_max=segment_bytes_max(reserve_bytes),
        )
        return cls(shown_name(topic), options, log_options)
