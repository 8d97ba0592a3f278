"""Owns the worker groups of an embedded queue, and their log of progress, which the first worker creates."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any, Final, TypeVar

from millpond._core.consumer.record_batch import Reading
from millpond.embedded._letters import DeadLetters
from millpond.embedded._places import LETTERS, Places
from millpond.embedded.commits import Commits
from millpond.embedded.partition import Partition, RawRecord
from millpond.embedded.running import forget_begun
from millpond.embedded.settings import Settings, note_workers
from millpond.embedded.spool import Intake
from millpond.embedded.work import Group, Home
from millpond.embedded.work_log import WorkLog, idle_table
from millpond.embedded.worker import CONCURRENCY_MAX, Worker
from millpond.wire.errors import CorruptBatch, InvalidConfig, MillpondError
from millpond_broker.core.queues.administration import State
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Terms
from millpond_broker.core.queues.machine import ReadProgress
from millpond_broker.core.queues.progress import Progress
from millpond_broker.storage.files import Files
from millpond_broker.storage.log import LogOptions

T = TypeVar("T")

PROGRESS: Final = "__queues"
"""The log of message outcomes."""
_PROGRESS_SEGMENT_BYTES: Final = 1 << 20
_WHY_NOT_BOTH: Final = "a later message with the same key would remove one that nobody has handled"

_logger = logging.getLogger("millpond.embedded")


def beside_workers(options: LogOptions, settings: Settings, path: Path) -> LogOptions:
    """Return the options for the records of a queue that has had workers: they are not compacted (rule 34).

    Raises InvalidConfig if the options ask for compaction. Earlier versions allowed both, and their queues
    still open.
    """
    if options.compaction is None:
        return options
    if settings.has_workers or options.compaction.lag_ms_max is not None:
        raise InvalidConfig(key="cleanup_policy", reason=f"this queue has workers, and {_WHY_NOT_BOTH}")
    _logger.warning("%s is not compacted, because it has workers: %s", path, _WHY_NOT_BOTH)
    return replace(options, compaction=None)


class WorkQueues:
    """Owns the worker groups of a queue, and the log of their progress. Thread-safe."""

    def __init__(
        self,
        files: Files,
        path: Path,
        *,
        letters: DeadLetters,
        settings: Settings,
        places: Places,
        is_compacted: bool,
        commits: Commits,
        intake: Intake,
        open_log: Callable[[str, LogOptions], Partition],
        exists: Callable[[str], bool],
    ) -> None:
        self._files = files
        self._path = path
        self.letters: Final = letters
        self._settings = settings
        self._topic_id = settings.topic_id
        self._is_compacted = is_compacted
        self._places = places
        self._commits = commits
        self._intake = intake
        self._open_log = open_log
        self._exists = exists
        self._lock = threading.Lock()
        self._stored: Partition | None = None
        self._log: WorkLog | None = None
        self._groups: dict[str, Group] = {}
        self._workers: list[Worker[Any, Any]] = []

    def forget_lost_messages(self) -> None:
        """Drop what is stored about messages past the ends of the logs. A power loss with flush="interval"
        may have taken them, or a disk that forgets. Raises OSError, and the errors of an append.

        Call it before any append, since new messages get the same offsets. The result is durable, so no
        later start has to tell the new messages from the lost ones.
        """
        if not self._exists(PROGRESS):
            return
        # A damaged log is left out. Its records may continue behind the damage, and it takes no appends, so
        # no offset is used again.
        whole = {place: each.log for place, each in self.sources().items() if each.log.corruption is None}
        ends = {place: log.log_end for place, log in whole.items()}
        forget_begun(self._files, self._path, ends)
        try:
            progress = self._work_log()
        except CorruptBatch:  # `worker` raises this error to the user.
            return
        for group, (place, log) in product(progress.groups(), whole.items()):
            if progress.truncate_from((group, self._topic_id, place), log.log_end):
                _logger.warning(
                    "%s-%d has lost messages from offset %d on that group %s had got; it resumes there",
                    *(*log.partition, log.log_end, group),
                )

    def _work_log(self) -> WorkLog:
        if self._log is None:
            self._log = WorkLog(self._open_progress(), self._commits)
        return self._log

    def _open_progress(self) -> Partition:
        if self._stored is None:
            options = LogOptions(segment_bytes=_PROGRESS_SEGMENT_BYTES)
            self._stored = self._open_log(PROGRESS, options)
        return self._stored

    def heads(self, place: int) -> dict[str, int]:
        """The offset of each group's first unsettled message in a log. If the progress cannot be read, all
        messages count as unsettled.
        """
        with self._lock:
            if not (self._stored or self._exists(PROGRESS)):
                return {}
            try:
                log = self._work_log()
                groups = log.groups()
                found = log.ask([ReadProgress((group, self._topic_id, place)) for group in groups])
            except (MillpondError, OSError):  # `worker` raises this error to the user.
                return {"(unknown)": 0}
            return {group: each.progress.head for group, each in zip(groups, found, strict=True)}

    def logs(self) -> tuple[list[Partition], list[Partition]]:
        """The log of message outcomes and the log of dead letters, each in a list: empty if absent."""
        with self._lock:
            progress = [self._open_progress()] if self._stored or self._exists(PROGRESS) else []
            return progress, [] if self.letters.log is None else [self.letters.log]

    def knows(self, name: str) -> bool:
        """Whether a group has stored progress."""
        with self._lock:
            return self._exists(PROGRESS) and name in self._work_log().groups()

    def _progress_of_letters(self) -> WorkLog | None:
        """The progress of the groups, or None if there are no dead letters or the progress cannot be read.
        Without the progress, no letter is deleted.
        """
        with self._lock, suppress(MillpondError, OSError):  # `worker` raises such an error to the user.
            if self.letters.log is not None and self._exists(PROGRESS):
                return self._work_log()
        return None

    def dead_letters(self, offset: int) -> list[RawRecord]:
        """Read the next unfinished dead letters from `offset` on. The list is empty at the end."""
        progress = self._progress_of_letters()
        while (records := self.letters.read(offset)) and progress is not None:
            state_of = self.letters.states(progress)
            if left := [each for each in records if state_of(each) is not State.SETTLED]:
                return left
            offset = records[-1].offset + 1
        return records

    def trim_letters(self) -> None:
        """Delete the dead letters that are finished or too old."""
        if (progress := self._progress_of_letters()) is not None:
            self.letters.trim(progress)

    def erase_outlived(self) -> None:
        """Erase old dead letters and old reasons of failures, even while no worker runs. Raises the errors of
        an append.
        """
        if (progress := self._log) is not None:
            self.letters.trim_if_due(progress)
            progress.erase_outlived()

    def worker(
        self,
        name: str,
        *,
        concurrency: int,
        retries: Sequence[float] | None,
        time_limit: float | None,
        weights: Mapping[str, float],
        rate: float = 0.0,
        fair: str = "",
        reading: Reading,
        handlers: int | None = None,
        rejects_bad: bool = False,
    ) -> Worker[Any, Any]:
        """Return a new worker of a group. At first it uses `handlers` of its handlers, by default all."""
        with self._lock:
            group = self._group(name, Terms(concurrency, retries))
            worker = Worker(
                group,
                concurrency=concurrency,
                retries=retries,
                time_limit=time_limit,
                weights=weights,
                rate=rate,
                fair=fair,
                reading=reading,
                handlers=handlers,
                rejects_bad=rejects_bad,
            )
            self._workers = [*(each for each in self._workers if not each.has_left), worker]
            return worker

    def _group(self, name: str, terms: Terms) -> Group:
        """Return a group, and start it if it is not running. The caller has the lock."""
        if not self._is_compacted:
            note_workers(self._files, self._path, self._settings)
        self._check_not_compacted()
        if (group := self._groups.get(name)) is None:
            home = Home(
                self._files,
                self._path,
                self._topic_id,
                self._places,
                self._intake,
                self._work_log(),
                self.letters,
            )
            group = self._groups[name] = Group(home, name, terms)
        return group

    def _check_not_compacted(self) -> None:
        if self._is_compacted and self._places.partitions[0].log.options.compaction is not None:
            reason = f"a compacted queue has no workers: {_WHY_NOT_BOTH}"
            raise InvalidConfig(key="cleanup_policy", reason=reason)

    def sources(self) -> dict[int, Partition]:
        """The logs that workers take from, by place; the dead letters are the last, if there are any."""
        return {**self._places.messages, **({} if self.letters.log is None else {LETTERS: self.letters.log})}

    def change(self, name: str, place: int, function: Callable[[LeaseTable], T]) -> T:
        """Call a function with a group's lease table, and return its result once its changes are stored."""
        # No worker tells the concurrency here. With the highest, all messages that a killed process had taken
        # count as begun.
        with self._lock:
            group = self._group(name, Terms(CONCURRENCY_MAX))
        return group.ask(place, function)

    def read(self, name: str, place: int, function: Callable[[LeaseTable], T]) -> T:
        """The same as `change` for a function that only reads. No group is started or stored for it."""
        with self._lock:
            self._check_not_compacted()
            group, progress = self._groups.get(name), Progress()
            if group is None and (self._stored or self._exists(PROGRESS)):
                progress = self._work_log().read((name, self._topic_id, place))
        if group is not None:
            return group.ask(place, function)
        return function(idle_table(progress, self.sources()[place], has_letters=place != LETTERS))

    def wake_groups(self) -> None:
        """Wake all groups, because there are new records."""
        for group in self._current_groups():
            group.wake()

    def _current_groups(self) -> Iterator[Group]:
        return iter(list(self._groups.values()))

    def close(self) -> None:
        """Close all workers, and wait until the outcomes of their messages are stored."""
        with self._lock:
            for worker in self._workers:
                worker.close()
            for group in self._current_groups():
                group.close()
            self._groups.clear()
