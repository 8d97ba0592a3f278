"""The segments of a log that have a successor, and wait for the sync that seals them (rule 70)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from millpond_broker.storage.files import File, Files
from millpond_broker.storage.postponed import Postponed, Write
from millpond_broker.storage.segment import Segment
from millpond_broker.storage.segments import Segments

_PRODUCERS: Final = "producers"


class InterimSnapshot(NamedTuple):
    """A snapshot of the producer state from within the last segment, and the write that stores it."""

    offset: int
    write: Write


class Sealing:
    """Indexes and producer state describe records, so they are written only once those are durable."""

    def __init__(self, files: Files, directory: Path, segments: Segments, postponed: Postponed) -> None:
        self._files = files
        self._directory = directory
        self._segments = segments
        self._postponed = postponed
        self.waiting: list[Segment] = []
        """Oldest first. One that was trimmed or compacted stays, since the name of its successor needs the
        sync.
        """
        self._producers: dict[int, Write] = {}
        """The writes of the snapshots that were taken at the ends of segments, by those offsets."""
        self.interim: InterimSnapshot | None = None

    @property
    def holds_producers(self) -> bool:
        """Whether producer state waits for its records to be durable or committed."""
        return self.interim is not None or bool(self._producers)

    def roll(self, save_producers: Write) -> None:
        """Go on in a new segment. After an OSError, nothing has changed."""
        full = self._segments.last
        full.open()  # for the sync that seals it
        full.end_time_index()
        self._segments.add(is_sealed=False)
        self.waiting.append(full)
        self._producers[full.next_offset] = save_producers
        self.interim = None
        self._postponed.on_added()

    def sync(self) -> Write:
        """Return a call for any thread that makes those that wait now durable, and all names."""
        files = [segment.open_file for segment in self.waiting if segment.open_file is not None]
        return partial(self._sync, files)

    def _sync(self, files: Sequence[File]) -> None:
        for file in files:
            file.sync()
        self._files.sync_directory(self._directory)

    def note_durable(self, end: int) -> None:
        """Store the producer state that is due. That must precede the deletion of the records behind it."""
        for offset in [offset for offset in self._producers if offset <= end]:
            self._postponed.add(self._producers.pop(offset), _PRODUCERS, is_optional=True)

    def note_committed(self, end: int) -> None:
        """Store the `interim` state once it is durable and committed: it displaces an earlier snapshot, which
        a truncation would need.
        """
        if self.interim is not None and self.interim.offset <= end:
            self._postponed.add(self.interim.write, _PRODUCERS, is_optional=True)
            self.interim = None

    def note_sealed(self, end: int) -> bool:
        """Take the result of a `sync` up to this base offset. Return whether it is news. Raises OSError if
        somebody has removed a segment.
        """
        sealed = [segment for segment in self.waiting if segment.next_offset <= end]
        present = [segment for segment in sealed if self._segments.has(segment)]
        for segment in present:
            segment.check_not_removed()
        del self.waiting[: len(sealed)]
        for segment in present:
            self._postponed.add(partial(_flush_indexes, segment))
            self._segments.pin_until_written(segment)
        return bool(sealed)

    def cut(self, end: int) -> None:
        """Forget what a truncation at this offset removes, or makes the last segment again."""
        self.waiting = [segment for segment in self.waiting if segment.next_offset < end]
        self._producers = {offset: write for offset, write in self._producers.items() if offset < end}
        self.interim = None
        self._postponed.when_there_is_room(None, _PRODUCERS)


def _flush_indexes(segment: Segment) -> None:
    with suppress(OSError):  # an index is a cache and can be rebuilt later
        segment.flush_indexes()
