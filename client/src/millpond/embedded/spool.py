"""Takes in the records that other processes have written to files in the queue's directory: the *spool*.

<queue>/spool/<writer>-<number>    batches, each with a frame, as in the segment of a log
<queue>/spool-more/…               priority and scheduled messages, which earlier versions do not know

Only one process can have a queue open, but any number can produce to it (`producer`). Each writes to its own
file, and holds that file's lock while writing. The process that has the queue open appends the batches to
their partitions unchanged, and removes a file that has been idle for a while, under its lock. The batches
carry a producer id and sequence numbers, so that those already in the log are recognised after a crash. A
batch's leader epoch field, which the log overwrites anyway, holds the number of its target log (see
`_places`).

`producing` writes the files. No thread watches them: `Intake` is polled by whoever reads or waits for
records.
"""

from __future__ import annotations

import logging
import threading
import time
from pathlib import Path
from typing import Final

from millpond.embedded._places import Places
from millpond.embedded.commits import Commits
from millpond.embedded.partition import PendingAppend
from millpond.embedded.scheduled import Scheduler
from millpond.embedded.shield import Arrivals
from millpond.wire.errors import CorruptBatch, MillpondError
from millpond.wire.records.batch import Batch, parse_batch
from millpond.wire.records.frame import FRAME_BYTES, check_frame, pack_frame
from millpond.wire.records.header import CRC_START, HEADER_BYTES, parse_header
from millpond_broker.storage.files import File, Files

DIRECTORY: Final = "spool"
MORE_DIRECTORY: Final = "spool-more"
POLL_SECONDS: Final = 0.02
"""How often the queue checks for records from other processes while a caller is waiting for records."""
QUIET_SECONDS: Final = 1.0
"""A file is removed once nothing has been added to it for this long."""
_DAMAGED: Final = ".damaged"
"""The suffix of a file with damaged records. Such a file is left for the user."""

_logger: Final = logging.getLogger("millpond.embedded")


def framed(batch: Batch, partition: int) -> bytes:
    """Encode a batch, with its frame, for a spool file."""
    header = batch.header._replace(leader_epoch=partition).pack()
    return b"".join((pack_frame(header, 0, 0), header[:CRC_START], memoryview(batch.data)[CRC_START:]))


class Intake:
    """Appends spooled records, and scheduled messages that are due, to the queue's logs. Thread-safe."""

    def __init__(
        self, files: Files, path: Path, places: Places, commits: Commits, arrivals: Arrivals
    ) -> None:
        self._spools = [_Spool(files, path / name, places, commits) for name in (DIRECTORY, MORE_DIRECTORY)]
        self.scheduler: Final = Scheduler(places, commits)
        self._arrivals = arrivals
        self._due = 0.0

    def poll(self) -> bool:
        """Call `take_in`, at most once every POLL_SECONDS. Returns whether any records were appended."""
        now = time.monotonic()
        if now < self._due:
            return False
        self._due = now + POLL_SECONDS
        return self.take_in()

    def take_in(self, *, is_last: bool = False, waits: bool = False) -> bool:
        """Append spooled and due scheduled records, and wake consumers. Returns whether there were any.

        If another thread is already taking spooled records in, this call leaves them to that thread, unless
        `waits` or `is_last` is set. `is_last` is for closing: it also removes all fully read files at once.
        """
        found = [spool.take_in(is_last=is_last, waits=waits) for spool in self._spools]
        if has_produced := self.scheduler.produce():
            self._due = 0.0  # there may be more
        if has_news := has_produced or any(found):
            self._arrivals.notify()
        return has_news


class _Spool:
    """Reads the files that other processes write to one spool directory into the logs. Thread-safe."""

    def __init__(self, files: Files, directory: Path, places: Places, commits: Commits) -> None:
        self._files = files
        self._directory = directory
        self._places = places
        self._commits = commits
        self._turn = threading.Lock()
        self._positions: dict[str, int] = {}
        """How far each file was taken in."""
        self._quiet_since: dict[str, float] = {}
        self._failing_names: set[str] = set()
        """Files for which an error was already logged."""
        self._damaged: set[str] = set()
        """Files with records that cannot be read."""

    def take_in(self, *, is_last: bool, waits: bool) -> bool:
        """Append new batches to the partitions, and return whether there were any. `is_last`: remove all
        fully read files at once. Errors are logged, since no caller waits for the records.
        """
        if not self._turn.acquire(blocking=is_last or waits):
            return False  # another thread is taking them in
        try:
            return self._take_in(is_last=is_last)
        except OSError as error:
            _logger.warning("records of other processes have to wait: %s", error)
            return False
        finally:
            self._turn.release()

    def _take_in(self, *, is_last: bool) -> bool:
        try:
            found = self._files.list(self._directory)
        except FileNotFoundError:
            return False  # no other process has ever produced
        names = sorted(name for name in found if not name.endswith(_DAMAGED))
        for name in self._positions.keys() - names:
            del self._positions[name]
        new = [name for name in names if found[name] > self._positions.get(name, 0)]
        before = dict(self._positions)
        tickets = list[PendingAppend]()
        last_error = None
        for name in new:
            try:
                self._append_from_file(name, tickets)
            except OSError as error:
                last_error = error
        # Wait for the sync even after an error, because a file is removed once its position is at its end.
        if self._commits.wait(tickets):
            self._positions = before  # the logs were truncated: read the lost batches again
            return False
        if last_error is not None:
            raise last_error
        now = time.monotonic()
        for name in names:
            if self._positions.get(name, 0) != before.get(name, 0):
                self._quiet_since[name] = now
            elif is_last or now - self._quiet_since.setdefault(name, now) >= QUIET_SECONDS:
                self._remove_if_finished(name)
                # If `_remove_if_finished` has skipped a damaged batch, take in the batches behind it.
                if self._positions.get(name, 0) > before.get(name, 0):
                    return self._take_in(is_last=is_last)
        return bool(tickets)

    def _append_from_file(self, name: str, tickets: list[PendingAppend]) -> None:
        """Append the complete batches after a file's position, and add their tickets to `tickets`."""
        file = self._files.open(self._directory / name)
        try:
            while (found := _next_batch(file, self._positions.get(name, 0))) is not None:
                batch, size_bytes = found
                try:
                    ticket = self._places.at(batch.header.leader_epoch).append_once(batch)
                except MillpondError as error:
                    if name not in self._failing_names:
                        self._failing_names.add(name)
                        _logger.error("records of another process have to wait: %s", error)  # noqa: TRY400 - a traceback would not help
                    break
                if ticket is not None:
                    tickets.append(ticket)
                self._positions[name] = self._positions.get(name, 0) + size_bytes
        except CorruptBatch:
            # An unfinished write, or damage. `_remove_if_finished` finds out which.
            pass
        finally:
            file.close()

    def _remove_if_finished(self, name: str) -> None:
        """Remove a file once all its batches are appended and no writer holds its lock. A damaged file is
        renamed instead.
        """
        path = self._directory / name
        try:
            lock = self._files.lock(path)
        except BlockingIOError:
            return
        try:
            file = self._files.open(path)
            try:
                is_done = self._is_fully_read(name, file)
            finally:
                file.close()
            if not is_done:
                return
            if name in self._damaged:
                self._files.rename(path, path.with_name(name + _DAMAGED))
            else:
                self._files.unlink(path)
            self._positions.pop(name, None)
            self._quiet_since.pop(name, None)
            self._damaged.discard(name)
            self._failing_names.discard(name)
        finally:
            lock.release()

    def _is_fully_read(self, name: str, file: File) -> bool:
        """Whether a locked file has nothing left to take in. Skips batches that cannot be read."""
        position = self._positions.get(name, 0)
        size_bytes = file.size()
        if position >= size_bytes:
            return True
        try:
            if _next_batch(file, position) is not None:
                return False  # written meanwhile, or its partition refuses appends
        except CorruptBatch:
            pass
        end = _batch_end(file, position)
        if end is not None and end > size_bytes:
            _logger.warning("%s: removed %d bytes of an unfinished write", name, size_bytes - position)
            return True
        _logger.error("%s has damaged records at byte %d; the file is kept as *%s", name, position, _DAMAGED)
        self._damaged.add(name)
        self._positions[name] = size_bytes if end is None else end
        return end is None


def _next_batch(file: File, position: int) -> tuple[Batch, int] | None:
    """The batch at a position, and its size with its frame; None at the end. Raises CorruptBatch."""
    start = file.read_at(position, FRAME_BYTES + HEADER_BYTES)
    if not start:
        return None
    check_frame(start, 0)
    size_bytes = parse_header(start, FRAME_BYTES).size_bytes
    return parse_batch(file.read_at(position + FRAME_BYTES, size_bytes)), FRAME_BYTES + size_bytes


def _batch_end(file: File, position: int) -> int | None:
    """The end of the batch at a position, or None if its frame is damaged. An end past that of the file means
    an unfinished write.
    """
    start = file.read_at(position, FRAME_BYTES + HEADER_BYTES)
    if len(start) < FRAME_BYTES + HEADER_BYTES:
        return position + FRAME_BYTES + HEADER_BYTES
    try:
        check_frame(start, 0)
    except CorruptBatch:
        return None
    return position + FRAME_BYTES + parse_header(start, FRAME_BYTES).size_bytes
