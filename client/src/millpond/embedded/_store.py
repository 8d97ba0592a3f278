"""Holds the directory of an embedded queue: opens its logs and services, and closes them after all calls.

`queue` creates one `Store`, and shares it with `_reader` and `_writer`.
"""

from __future__ import annotations

import logging
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, TypeVar

from millpond.embedded._letters import DeadLetters
from millpond.embedded._open_days import OpenDays
from millpond.embedded._places import TOPIC, Places
from millpond.embedded.backup import Source, back_up
from millpond.embedded.commits import Commits
from millpond.embedded.keys import Keys
from millpond.embedded.logs import close_logs, open_log_whole
from millpond.embedded.offsets import GroupOffsets
from millpond.embedded.partition import Partition
from millpond.embedded.retention import needs_of
from millpond.embedded.settings import keep_cleanup_policy, keep_letters, load_settings
from millpond.embedded.shield import Arrivals, Shield
from millpond.embedded.spool import Intake
from millpond.embedded.upkeep import Upkeep
from millpond.embedded.work_queues import PROGRESS, WorkQueues, beside_workers
from millpond.wire.errors import (
    ClientClosed,
    OperationTimeout,
    StorageFailed,
    StorageFull,
)
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.inventory import Inventory
from millpond_broker.storage.log import LogOptions
from millpond_broker.storage.options import log_options_of
from millpond_broker.storage.reserve import Reserve

T = TypeVar("T")

_OFFSETS_TOPIC: Final = "__offsets"
_OFFSETS_SEGMENT_BYTES: Final = 1 << 20
_CLOSE_SECONDS_MAX: Final = 130.0
"""Slightly longer than a producer waits for a hanging disk, so that running calls end first."""

_logger = logging.getLogger("millpond.embedded")


class Store:
    """The parts of an open queue.

    Callers use them inside `shield.run`, which keeps signal handlers out, and inside `tracked_call`, which
    makes `close` wait for the call.
    """

    def __init__(
        self,
        files: Files,
        path: Path,
        partitions: int | None,
        config: TopicConfig,
        letters_ms: float | None,
        *,
        is_of_app: bool,
    ) -> None:
        """`is_of_app`: the queue belongs to an app of `millpond.tasks`, so its keys are the records
        of jobs.
        """
        self.path = path
        self._is_of_app = is_of_app
        self.config = config
        self.reserve = Reserve(files, path, 0, f"in {path.parent}", lambda: time.time_ns() // 1_000_000)
        """The free disk space to keep (rule 73). Its size is 0 unless `_reserved` has opened the queue."""
        self._pid = os.getpid()
        self.shield = Shield("queue")
        self.arrivals = Arrivals()
        # Guards the next two attributes. The main thread never takes it, because its calls run in `shield`.
        self._changed = threading.Condition()
        self.closing = False
        self._calls = 0
        # Held by `close`, so that a second call returns only when the first has released everything.
        self._close_turn = threading.RLock()
        self._closed = False
        self._partitions: list[Partition] = []
        self.keys: Keys | None = None
        # If opening fails at any point, the stack releases everything in reverse order.
        with ExitStack() as taken:
            taken.callback(self.shield.stop)
            try:
                self._directory = DataDirectory.open(files, path, role="embedded", new_id=uuid.uuid4().hex)
                taken.callback(self._directory.close)
                group_commit = GroupCommit(files, self._directory.partitions)
                taken.callback(group_commit.close)
                self.commits = Commits(group_commit)
                taken.callback(self._abandon_logs)
                self._open_logs(files, partitions, letters_ms)
                self.work.forget_lost_messages()
                self.intake.take_in()
                self.upkeep = self._create_upkeep(files)
                self.upkeep.retain()
                self.work.trim_letters()
                self.upkeep.erase()
            except OSError as error:
                raise _storage_error(path, error) from error
            self.upkeep.start()
            self._taken = taken.pop_all()

    def _open_logs(self, files: Files, partitions: int | None, letters_ms: float | None) -> None:
        settings = load_settings(files, self._directory, partitions, self.config.flush)
        config = self.config
        # Disk space is not preallocated in advance, because no thread runs while the queue is idle.
        options = log_options_of(config, preallocates=False)

        def place(topic: str, number: int) -> Path:
            return self._directory.partitions / f"{topic}-{number}-{settings.topic_id}"

        inventory = self._inventory = Inventory(files, self._directory.path)
        if files.exists(place(PROGRESS, 0)):
            options = beside_workers(options, settings, self.path)
        policy = "delete" if options.compaction is None else config.cleanup_policy
        keep_cleanup_policy(files, self.path, settings, policy)
        if letters_ms is not None:
            keep_letters(files, self.path, settings, letters_ms)
        # The log of offsets is created last. If it exists, all others existed too.
        was_whole = files.exists(place(_OFFSETS_TOPIC, 0))

        def open_log(topic: str, number: int, options: LogOptions) -> Partition:
            directory = place(topic, number)
            if was_whole and inventory.known(directory.name) is None and not files.exists(directory):
                _logger.error("%s is missing; its records are lost, and it starts again empty", directory)
            log = open_log_whole(files, inventory, directory, TopicPartition(topic, number), options)
            partition = Partition(log, waits_for_sync=config.flush == "commit")
            self._partitions.append(partition)
            return partition

        for number in range(settings.partitions):
            open_log(TOPIC, number, options)
        offsets = open_log(
            _OFFSETS_TOPIC, 0, LogOptions(segment_bytes=_OFFSETS_SEGMENT_BYTES, segment_ms=None)
        )
        was_whole = False  # the remaining logs are created on demand
        inventory.begin()
        self.data = self._partitions[: settings.partitions]
        self._files = files
        self._offsets_log = offsets
        self.offsets = GroupOffsets(files, offsets, self.commits, _now_ms)

        def open_single(topic: str, options: LogOptions) -> Partition:
            return open_log(topic, 0, options)

        def exists(topic: str) -> bool:
            return place(topic, 0).name in set(inventory) or files.exists(place(topic, 0))

        self.places = Places(self.data, options, open_log=open_single, exists=exists)
        self.offsets.clamp({place: each.log for place, each in self.places.messages.items()})
        self.intake = Intake(files, self.path, self.places, self.commits, self.arrivals)
        self.work = WorkQueues(
            files,
            self.path,
            letters=DeadLetters(
                files,
                self.path,
                settings,
                self.commits,
                open_log=open_single,
                exists=exists,
                counts_open_days=settings.keeps_letters_by_default,
            ),
            settings=settings,
            places=self.places,
            is_compacted=config.cleanup_policy != "delete",
            commits=self.commits,
            intake=self.intake,
            open_log=open_single,
            exists=exists,
        )

    def _create_upkeep(self, files: Files) -> Upkeep:
        if self.config.key_index == "true":
            self.keys = Keys(
                self.data,
                self.commits,
                self.arrivals,
                self.config.keys_max,
                reserve=self.reserve,
                open_days=OpenDays(files, self.path) if self._is_of_app else None,
            )
        return Upkeep(
            files,
            self.path,
            self.config,
            partitions=self._partitions,
            places=self.places,
            needs=needs_of(self.work, self.offsets),
            reserve=self.reserve,
            inventory=self._inventory,
            commits=self.commits,
            keys=self.keys,
            erasers=[self.intake.scheduler.erase_outlived, self.work.erase_outlived],
        )

    @contextmanager
    def tracked_call(self) -> Iterator[None]:
        """Count a running call, for which `close` waits. Raises ClientClosed after `close`."""
        with self._changed:
            if self.closing:
                raise ClientClosed(what="queue")
            self._calls += 1
        try:
            yield
        finally:
            with self._changed:
                self._calls -= 1
                if self.closing:
                    self._changed.notify_all()

    def is_forked(self) -> bool:
        """Whether this process is a child of the one that opened the queue."""
        return os.getpid() != self._pid

    def call_after_intake(self, call: Callable[[], T]) -> T:
        """Make a call that sees all that other processes have produced so far."""
        with self.tracked_call():
            self.intake.take_in(waits=True)
            self.upkeep.retain_if_due()
            return call()

    def take_in_spooled(self) -> bool:
        """Append spooled and due scheduled records. Return whether there were any. Raises ClientClosed."""
        with self.tracked_call():
            return self.intake.poll()

    def backup(self, to: Path) -> None:
        """Copy all logs to another directory. Raises as `Queue.backup`."""
        with self.tracked_call(), self.work.letters.being_copied():
            self.intake.take_in()
            progress, _ = self.work.logs()
            scheduled = [] if self.places.scheduled is None else [self.places.scheduled]
            source = Source(
                self.path,
                records=lambda: [*self.places.messages.values(), *self.work.logs()[1]],
                positions=[*progress, *scheduled, self._offsets_log],
                pause=self._producing_nothing(),
                is_compacted=self.config.cleanup_policy != "delete",
            )
            back_up(self._files, source, to)

    @contextmanager
    def _producing_nothing(self) -> Iterator[None]:
        """Pause the producing of scheduled messages and dead letters, while a backup reads its positions.

        If the copy had batches that its stored sequence numbers do not count yet, it would later take new
        batches for repetitions of those, and drop them.
        """
        with self.intake.scheduler.turn, self.work.letters.producing:
            yield

    def close(self) -> None:
        """Wait for running calls, and release everything. Raises as `Queue.close`."""
        self.shield.run(self._close)
        self.shield.join(_CLOSE_SECONDS_MAX)

    def _close(self) -> None:
        with self._close_turn:
            with self._changed:
                self.closing = True
                self._changed.notify_all()
                self.arrivals.notify()
                if not self._changed.wait_for(lambda: not self._calls, _CLOSE_SECONDS_MAX):
                    raise OperationTimeout(what="closing the queue", timeout=_CLOSE_SECONDS_MAX)
            if self._closed:
                return
            self._closed = True
            with self._taken:  # releases everything, also after an error
                self.work.close()
                self.intake.take_in(is_last=True)
                self.upkeep.stop()
                close_logs(self._partitions, self._inventory, self.path)

    def _abandon_logs(self) -> None:
        for partition in self._partitions:
            partition.log.abandon()


def _storage_error(path: Path, error: OSError) -> StorageFull | StorageFailed:
    if error.errno in DISK_FULL:
        return StorageFull(path=str(path))
    return StorageFailed(path=str(path), reason=str(error))


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
