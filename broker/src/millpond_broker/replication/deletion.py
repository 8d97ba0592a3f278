"""Deletes the oldest records of a partition that this broker leads: by a trim, by retention, or for space.

No deletion passes the last stable offset or the durable end. Each ends with `Partition.advance`, which
pushes the new log start to the followers (rule 7); `deletion_guard` is their side.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from millpond.wire.errors import InvalidRequest, OffsetOutOfRange
from millpond_broker.core.cluster.internal_topics import is_internal
from millpond_broker.observe.logs import event
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.log import Log
from millpond_broker.system import Clock, ClusterClock

_log: Final = logging.getLogger(__name__)

IsNeeded = Callable[[Partition, int, bool], bool]
"""`is_needed(partition, end, is_cut)` returns whether a queue still needs records before offset `end` (rule
Q12). `is_cut` says that the records are deleted regardless, because the topic exceeds its size limit.
"""


def trim(partition: Partition, before_offset: int) -> int:
    """Delete the records before an offset, which is at most the high watermark. Return the new log start.

    The trim stops at the last stable offset. Lost records before the trimmed offset are no longer reported.
    Raises OffsetOutOfRange, StorageFailed, StorageFull, InvalidRequest with a key index (rule K6), and the
    errors of `Partition.leading`.
    """
    before_offset = trim_end(partition, before_offset)
    log, _ = partition.leading()
    old_start = log.log_start
    # With flush=interval, the high watermark may exceed the durable end, and only durable records can be
    # trimmed.
    log.trim(min(before_offset, log.durable_end))
    _report_deletion(partition, log, old_start, "trim")
    partition.damage.forget_losses_before(before_offset)
    partition.advance()
    return log.log_start


def trim_end(partition: Partition, before_offset: int) -> int:
    """Return how far `trim` would go, or raise why it would be rejected."""
    log, leader = partition.leading()
    name = partition.name
    if partition.keys is not None and before_offset > log.log_start:
        raise InvalidRequest(reason=f"topic {name.topic!r} has a key index; delete keys instead")
    if before_offset > leader.high_watermark:
        raise OffsetOutOfRange(
            topic=name.topic,
            partition=name.partition,
            offset=before_offset,
            log_start=log.log_start,
            log_end=leader.high_watermark,
        )
    return min(before_offset, partition.stable_end)


def trim_mirrored(partition: Partition, before_offset: int) -> None:
    """Follow the log start of a standby's source, as far as the log is committed and durable. Raises
    StorageFailed, StorageFull, and the errors of `Partition.leading`.
    """
    log, _ = partition.leading()
    old_start = log.log_start
    log.trim(min(before_offset, partition.stable_end, log.durable_end))
    if log.log_start > old_start:
        partition.rebuild_key_index()
        partition.wake_watchers()  # tables drop the keys of the deleted records (rule 63)
    partition.advance()


def retain(partition: Partition, is_needed: IsNeeded, clock: ClusterClock) -> None:
    """Apply the topic's retention (rule 35). Raises the errors of `Log.retain` and `Partition.leading`."""
    log, leader = partition.leading()
    if partition.options.is_restoring:
        return  # nobody knows yet which records the topic's work queues need
    if partition.options.read_only is not None:
        return  # rule M1
    deletable_end = _deletable_end(log, leader.high_watermark, clock)
    old_start = log.log_start
    now_ms = clock.retention_ms()
    uptime = None if partition.options.takes_times_far_ahead else clock.uptime
    log.retain(now_ms, deletable_end, partial(is_needed, partition), uptime)
    _report_deletion(partition, log, old_start, "retention")
    partition.advance()


def trim_settled(partition: Partition, end: int, clock: Clock) -> None:
    """Delete the whole segments before offset `end`, to make room (rule 73). Raises as `retain`."""
    log, leader = partition.leading()
    if partition.options.is_restoring or partition.options.read_only is not None:
        return
    deletable_end = _deletable_end(log, leader.high_watermark, clock)
    old_start = log.log_start
    log.trim_segments(min(end, deletable_end))
    _report_deletion(partition, log, old_start, "space")
    partition.advance()


def _deletable_end(log: Log, high_watermark: int, clock: Clock) -> int:
    """Return the offset below which records are durable, and no transaction keeps them (rule 35)."""
    monotonic_ms = int(clock.monotonic() * 1000)
    kept_from = log.producers.transactions.kept_from(high_watermark, monotonic_ms)
    return min(kept_from, log.durable_end)


def _report_deletion(partition: Partition, log: Log, old_start: int, why: str) -> None:
    """Log which records were deleted, and wake the readers. Internal topics are left out: coordinators trim
    their logs all the time, and lose nothing by it.
    """
    if log.log_start > old_start and not is_internal(partition.topic_id):
        fields = {"from_offset": old_start, "next_offset": log.log_start, "why": why}
        event(_log, logging.INFO, "records_deleted", log=str(partition.name), **fields)
        partition.wake_watchers()  # tables drop the keys of the deleted records (rule 63)
