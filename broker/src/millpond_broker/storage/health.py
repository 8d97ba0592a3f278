"""Whether a log accepts changes, or why not: a failed disk (rule 40) or damage (rule 15)."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import copy
from pathlib import Path
from typing import NoReturn

from millpond.wire.errors import CorruptBatch, Outcome, StorageFailed, StorageFull
from millpond.wire.record import TopicPartition
from millpond_broker.storage.checkpoint import CheckpointFile
from millpond_broker.storage.files import DISK_FULL, NO_DESCRIPTORS
from millpond_broker.storage.recovery import Corruption
from millpond_broker.storage.scan import LogDamaged


class Health:
    """Tracks whether a log has failed or is corrupt. It is the base class of `Log`, and all that `LogReader`
    needs of it.

    `failure` is set by a failed sync, write or truncation, and cleared when the log is reopened. Meanwhile,
    nothing beyond the durable end can be read. `corruption` is the point from which the log is known to be
    damaged. It persists over restarts; only a repair and `Log.restart_at` end it. Nothing at or after it can
    be read (rule 15). While either is set, no appends are accepted.
    """

    def __init__(
        self, partition: TopicPartition, directory: Path, checkpoint: CheckpointFile, durable_end: int
    ) -> None:
        self.failure: StorageFailed | None = None
        self.corruption: Corruption | None = None
        self.partition = partition
        self.directory = directory
        # The exclusive end of what a sync has confirmed. Only a truncation lowers it.
        self.durable_end = durable_end
        self._checkpoint = checkpoint

    def check_writable(self) -> None:
        """Raise CorruptBatch or StorageFailed (not written) if the log does not accept changes."""
        if self.corruption is not None:
            raise self.corrupt(self.corruption)
        if self.failure is not None:
            raise StorageFailed(
                path=self.failure.path, reason=self.failure.reason, outcome=Outcome.NOT_WRITTEN
            )

    def check_readable(self, offset: int) -> None:
        """Raise CorruptBatch if the log is known to be damaged at or before `offset`."""
        if self.corruption is not None and offset >= self.corruption.offset:
            raise self.corrupt(self.corruption)

    def covers(self, next_offset: int) -> bool:
        """Whether no damage is known below `next_offset`."""
        return self.corruption is None or next_offset <= self.corruption.offset

    def corrupt(self, corruption: Corruption) -> CorruptBatch:
        """Return the CorruptBatch error that describes this corruption."""
        topic, partition = self.partition
        return CorruptBatch(reason=f"{topic}-{partition}: {corruption.reason}", offset=corruption.offset)

    def fail(self, error: OSError) -> StorageFailed:
        """Refuse changes until the log is reopened. Return an error to raise, which is a copy, since the
        traceback of an error grows every time it is raised.
        """
        self.failure = StorageFailed(path=str(self.directory), reason=str(error))
        return copy(self.failure)

    def note_damage(self, found: LogDamaged) -> None:
        """Record damage that was found while the log was open. Below the durable end it is corruption, which
        is stored so that the next start begins its verification there (rule 15). Above it, unsynced bytes are
        missing because a write failed in the background; StorageFailed is raised.
        """
        if found.offset >= self.durable_end:
            raise self.fail(OSError(errno.EIO, f"unsynced bytes are missing {found}"))
        if self.corruption is None or found.offset < self.corruption.offset:
            self.corruption = Corruption(found.offset, found.reason, found.resumes_at)
            with suppress(OSError):  # storing it is optional: the next read at this offset finds it again
                self._checkpoint.save(corrupt_at=found.offset)

    @contextmanager
    def safely(self) -> Iterator[None]:
        """Translate `OSError` and `LogDamaged` in the block into millpond errors, with `raise_translated`."""
        try:
            yield
        except (LogDamaged, OSError) as error:
            self.raise_translated(error)

    def raise_translated(self, error: LogDamaged | OSError) -> NoReturn:
        """Raise the millpond error for a disk error or damage. After a full disk or a lack of descriptors,
        the caller can retry; other errors make the log refuse changes.
        """
        if isinstance(error, LogDamaged):
            self.note_damage(error)
            raise self.corrupt(Corruption(error.offset, error.reason, error.resumes_at)) from None
        if error.errno in DISK_FULL:
            raise StorageFull(path=str(self.directory)) from error
        if error.errno in NO_DESCRIPTORS:
            reason = f"{error.strerror}; raise the limit of open files (ulimit -n)"
            raise StorageFailed(
                path=str(self.directory), reason=reason, outcome=Outcome.NOT_WRITTEN
            ) from error
        raise self.fail(error) from error
