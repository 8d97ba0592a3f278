"""Which files the journal has and how far each was synced, to detect one that is missing or cut (rule 72).

The document `<data directory>/journal-ends` is for the journal what the inventory is for the logs. A file is
listed only after its sync, and is taken off the list before it is removed. So a file may be longer than
listed, or not listed yet, but less than the list says is a loss.

A bad last record beyond the listed end is an interrupted write. A bad record before an intact one is damage.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import Files

_DOCUMENT: Final = "journal-ends"


class Listed(NamedTuple):
    """The content of the document."""

    synced_bytes: Mapping[int, int]
    """How far each file was synced, by its number."""
    has_lost: bool = False
    """Whether a start has found damage, and the broker has not reported that yet. Like `Checkpoint.has_lost`,
    this keeps a crash before the report from hiding the loss.
    """


NOTHING_LISTED: Final = Listed({})


def read_listed(files: Files, directory: Path) -> Listed:
    """Return the stored list. A damaged list proves nothing, and so counts as a loss. Raises OSError."""
    try:
        content = read_document(files, directory / _DOCUMENT, _DOCUMENT)
    except DocumentDamaged:
        return Listed({}, has_lost=True)
    if content is None:
        return NOTHING_LISTED
    return Listed(dict(content["files"]), content["has_lost"])


class JournalEnds:
    """Keeps the document. `save` is thread-safe."""

    def __init__(self, files: Files, directory: Path, stored: Listed, current: Callable[[], Listed]) -> None:
        """`current` returns what is to be stored now."""
        self._files = files
        self._path = directory / _DOCUMENT
        self._current = current
        self._saving = threading.Lock()
        self._stored: Listed | None = stored
        """None if a write has failed, so that either version may be on the disk."""

    def lists(self, number: int) -> bool:
        """Whether the loss of this file would be noticed."""
        stored = self._stored
        return stored is not None and number in stored.synced_bytes

    def save(self) -> None:
        """Store the current list durably, if it has changed. Raises OSError."""
        with self._saving:
            wanted = self._current()
            if wanted == self._stored:
                return
            self._stored = None
            if wanted == NOTHING_LISTED:  # this needs no room on the disk
                with suppress(FileNotFoundError):
                    self._files.unlink(self._path)
                self._files.sync_directory(self._path.parent)
            else:
                content = {"files": sorted(wanted.synced_bytes.items()), "has_lost": wanted.has_lost}
                write_document(self._files, self._path, _DOCUMENT, content)
            self._stored = wanted
