"""Stores the progress of work queues: the events of the broker's state machine, in a log of their own.

It takes the place of a cluster's queue coordinator. `work` stores its steps here, and `work_queues` and
`_letters` read the progress.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from typing import Any, Final

from millpond.embedded.commits import Commits
from millpond.embedded.partition import LEADER_EPOCH, Partition, PendingAppend
from millpond.wire.errors import MillpondError
from millpond.wire.records.batch import DecodedBatch, parse_batch
from millpond_broker.core.coordination import Event, is_snapshot_due, load, slices
from millpond_broker.core.coordinator_log import StoredState, event_batch, snapshot_batch
from millpond_broker.core.queues.events import ProgressLoaded
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.machine import LoadProgress, QueueMachine, ReadProgress
from millpond_broker.core.queues.progress import Progress

_READ_BYTES: Final = 1 << 20
_logger: Final = logging.getLogger("millpond.embedded")


class WorkLog:
    """The progress of all worker groups: a `QueueMachine`, and the log of its events. Thread-safe."""

    def __init__(self, partition: Partition, commits: Commits) -> None:
        """Read the log. Raises CorruptBatch if it is damaged."""
        self._partition = partition
        self._commits = commits
        self._lock = threading.Lock()
        self._load()

    def _load(self) -> None:
        self._machine = QueueMachine()
        offset, _ = self._partition.bounds()
        state = StoredState(offset)
        is_empty = True
        while records := self._partition.read(offset, _READ_BYTES):
            _, _, offsets, times, keys, values, _ = zip(*records, strict=True)
            state.add(DecodedBatch(values, keys, None, times, offsets))
            offset = records[-1].offset + 1
            is_empty = False
        # An empty log is new, or its files were removed. All groups then start from scratch.
        if not is_empty:
            load(self._machine, state.records())
        self._snapshot_bytes = state.snapshot_bytes
        self._event_bytes = state.event_bytes
        self._matches_log = True
        """False after a failed sync: the machine may have applied events that the log has lost."""

    def groups(self) -> list[str]:
        """The groups that have stored progress."""
        with self._lock:
            return sorted(group for group, _ in self._machine.topics())

    def read(self, key: tuple[str, str, int]) -> Progress:
        """The stored progress of a group, topic id and place."""
        progress: Progress = self.ask([ReadProgress(key)])[0].progress
        return progress

    def truncate_from(self, key: tuple[str, str, int], log_end: int) -> bool:
        """Drop the progress past the end of a log, and return whether there was any. That is durable also
        with flush="interval". Raises the errors of an append.
        """
        progress = self.read(key)
        progress.leased_to = 0  # `leased_to` is stored ahead of the messages, so it is no sign of a loss.
        if not progress.reaches(log_end):
            return False
        with self._lock:
            # A broker derives the offset of the truncation from leader epochs. These logs have only one
            # epoch, so the offset is put into the event directly.
            now_ms = _now_ms()
            request = LoadProgress(key, ((LEADER_EPOCH, 0),), log_end)
            loaded, *others = self._machine.decide(request, now_ms).events
            assert isinstance(loaded, ProgressLoaded), "a load begins with this event"
            self._wait_durable(self._append([loaded._replace(truncated_from=log_end), *others], now_ms))
        return True

    def sync_with(self, messages: Partition) -> None:
        """Make all progress and these messages durable, also with flush="interval". Raises as an append."""
        if not self._partition.waits_for_sync:
            for error in self._commits.wait(
                [messages.all_appended(), self._partition.all_appended()]
            ).values():
                raise error

    def ask(self, requests: Sequence[object]) -> list[Any]:
        """Run requests for different partitions through the state machine, store their events as durably as
        records, and return the replies. Raises the errors of an append; nothing was changed then.
        """
        with self._lock:
            if not self._matches_log:  # the log was truncated after a failed sync
                self._partition.check_takes_appends()
                self._load()
            now_ms = _now_ms()
            decisions = [self._machine.decide(request, now_ms) for request in requests]
            for decision in decisions:
                if isinstance(decision.reply, MillpondError):
                    raise decision.reply
            events = [event for decision in decisions for event in decision.events]
            if events:
                ticket = self._append(events, now_ms)
                if self._partition.waits_for_sync:
                    self._wait_durable(ticket)
                if is_snapshot_due(self._event_bytes, self._snapshot_bytes):
                    try:
                        self._compact(now_ms)
                    except MillpondError as error:
                        _logger.warning("the log of work queues could not be compacted: %s", str(error))
        return [decision.reply for decision in decisions]

    def erase_outlived(self) -> None:
        """Write a snapshot if that removes an old segment (rule H7). Raises the errors of an append."""
        with self._lock:
            now_ms = _now_ms()
            if self._matches_log and self._partition.has_outlived_segment(now_ms):
                self._compact(now_ms)

    def _append(self, events: Sequence[Event], now_ms: int) -> PendingAppend:
        """Append events and apply them. The caller has the lock."""
        records = [self._machine.codec.encode(event) for event in events]
        ticket = self._partition.append([parse_batch(event_batch(records, now_ms))])
        for event in events:
            self._machine.apply(event)
        self._event_bytes += sum(map(len, records))
        return ticket

    def _wait_durable(self, ticket: PendingAppend) -> None:
        for error in self._commits.wait([ticket]).values():
            self._matches_log = False
            raise error

    def _compact(self, now_ms: int) -> None:
        """Write a snapshot, and remove what came before it."""
        _, taken_at = self._partition.bounds()
        self._snapshot_bytes = self._event_bytes = 0
        for part in slices(self._machine):
            self._partition.append([parse_batch(snapshot_batch(taken_at, part, now_ms))])
            self._snapshot_bytes += sum(map(len, part))
        self._wait_durable(self._partition.append([parse_batch(snapshot_batch(taken_at, [], now_ms))]))
        with self._partition.lock:
            self._partition.log.trim(taken_at)


def idle_table(progress: Progress, log: Partition, *, has_letters: bool) -> LeaseTable:
    """Return a lease table without workers, for questions about stored progress."""
    start, end = log.bounds()
    table = LeaseTable(
        progress, load=0, epoch_start=end, epoch_began=0, now=0, jitter=float, has_letters=has_letters
    )
    table.advance(start, log.readable_end)
    return table


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
