"""Writes the dead letters of an embedded queue (rule Q9), and deletes those that nobody needs.

All groups share one log of dead letters. A group's progress at the place LETTERS (see `_places`) says which
of its letters are redriven, and which are finished: purged, cancelled, or handled after a redrive. Letters
are deleted in two ways:

- A *trim* moves the log start past the letters that are finished or have expired. It stops at the first
  letter that must stay, such as a redriven one.
- A *sweep* rewrites the segments behind that letter, without the old letters that may go.

The groups' threads (`work`) produce letters and trim the log.
"""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from itertools import product, takewhile
from pathlib import Path
from typing import Final

from millpond._core.queue_topics import DeadLetter, dead_letter
from millpond.embedded._open_days import OpenDays
from millpond.embedded._places import LETTERS, TOPIC
from millpond.embedded._read_ahead import RECORD_BYTES, ReadAhead, size_of
from millpond.embedded.commits import Commits
from millpond.embedded.partition import Partition, RawRecord
from millpond.embedded.settings import Settings, note_letters_expire
from millpond.embedded.work_log import WorkLog, idle_table
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import MillpondError, OffsetOutOfRange
from millpond.wire.ranges import OffsetSet, ranges_of
from millpond.wire.records.header import KEYED_ID_MIN
from millpond_broker.core.queues.administration import State, locate
from millpond_broker.core.queues.dead_letter_format import encode_dead_letters
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.pending_dead_letters import TOGETHER_MAX, Letter, Letters
from millpond_broker.core.queues.progress import LetterProducer, Redelivery
from millpond_broker.storage.files import Files
from millpond_broker.storage.log import LogOptions

TRIM_SECONDS: Final = 5.0
"""How often the groups' threads look for letters to delete."""
TRIM_WORK_SECONDS: Final = 0.1
"""How long one trim may keep a group's thread from serving its workers."""
SWEEP_SECONDS: Final = 3600.0
"""The interval between sweeps. It is long because a sweep may have to copy a segment."""
_SEGMENT_BYTES: Final = 8 << 20
"""Deleted letters give their space back in steps of this size."""
_TOGETHER_BYTES: Final = 4 << 20
"""The most bytes in one batch of several letters. A broker's limit is lower, because a large batch would hold
up its event loop.
"""
_READ_BYTES: Final = 1 << 20
_SCAN_BYTES: Final = 64 << 10
"""The size of one read of a trim or sweep. It is small, so that decoding takes little of
TRIM_WORK_SECONDS.
"""
_TOPIC: Final = TOPIC + DEAD_LETTERS

_logger = logging.getLogger("millpond.embedded")


class DeadLetters:
    """Owns the log of dead letters, which is created for the first one. Thread-safe."""

    def __init__(
        self,
        files: Files,
        path: Path,
        settings: Settings,
        commits: Commits,
        *,
        open_log: Callable[[str, LogOptions], Partition],
        exists: Callable[[str], bool],
        counts_open_days: bool,
    ) -> None:
        """With `counts_open_days`, only the days on which the queue was open count towards a letter's age."""
        self._files = files
        self._settings = settings
        self._commits = commits
        self._retention_ms = settings.letters_ms or math.inf
        self._open_days = OpenDays(files, path) if counts_open_days else None
        self._open_log = partial(open_log, _TOPIC, LogOptions(segment_bytes=_SEGMENT_BYTES))
        self._note_expiry = partial(note_letters_expire, files, path, settings)
        self._creating = threading.Lock()
        self.log: Partition | None = self._open() if exists(_TOPIC) else None
        self.producing: Final = threading.Lock()
        """Held while letters are appended. A backup holds it to pause those appends."""
        self._staying: Final = threading.Lock()
        """Held while letters are deleted, and by callers that must prevent that. It guards the attributes
        below.
        """
        self._trim_due = self._sweep_due = 0.0
        self._copies = 0
        """The number of backups in progress. No sweep runs during a backup."""
        self._swept_to = 0
        """The offset at which the next sweep continues, if the last one ran out of time. Otherwise 0."""
        self._unwanted = OffsetSet()
        """The letters that sweeps have found to be deletable, and have not deleted yet."""
        self._unwanted_bytes = 0
        """Their estimated size. An unfinished sweep deletes them only once this is worth copying a
        segment.
        """
        self._warned = ""
        self._offsets: defaultdict[str, OffsetSet] = defaultdict(OffsetSet)
        """The offsets of each group's letters, as far as `_indexed_end`."""
        self._indexed_end = 0

    def _open(self) -> Partition:
        log = self._open_log()
        # `produce` waits for the sync with any `flush`, so the log may be reopened after a failed sync.
        log.waits_for_sync = True
        return log

    def created(self) -> Partition:
        """Return the log, creating it if needed. Raises the errors of `Log.open`."""
        with self._creating:
            if self.log is None:
                self.log = self._open()
            return self.log

    # --- producing --------------------------------------------------------------------------------------

    @property
    def is_damaged(self) -> bool:
        """Whether the log is corrupt, and so takes no more letters. The next trim logs a warning
        about that.
        """
        return self.log is not None and self.log.log.corruption is not None

    def produce(self, group: str, letters: Letters, source: Partition, place: int, ahead: ReadAhead) -> None:
        """Durably append the next batch of a group's pending `letters`, unless the log has it already.

        `source` is the log with the original messages, and `place` is its number. Raises the errors of a read
        and of an append.

        A broker stores how many letters share a batch before it writes the batch. This method does not,
        because earlier versions would fail to load that number. After a crash, it reads from the log of dead
        letters which letters were written.
        """
        assert letters.producer is not None, "the caller has stored a producer id"
        waiting = letters.after([], TOGETHER_MAX)
        log = self.created()
        if (ids := self._produced_since(letters.producer)) is not None:
            topic, number = source.log.partition
            if found := [each for each in waiting if f"{topic}-{number}-{each[0]}" in ids]:
                letters.produced(found)
            else:
                # Retention has removed those letters or their messages. Their sequence numbers are used up,
                # so the next batch needs a new producer id.
                letters.set_producer_id(new_producer_id())
            return
        if whole := list(_fitting(waiting, partial(_message_at, ahead, place))):
            with self.producing:
                self._note_expiry(log.bounds()[1])
                ticket = log.append([encode_dead_letters(whole, group, letters.producer, _now_ms())])
            for failure in self._commits.wait([ticket]).values():
                raise failure
        letters.produced(waiting[: len(whole) or 1])  # a message that was removed gets no letter

    def _produced_since(self, producer: LetterProducer) -> set[str] | None:
        """Return the message ids of the letters that this producer has written from its stored sequence on,
        once they are durable. Returns None if it has written nothing with that sequence.
        """
        log = self.created()
        with log.lock:
            state = log.log.producers.get(producer.producer_id)
        if state is None or state.batches[-1].last_sequence < producer.sequence:
            return None
        for failure in self._commits.wait([log.all_appended()]).values():
            raise failure
        return {
            _facts_of(record).id
            for batch in state.batches
            if batch.last_sequence >= producer.sequence
            for record in self.read(batch.base_offset, 1)
            if record.offset <= batch.base_offset + batch.last_sequence - batch.first_sequence
        }

    # --- reading --------------------------------------------------------------------------------------

    def read(self, offset: int, bytes_max: int = _READ_BYTES) -> list[RawRecord]:
        """Read the next letters from `offset` on, finished ones too. The list is empty at the end."""
        return [] if self.log is None else self.log.read_remaining(offset, bytes_max)

    def _from(self, offset: int) -> Iterator[RawRecord]:
        bytes_max = 1  # most scans end at the first letter
        while records := self.read(offset, bytes_max):
            yield from records
            offset = records[-1].offset + 1
            bytes_max = _SCAN_BYTES

    @property
    def has_deleted(self) -> bool:
        """Whether some letters may have left the log."""
        return self.log is not None and bool(self.log.log.log_start or self.log.log.compacted_to)

    def offsets_of(self, group: str) -> OffsetSet:
        """The offsets of a group's letters that are still in the log. Each letter is read only once."""
        with self._staying:
            for record in self._from(self._indexed_end):
                self._offsets[_group_of(record)].add(record.offset, record.offset + 1)
                self._indexed_end = record.offset + 1
            for offsets in self._offsets.values():
                offsets.discard(0, self.created().bounds()[0])
            return self._offsets.get(group, OffsetSet()).copy()

    def _deleted_among(self, offsets: OffsetSet) -> OffsetSet:
        """Return those of these offsets that have no record in the log."""
        deleted = offsets.copy()
        read_to = 0
        for start, end in offsets:
            while read_to < end and (records := self.read(max(start, read_to), 1)):
                for part in ranges_of(record.offset for record in records):
                    deleted.discard(*part)
                read_to = records[-1].offset + 1
        return deleted

    @contextmanager
    def keeping(self, offsets: OffsetSet) -> Iterator[OffsetSet]:
        """Yield those of these letters that still exist. None is deleted within the block, so the caller can
        redrive them.
        """
        with self._staying:
            for part in offsets:
                self._unwanted.discard(*part)
            left = offsets.copy()
            for part in self._deleted_among(offsets) if self.has_deleted else ():
                left.discard(*part)
            yield left

    def states(self, progress: WorkLog) -> Callable[[RawRecord], State]:
        """Return a function that tells a letter's stored state: DEAD, SETTLED if the letter is finished, or
        any other state while it is redriven.
        """

        @cache
        def table_of(group: str) -> LeaseTable:
            stored = progress.read((group, self._settings.topic_id, LETTERS))
            return idle_table(stored, self.created(), has_letters=False)

        return lambda record: locate(table_of(_group_of(record)), record.offset, 0).state

    # --- deleting -------------------------------------------------------------------------------------

    @contextmanager
    def being_copied(self) -> Iterator[None]:
        """Prevent sweeps while a backup copies the log. If a sweep removed the last letters during the copy,
        the copy would end early, and would give their offsets to new letters.
        """
        with self._staying:
            self._copies += 1
        try:
            yield
        finally:
            with self._staying:
                self._copies -= 1

    def trim(self, progress: WorkLog) -> None:
        """Delete the letters that are too old, and finished ones at the start. Errors are only logged."""
        with self._staying:
            self._trim(progress, math.inf)

    def trim_if_due(self, progress: WorkLog) -> None:
        """Trim for about TRIM_WORK_SECONDS, if a trim is due. If the lock is taken, this returns at once: its
        holder may be waiting for the caller, which is a group's thread.
        """
        if (now := time.monotonic()) >= self._trim_due and self._staying.acquire(blocking=False):
            try:
                self._trim_due = now + TRIM_SECONDS
                self._trim(progress, now + TRIM_WORK_SECONDS)
            finally:
                self._staying.release()

    def _trim(self, progress: WorkLog, until: float) -> None:
        """Trim, and sweep if that is due, until the monotonic time `until`. The caller holds `_staying`."""
        if (log := self.log) is None:
            return
        try:
            log.check_takes_appends()
            state_of, start, stays = self.states(progress), log.readable_end, None
            for count, record in enumerate(self._from(0)):
                if not count and self._open_days is not None:
                    self._open_days.count_today(_now_ms())
                if not self._may_go(record, state_of(record)):
                    start = record.offset
                    stays = record
                    break
                if count and time.monotonic() >= until:
                    start = record.offset
                    self._trim_due = 0.0
                    break
            # The progress is synced before the trim, or a power loss could bring deleted letters back.
            if start > log.bounds()[0]:
                progress.sync_with(log)
            with log.lock:
                log.log.trim(min(start, log.log.durable_end))
            if stays is not None and self._is_out_of_time(stays) and time.monotonic() >= self._sweep_due:
                self._sweep(log, progress, until)
        except (MillpondError, OSError) as error:
            self._trim_due = time.monotonic() + TRIM_SECONDS
            self._warn(str(error))

    def _sweep(self, log: Partition, progress: WorkLog, until: float) -> None:
        """Delete the old letters that a trim cannot reach, because an earlier letter must stay."""
        if (first := self._settings.letters_expire_from) is None or self._copies:
            return
        state_of = self.states(progress)
        unwanted = self._unwanted
        start = max(first, self._swept_to)
        self._swept_to, self._sweep_due = 0, time.monotonic() + SWEEP_SECONDS
        for record in takewhile(self._is_out_of_time, self._from(min(start, log.readable_end))):
            if self._may_go(record, state_of(record)):
                unwanted.add(record.offset, record.offset + 1)
                self._unwanted_bytes += len(record.key or b"") + len(record.value or b"") + RECORD_BYTES
            if time.monotonic() >= until:
                self._swept_to = record.offset + 1
                self._sweep_due = 0.0
                break
        if not unwanted or (self._swept_to and self._unwanted_bytes < _SEGMENT_BYTES):
            return
        self._unwanted = OffsetSet()
        self._unwanted_bytes = 0
        progress.sync_with(log)
        with log.lock:
            job = log.log.plan_removal(unwanted, secrets.token_hex(16))
        try:
            log.clean(self._files, job, lambda _size_bytes: None)
        finally:
            # If the disk was full, only some of the letters were deleted.
            for part, offsets in product(self._deleted_among(unwanted), self._offsets.values()):
                offsets.discard(*part)

    def _is_out_of_time(self, record: RawRecord) -> bool:
        """Whether a sweep may find old letters behind this one: it is past its retention itself, or a wrong
        clock has dated it in the future.
        """
        return self._is_old(record) or record.timestamp > _now_ms()

    def _is_old(self, record: RawRecord) -> bool:
        """Whether a letter is past its retention: by the clock, and in open days too if those are counted."""
        if record.timestamp >= _now_ms() - self._retention_ms:
            return False
        days = self._open_days
        return days is None or record.timestamp < days.uptime.time_before(int(self._retention_ms))

    def _may_go(self, record: RawRecord, state: State) -> bool:
        """Whether a letter may be deleted: it is finished, or it is old and not redriven. Letters from a
        version that kept them for ever do not expire.
        """
        if state is not State.DEAD or not self._is_old(record):
            return state is State.SETTLED
        first = self._settings.letters_expire_from
        if first is not None and record.offset >= first:
            return True
        self._warn(f"group {_group_of(record)} has some from an earlier version, which stay until purged")
        return False

    def _warn(self, reason: str) -> None:
        if reason != self._warned:
            self._warned = reason
            _logger.warning("dead letters in %s are not deleted: %s", self.created().log.directory, reason)


def new_producer_id() -> int:
    """Return an id under which a group produces the letters of one log."""
    return secrets.randbelow(KEYED_ID_MIN)


def _message_at(ahead: ReadAhead, place: int, offset: int) -> RawRecord | None:
    """Return a message, or None if it was removed or lost."""
    with suppress(OffsetOutOfRange):
        if chunk := ahead.chunk_at(place, offset):
            return next(iter(chunk.between(offset, offset + 1)), None)
    return None


def _fitting(
    letters: Sequence[Letter], read: Callable[[int], RawRecord | None]
) -> Iterator[tuple[RawRecord, Redelivery]]:
    """Yield the original messages of the first letters, up to the first that is gone or exceeds the batch."""
    size_bytes = 0
    for count, (offset, redelivery) in enumerate(letters):
        if (message := read(offset)) is None:
            return
        size_bytes += size_of([message]) + len(redelivery.reason)
        if count and size_bytes > _TOGETHER_BYTES:
            return
        yield message, redelivery


def _facts_of(record: RawRecord) -> DeadLetter:
    letter = dead_letter(record)
    assert letter is not None, "only `produce` writes to this log"
    return letter


def _group_of(record: RawRecord) -> str:
    return _facts_of(record).group


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
