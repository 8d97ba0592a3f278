"""The file `leader-epochs` of a log, which says where each leader epoch began (rule 1).

The file can be rebuilt from the batches, and saves a start from reading all of them. A start adds the epochs
that the file lacks, but would believe an entry that has become wrong. So a new entry waits for the next
checkpoint, while a wrong one must be removed before further batches are written.

`log` keeps the file up to date through `EpochFile`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from millpond.wire.records.header import BatchHeader
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.postponed import Postponed, Write
from millpond_broker.storage.segment import Segment, headers_from

_LEADER_EPOCHS: Final = "leader-epochs"
_FILE: Final = "epochs"
"""The name under which writes of the file are postponed."""


class EpochFile:
    """The leader epochs of an open log. `current` may be ahead of the file. Changes raise OSError."""

    def __init__(
        self, files: Files, directory: Path, postponed: Postponed, current: LeaderEpochs, *, is_due: bool
    ) -> None:
        """`is_due` means that recovery has not stored `current`."""
        self._files = files
        self._directory = directory
        self._postponed = postponed
        self.current = current
        self._has_unsaved = is_due

    def is_wrong_for(self, log_end: int, headers: Sequence[BatchHeader]) -> bool:
        """Whether an entry must be removed durably before these batches are written."""
        entries = self.current.entries()
        new_entries = with_epochs(self.current, log_end, headers).entries()
        return new_entries[: len(entries)] != entries

    def begin(self, log_end: int, headers: Sequence[BatchHeader]) -> None:
        """Record the epochs of the batches that follow `log_end`, and store them before any later write."""
        epochs = with_epochs(self.current, log_end, headers)
        if epochs.entries() != self.current.entries():
            self._postponed.add(self._saving(epochs), _FILE)
            self.current = epochs

    def begin_unsaved(self, log_end: int, headers: Sequence[BatchHeader]) -> None:
        """Record the epochs of these batches only in memory, so that a failover writes no files."""
        self.current = with_epochs(self.current, log_end, headers)
        self._has_unsaved = True

    def save_new(self) -> None:
        """Store the epochs that the file lacks, if the disk has room. Call this before a checkpoint."""
        if self._has_unsaved:
            self._postponed.add(self._saving(self.current), _FILE, is_optional=True)
            self._has_unsaved = False

    def truncate_from_start(self, log_start: int) -> None:
        """Remove the epochs that were trimmed."""
        if self.current.truncate_from_start(log_start):
            self._postponed.add(self._saving(self.current), _FILE, is_optional=True)

    def truncate_from_end(self, log_end: int) -> None:
        """Remove the epochs that were truncated. Durable when it returns, unless the disk is full and the
        file has no wrong entry.
        """
        self.current.truncate_from_end(log_end)
        write = self._saving(self.current)
        try:
            self._postponed.now(write, _FILE)
        except OSError as error:
            is_file_behind = self._has_unsaved or self._postponed.has_passed(_FILE)
            if not is_file_behind:
                raise
            self._postponed.when_there_is_room(write, _FILE)
            if not can_wait_for_room(self._files, self._directory, self.current, error):
                raise

    def forget_all(self) -> None:
        """Remove all epochs. Durable when it returns."""
        self.current = LeaderEpochs()
        self._postponed.now(self._saving(self.current), _FILE)

    def _saving(self, epochs: LeaderEpochs) -> Write:
        """Return a write of the epochs as they are now. It has a copy, since another thread may do it
        later.
        """
        return partial(save_epochs, self._files, self._directory, LeaderEpochs(epochs.entries()))


def load_epochs(
    files: Files, directory: Path, segments: list[Segment]
) -> tuple[LeaderEpochs, list[tuple[int, int]]]:
    """Return the leader epochs up to the log end, and the stored entries. If the file is missing or damaged,
    the epochs are rebuilt from the batches.
    """
    log_end = segments[-1].next_offset
    if (epochs := stored_epochs(files, directory)) is not None:
        on_record = epochs.entries()
        epochs.truncate_from_end(log_end)
        return epochs, on_record
    return completed_epochs(LeaderEpochs(), segments, segments[0].base_offset), []


def completed_epochs(epochs: LeaderEpochs, segments: list[Segment], checkpoint_end: int) -> LeaderEpochs:
    """Add the epochs that a crash has kept out of the file (rule 1). Unless a write of the file has failed,
    the file has all epochs that began before `checkpoint_end`.
    """
    end = segments[0].base_offset
    if epochs.latest is not None:
        # If the file has the epoch of the last batch before the checkpoint, only later batches are read.
        last_offset = min(checkpoint_end, segments[-1].next_offset) - 1
        known = next(headers_from(segments, last_offset), None)
        if known is not None and known.leader_epoch <= epochs.latest:
            end = known.next_offset
    for header in headers_from(segments, end):
        if epochs.latest is None or header.leader_epoch > epochs.latest:
            epochs.begin(header.leader_epoch, end)
        end = header.next_offset
    return epochs


def stored_epochs(files: Files, directory: Path) -> LeaderEpochs | None:
    """Return the leader epochs as they are stored; None if the file is missing or damaged."""
    try:
        content = read_document(files, directory / _LEADER_EPOCHS, _LEADER_EPOCHS)
    except DocumentDamaged:
        return None
    return None if content is None else LeaderEpochs(content["epochs"])


def with_epochs(epochs: LeaderEpochs, log_end: int, headers: Sequence[BatchHeader]) -> LeaderEpochs:
    """Return the epochs as they are once these batches are appended at the log end.

    A new epoch begins at the end of the previous batch. It does not begin at its own first batch, because
    compaction may have removed records of either epoch in between. A follower that has records of the older
    epoch there must not conclude that the logs agree (rule 3).

    Two kinds of existing entries are dropped. Those at the log end were recorded for batches that are not
    written yet. Those with a greater epoch come from a log that has lost an election and was emptied since.
    """
    first_epoch = headers[0].leader_epoch
    extended = LeaderEpochs(
        (epoch, start) for epoch, start in epochs.entries() if start < log_end and epoch <= first_epoch
    )
    for header in headers:
        if extended.latest is None or header.leader_epoch > extended.latest:
            extended.begin(header.leader_epoch, log_end)
        log_end = header.next_offset
    return extended


def save_epochs(files: Files, directory: Path, epochs: LeaderEpochs) -> None:
    """Store the leader epochs durably."""
    write_document(files, directory / _LEADER_EPOCHS, _LEADER_EPOCHS, {"epochs": epochs.entries()})


def can_wait_for_room(files: Files, directory: Path, epochs: LeaderEpochs, error: OSError) -> bool:
    """Whether a log may go on after this `error` of `save_epochs`: the disk is full, and the file only lacks
    what a start can add. A log on a full disk must still open, so that it can be trimmed.
    """
    if error.errno not in DISK_FULL:
        return False
    stored = stored_epochs(files, directory) or LeaderEpochs()
    entries = epochs.entries()
    untrimmed = stored.entries()
    if entries:
        first_epoch, _ = entries[0]
        untrimmed = [(epoch, start) for epoch, start in untrimmed if epoch >= first_epoch]
    return untrimmed == entries[: len(untrimmed)]
