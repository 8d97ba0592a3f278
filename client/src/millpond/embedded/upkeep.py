"""Log maintenance for an embedded queue: background retention, periodic syncs, compaction and expiry.

`_store` starts and stops its threads. Calls that write also run retention when it is due.
"""

from __future__ import annotations

import logging
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from millpond.embedded._places import Places
from millpond.embedded.commits import Commits
from millpond.embedded.keys import Keys
from millpond.embedded.partition import Partition
from millpond.embedded.retention import Needs
from millpond.wire.errors import MillpondError
from millpond.wire.uptime import Uptime
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.storage.files import Files
from millpond_broker.storage.inventory import Inventory
from millpond_broker.storage.missing import inventory_entry_of
from millpond_broker.storage.reserve import Reserve

RETENTION_SECONDS: Final = 5.0
"""How often retention runs while records are written. Until then a queue can exceed its limits."""
UNATTENDED_SECONDS: Final = 5.0
"""How often a thread checks retention. Writes do that too, but this process may write nothing."""
COMPACTION_SECONDS: Final = 5.0
"""The interval between checks for partitions that are due for compaction."""
SOON_SECONDS: Final = 0.5
"""The interval between checks for compaction if `compaction_lag_ms_max` is set, and between runs of retention
while the disk is nearly full.
"""
EXPIRY_SECONDS: Final = 0.25
"""How often expired keys that nobody asks for get their tombstones."""
BUCKETS_MAX: Final = 1 << 21
"""The buckets of compaction's hash table of keys: 24 MB, for a million and a half keys in one pass."""
BYTES_PER_SECOND: Final = 16 << 20
"""How fast compaction reads and writes. Its thread leaves most of the time to the program."""

_logger = logging.getLogger("millpond.embedded")


class _CompactionStopped(Exception):
    """Raised to end a running compaction when the queue is being closed."""


class Upkeep:
    """Runs retention, and the threads that sync and compact. Call `stop` before the logs are closed."""

    def __init__(
        self,
        files: Files,
        path: Path,
        config: TopicConfig,
        *,
        partitions: Sequence[Partition],
        places: Places,
        needs: Callable[[int], Needs],
        reserve: Reserve,
        inventory: Inventory,
        commits: Commits,
        keys: Keys | None,
        erasers: Sequence[Callable[[], None]],
    ) -> None:
        """`partitions`: all logs, including those created later. `needs` returns the `Needs` of a place.
        `erasers` delete obsolete records from the logs to which retention does not apply, such as that of
        scheduled messages.
        """
        self._files = files
        self._path = path
        self._config = config
        self._partitions = partitions
        self._places = places
        self._data = places.partitions
        self._needs = needs
        self._reserve = reserve
        self._inventory = inventory
        self._commits = commits
        self._keys = keys
        self._erasers = erasers
        self._has_limit = config.retention_ms is not None or config.retention_bytes is not None
        self._uptime = Uptime()
        """For how long this process has had the queue open."""
        self._retention_due = 0.0
        self._stopping = threading.Event()
        self._is_paced = True
        self._threads: list[threading.Thread] = []

    def start(self) -> None:
        """Start the threads that the settings call for."""
        if self._has_limit:
            self._start(self._retain_forever, "millpond-retain")
        if self._config.flush == "interval":
            self._start(self._flush_forever, "millpond-flush")
        if self._config.cleanup_policy != "delete":
            self._start(self._compact_forever, "millpond-compact")
        if self._keys is not None:
            self._start(self._expire_forever, "millpond-expire")

    def _start(self, target: Callable[[], None], name: str) -> None:
        thread = threading.Thread(target=target, name=name, daemon=True)
        self._threads.append(thread)
        thread.start()

    def stop(self) -> None:
        """End the threads. If old values must be erased by a deadline, compact now, because nothing compacts
        a closed queue.
        """
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        self._is_paced = False
        for partition in self._data:
            if self._config.compaction_lag_ms_max is not None or self._owes_erasure(partition):
                self._compact_to_end(partition)

    def _owes_erasure(self, partition: Partition) -> bool:
        with suppress(MillpondError), partition.lock:  # a log that cannot be read cannot be compacted
            return partition.log.owes_erasure(_now_ms())
        return False

    def _flush_forever(self) -> None:
        failed: set[Partition] = set()
        while not self._stopping.wait(self._config.flush_interval_ms / 1000):
            try:
                self._commits.sync(self._partitions)
            except MillpondError as error:
                _logger.error("%s was not flushed: %s", self._path, str(error))  # noqa: TRY400 - a traceback would not help
            for partition in self._partitions:
                failure = partition.log.failure
                if failure is not None and partition not in failed:
                    failed.add(partition)
                    _logger.error("acknowledged records may be lost, and new ones are refused: %s", failure)

    def _expire_forever(self) -> None:
        assert self._keys is not None, "the thread is started for them"
        logged: dict[Partition, str] = {}
        while not self._stopping.wait(EXPIRY_SECONDS):
            for partition in self._data:
                try:
                    for _ in self._keys.work(partition):
                        if self._stopping.wait(0.001):  # the program's threads get the lock
                            return
                except MillpondError as error:
                    if logged.get(partition) != error.code:
                        logged[partition] = error.code
                        _logger.warning("keys of %s do not expire: %s", partition.log.directory, str(error))

    # --- retention ------------------------------------------------------------------------------------

    def _retain_forever(self) -> None:
        while not self._stopping.wait(SOON_SECONDS if self._reserve.is_near else UNATTENDED_SECONDS):
            if self._reserve.is_near:
                self.retain()
            else:
                self.retain_if_due()
            self.erase()

    def erase(self) -> None:
        """Call the erasers. Errors are only logged, and the next call tries again."""
        for eraser in self._erasers:
            try:
                eraser()
            except (MillpondError, OSError) as error:
                _logger.warning("old records of %s were not erased: %s", self._path, str(error))

    def retain_if_due(self) -> None:
        """Apply retention, at most every RETENTION_SECONDS. Errors are only logged, because the caller's
        records are already written.
        """
        if time.monotonic() >= self._retention_due:
            self.retain()

    def retain(self) -> None:
        """Delete the records that are past the retention limits, in all logs of messages."""
        self._retention_due = time.monotonic() + RETENTION_SECONDS
        self._reserve.refresh()
        self._uptime.note(_now_ms(), round(1000 * time.monotonic()), is_serving=True)
        for place, partition in self._places.messages.items():
            needs = self._needs(place) if self._has_limit else Needs({}, 0)
            with partition.lock:
                log = partition.log
                start = log.log_start
                if log.failure is None and log.corruption is None:
                    try:
                        log.seal_if_ahead(_now_ms())
                        log.seal_if_old(_now_ms(), may_read=True)
                        log.retain(_now_ms(), partition.readable_end, needs.is_needed, self._uptime)
                        if self._reserve.is_near and (settled_end := needs.settled_end) is not None:
                            log.trim_segments(min(settled_end, partition.readable_end, log.durable_end))
                    except MillpondError as error:
                        _logger.warning("retention of %s: %s", log.directory, str(error))
                    self._inventory.note(log.directory.name, inventory_entry_of(log))
                end = log.log_start
            needs.removed("{}-{}".format(*log.partition), start, end)
        try:
            self._inventory.save()
        except OSError as error:  # it can be written later
            _logger.warning("the inventory of %s could not be written: %s", self._path, str(error))

    # --- compaction -----------------------------------------------------------------------------------

    def _compact_forever(self) -> None:
        seconds = COMPACTION_SECONDS if self._config.compaction_lag_ms_max is None else SOON_SECONDS
        with suppress(_CompactionStopped):
            while not self._stopping.wait(seconds):
                self._reserve.refresh()
                for partition in self._data:
                    has_news = partition.log.compacted.cleaned_to < partition.log.log_end
                    self._try_to_compact(partition, is_forced=self._reserve.is_near and has_news)

    def _compact_to_end(self, partition: Partition) -> None:
        """Compact a partition to its end. That takes several passes if the table of keys is too small."""
        log = partition.log
        before = -1
        while before < log.compacted.cleaned_to < log.log_end:
            before = log.compacted.cleaned_to
            self._try_to_compact(partition, is_forced=True)

    def _try_to_compact(self, partition: Partition, *, is_forced: bool = False) -> None:
        try:
            self.compact(partition, is_forced=is_forced)
        except (MillpondError, OSError) as error:
            _logger.warning("%s was not compacted: %s", partition.log.directory, str(error))

    def compact(self, partition: Partition, *, is_forced: bool = False) -> None:
        """Compact one partition if it is due or `is_forced`. Raises OSError, StorageFailed, StorageFull."""
        with partition.lock:
            log = partition.log
            if log.failure is not None or log.corruption is not None:
                return
            end = partition.readable_end
            job = log.plan_cleaning(
                below=end,
                settled_below=end if self._keys is None else min(end, self._keys.indexed_end(partition)),
                now_ms=_now_ms(),
                unique=uuid.uuid4().hex,
                is_forced=is_forced,
            )
            if job is not None and self._reserve.is_near:
                job = job.as_urgent()
        if job is not None:
            partition.clean(self._files, replace(job, slots_max=BUCKETS_MAX), self._throttle)

    def _throttle(self, size_bytes: int) -> None:
        """Sleep for as long as these bytes take at BYTES_PER_SECOND. Raises _CompactionStopped
        after `stop`.
        """
        if self._is_paced and self._stopping.wait(size_bytes / BYTES_PER_SECOND):
            raise _CompactionStopped


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
