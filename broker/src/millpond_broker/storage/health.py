"""Whether a log accepts changes, or why not: a failed disk (rule 40) or damage (rule 15)."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from pathlib import Path

from millpond.wire.errors import CorruptBatch, Outcome, StorageFailed, StorageFull
from millpond.wire.record import TopicPartition
from millpond_broker.storage.checkpoint import CheckpointFile
from millpond_broker.storage.files import DISK_FULL, NO_DESCRIPTORS
from millpond_broker.storage.recovery import Corruption
from millpond_broker.storage.scan import LogDamaged


class Health:
    """The health of one log. Both fields are None while it has no problem.

    `failure` is set by a failed sync, write or truncation, and cleared when the log is reopened. `corruption`
    is the offset from which the log is known to be damaged; only `Log.restart_at` clears it.
    """

    def __init__(
        self,
        partition: TopicPartition,
        directory: Path,
        checkpoint: CheckpointFile,
        durable_end: Callable[[], int],
    ) -> None:
        self.failure: StorageFailed | None = None
        self.corruption: Corruption | None = None
        self.partition = partition
        self.directory = directory
        self._checkpoint = checkpoint
        self._durable_end = durable_end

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
        """Return the error for this damage."""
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
        if found.offset >= self._durable_end():
            raise self.fail(OSError(errno.EIO, f"unsynced bytes are missing {found}"))
        if self.corruption is None or found.offset < self.corruption.offset:
            self.corruption = Corruption(found.offset, found.reason, found.resumes_at)
            with suppress(OSError):  # storing it is optional: the next read at this offset finds it again
                self._checkpoint.save(corrupt_at=found.offset)

    @contextmanager
    def safely(self) -> Iterator[None]:
        """Translate errors. After a full disk or a lack of descriptors, the caller can retry; other errors
        make the log refuse changes.
        """
        try:
            yield
        except LogDamaged as found:
            self.note_damage(found)
            raise self.corrupt(Corruption(found.offset, found.reason, found.resumes_at)) from None
        except OSError as error:
            if error.errno in DISK_FULL:
                raise StorageFull(path=str(self.directory)) from error
            if error.errno in NO_DESCRIPTORS:
                reason = f"{error.strerror}; raise the limit of open files (ulimit -n)"
                raise StorageFailed(
                    path=str(self.directory), reason=reason, outcome=Outcome.NOT_WRITTEN
                ) from error
            raise self.fail(error) from error
