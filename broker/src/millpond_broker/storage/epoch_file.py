"""The leader epochs of an open log, and when they are written to their file (rule 1)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from millpond.wire.header import BatchHeader
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.storage.files import Files
from millpond_broker.storage.postponed import Postponed, Write
from millpond_broker.storage.sidecars import can_wait_for_room, save_epochs, with_epochs

_FILE: Final = "epochs"


class EpochFile:
    """A start adds the epochs that the file lacks, but would believe an entry that has become wrong. All
    methods raise OSError.
    """

    def __init__(
        self, files: Files, directory: Path, postponed: Postponed, current: LeaderEpochs, *, is_due: bool
    ) -> None:
        self._files = files
        self._directory = directory
        self._postponed = postponed
        self.current = current
        if is_due:
            postponed.when_there_is_room(self._saving(current), _FILE)

    def is_wrong_for(self, log_end: int, headers: Sequence[BatchHeader]) -> bool:
        """Whether an entry must be removed durably before these batches are written."""
        entries = self.current.entries()
        return with_epochs(self.current, log_end, headers).entries()[: len(entries)] != entries

    def begin(self, log_end: int, headers: Sequence[BatchHeader], *, is_optional: bool) -> None:
        """Record the epochs of the batches that follow `log_end`."""
        epochs = with_epochs(self.current, log_end, headers)
        if epochs.entries() != self.current.entries():
            self._postponed.add(self._saving(epochs), _FILE, is_optional=is_optional)
            self.current = epochs

    def cut_before(self, log_start: int) -> None:
        """Remove the epochs that were trimmed."""
        if self.current.cut_before(log_start):
            self._postponed.add(self._saving(self.current), _FILE, is_optional=True)

    def cut_from(self, log_end: int) -> None:
        """Remove the epochs that were truncated. Durable when it returns."""
        self.current.cut_from(log_end)
        write = self._saving(self.current)
        try:
            self._postponed.now(write, _FILE)
        except OSError as error:
            if not self._postponed.has_passed(_FILE):
                raise
            self._postponed.when_there_is_room(write, _FILE)
            if not can_wait_for_room(self._files, self._directory, self.current, error):
                raise

    def forget_all(self) -> None:
        """Remove all epochs. Durable when it returns."""
        self.current = LeaderEpochs()
        self._postponed.now(self._saving(self.current), _FILE)

    def _saving(self, epochs: LeaderEpochs) -> Write:
        return partial(save_epochs, self._files, self._directory, LeaderEpochs(epochs.entries()))
