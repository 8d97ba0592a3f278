"""The inventory of a data directory: which partition logs it has and where each ends, to detect missing logs.

<data directory>/inventory/logs        lines: the logs by directory, where each ends, and what it has lost
<data directory>/inventory/complete    document: exists once all logs are listed
<data directory>/inventory/closed      document: exists between a clean stop and the next start

The inventory is kept apart from the logs, because a log cannot report that it was removed. A log is listed
before its first record is written, and removed from the list before its directory is deleted. A directory
that is not listed was created by an earlier version, and is added. The ends are updated only now and then, so
a log may be longer than listed.

`missing` compares a log with its entry. `replication.log_tasks` and the embedded queue keep the entries up to
date.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.line_file import LineFile

OFFSETS_AHEAD: Final = 1 << 24
"""More offsets than a log receives between two updates of the inventory. After an unclean stop, a log that
has lost its end continues this far after the listed end, so that no offset is assigned twice."""
_INVENTORY: Final = "inventory"
_TOPIC_ID: Final = re.compile(r"[0-9a-f]{32}")
_LOGS: Final = "logs"
_CLOSED: Final = "closed"
_COMPLETE: Final = "complete"


class KnownEnd(NamedTuple):
    """Where a log ended at the last update. It is valid only while `cuts` equals `Log.cuts`."""

    log_start: int
    next_offset: int
    cuts: int


class LostRange(NamedTuple):
    """A range of lost records with an exclusive end. After a crash, further records that were written in the
    seconds before it may be lost as well.
    """

    first_offset: int
    next_offset: int


class Inventory:
    """Reads and updates the inventory. All methods are thread-safe. A log is identified by the name of its
    directory.
    """

    def __init__(self, files: Files, data_directory: Path) -> None:
        """Read the stored inventory. Raises OSError."""
        self._files = files
        self._path = data_directory / _INVENTORY
        self._file = LineFile(files, self._path / _LOGS)
        self._lock = threading.Lock()
        self._logs: dict[str, KnownEnd] = {}
        self._lost: dict[str, tuple[LostRange, ...]] = {}
        # The logs whose listed end is exact; at most all of them.
        self._exact: set[str] = set()
        # The logs whose entries have to be written.
        self._changed: set[str] = set()
        # How many changes were made, and how many of them are stored. So several threads can share a write.
        self._changes = 0
        self._saved = 0
        # Held during a write. `_lock` guards only the memory, so that nobody waits for the disk to note a
        # change.
        self._writing = threading.Lock()
        if not files.exists(self._path):
            files.make_directory(self._path)
            files.sync_directory(data_directory)
        # The documents of earlier versions, one for each topic, until `logs` has replaced them.
        self._replaced = [name for name in files.list(self._path) if _TOPIC_ID.fullmatch(name)]
        lines = self._file.read() or [self._read_topic(name) for name in self._replaced]
        for line in lines:
            if line is not None:
                for name, entry in line.items():
                    self._set_entry(name, entry)
        # A crash can damage only the last line, and only if that was appended to the first.
        is_whole = bool(lines) and lines[0] is not None
        is_whole &= None not in lines[:-1]
        self.was_complete = is_whole and files.exists(self._path / _COMPLETE)
        """Whether all logs were listed. If not, an earlier version has written them, or the inventory was
        removed or damaged as well."""
        self.was_closed = None not in lines and files.exists(self._path / _CLOSED)
        """Whether all listed ends are exact."""

    def _read_topic(self, topic_id: str) -> dict[str, Any] | None:
        """Return the document of an earlier version in the form of a line, or None if it is damaged."""
        try:
            content = read_document(self._files, self._path / topic_id, _INVENTORY)
        except DocumentDamaged:
            return None
        assert content is not None, "it was listed"
        return {log: [*known, content["lost"].get(log, ())] for log, known in content["logs"].items()}

    def _set_entry(self, name: str, entry: list[Any] | None) -> None:
        """Take a stored entry: the fields of `KnownEnd`, followed by the lost ranges. None removes the
        log.
        """
        self._logs.pop(name, None)
        self._lost.pop(name, None)
        if entry is not None:
            *known, lost = entry
            self._logs[name] = KnownEnd(*known)
            if lost:
                self._lost[name] = tuple(LostRange(*bounds) for bounds in lost)

    def _entry(self, name: str) -> list[Any] | None:
        known = self._logs.get(name)
        if known is None:
            return None
        return [*known, self._lost.get(name, ())]

    def __iter__(self) -> Iterator[str]:
        with self._lock:
            return iter(list(self._logs))

    def known(self, name: str) -> KnownEnd | None:
        """Return the recorded start and end of a log, or None if it is not listed."""
        with self._lock:
            return self._logs.get(name)

    def lost(self, name: str) -> tuple[LostRange, ...]:
        """Return the records that a log has lost permanently and that no administrator has acknowledged."""
        with self._lock:
            return self._lost.get(name, ())

    def is_exact(self, name: str) -> bool:
        """Whether the entry was written by this process, for a log that has not grown since."""
        with self._lock:
            return name in self._exact

    def next_offset_after(self, name: str) -> int:
        """Return an offset that the log has never assigned, according to the inventory."""
        known = self.known(name)
        if known is None:
            return 0
        if self.was_closed or name in self._exact:
            return known.next_offset
        return known.next_offset + OFFSETS_AHEAD

    # --- changes --------------------------------------------------------------------------------------

    def note(self, name: str, known: KnownEnd, *, is_exact: bool = False) -> None:
        """Change the entry of a log; `save` writes it. `is_exact` means that the log does not grow until
        opened again.
        """
        with self._lock:
            if is_exact:
                self._exact.add(name)
            else:
                self._exact.discard(name)
            if self._logs.get(name) != known:
                self._logs[name] = known
                self._note_change(name)

    def note_lost(self, name: str, lost: Iterable[LostRange]) -> None:
        """Replace the lost ranges of a listed log; `save` writes them. An empty list means that they were
        acknowledged.
        """
        with self._lock:
            self._lost[name] = tuple(lost)
            if not self._lost[name]:
                del self._lost[name]
            self._note_change(name)

    def _note_change(self, name: str) -> None:
        self._changed.add(name)
        self._changes += 1

    def forget(self, name: str) -> None:
        """Remove a log from the inventory durably, before it is deleted. Raises OSError, except on a full
        disk, so that deleting a log can free it. The next `save` then writes the change.
        """
        with self._lock:
            if name not in self._logs:
                return
            self._set_entry(name, None)
            self._exact.discard(name)
            self._note_change(name)
        try:
            self.save()
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise

    def save(self) -> None:
        """Write all changed entries durably, unless another thread has just done so. Raises OSError."""
        with self._lock:
            wanted = self._changes
        with self._writing:
            if self._saved < wanted:
                self._write()

    def _write(self) -> None:
        writes_all = self._file.is_due()
        with self._lock:
            changes = self._changes
            changed = self._changed
            self._changed = set()
            names = self._logs if writes_all else changed
            content = {name: self._entry(name) for name in names}
        try:
            if writes_all:
                self._file.replace(content)
            else:
                self._file.append(content)
        except BaseException:  # the entries are written next time; re-raised
            with self._lock:
                self._changed |= changed
            raise
        self._saved = changes
        while self._replaced:
            self._files.unlink(self._path / self._replaced.pop())

    def begin(self) -> None:
        """Record durably that logs are in use, so their ends are not exact. Raises OSError."""
        if self._files.exists(self._path / _CLOSED):
            self._files.unlink(self._path / _CLOSED)
            self._files.sync_directory(self._path)

    def complete(self) -> None:
        """Record durably that all missing logs were reported. Raises OSError."""
        if not self.was_complete:
            with self._writing:
                self._write()
            write_document(self._files, self._path / _COMPLETE, _COMPLETE, {})
            self.was_complete = True

    def close(self) -> None:
        """Record durably that all logs are closed and their ends are exact. Raises OSError."""
        self.save()
        write_document(self._files, self._path / _CLOSED, _CLOSED, {})
