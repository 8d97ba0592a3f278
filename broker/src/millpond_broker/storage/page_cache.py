"""Finds out what a read of a log would have to get from the disk, and plans that work for another thread
(rule 70).

What is not in memory is *cold*: pages that the page cache lacks, and indexes that are not loaded. Nothing
tells whether opening a file would wait for the disk, so whatever lies in a closed file is cold too.

`replication.preloader` asks before the event loop reads, and runs the plans. `Log.plan_cold_read` asks for
the reads of `replication.cold_reads`.
"""

from __future__ import annotations

from contextlib import closing, suppress
from typing import Final, NamedTuple

from millpond.wire.errors import UnsupportedFormat
from millpond.wire.records.header import HEADER_BYTES
from millpond_broker.storage.files import File, Files
from millpond_broker.storage.options import LogOptions
from millpond_broker.storage.scan import CHUNK_BYTES, BadBatch
from millpond_broker.storage.segment import Segment
from millpond_broker.storage.segments import Segments

PROBE_BYTES: Final = 8 << 10
"""How much of each end of a read is looked for in the page cache."""
BLOCK_BYTES: Final = 64 << 10
"""One probe answers for a block, and threads read whole blocks."""
TRUST_SECONDS: Final = 0.1
"""How long a block that a probe has found in the page cache is not probed again."""
BLOCKS_MAX: Final = 64
"""How many blocks a log remembers as cached."""


class ColdIndex:
    """The indexes of a sealed segment, which a thread loads or rebuilds in a `Segment.twin`."""

    def __init__(self, segment: Segment) -> None:
        self.segment: Final = segment
        self.twin: Final = segment.twin()
        self.is_loaded = False

    def run(self) -> None:
        """Load the indexes, in any thread. Errors are ignored: the log's own read meets them again, and
        records the damage or failure.
        """
        with suppress(OSError, BadBatch, UnsupportedFormat), closing(self.twin):
            self.twin.load_indexes(stores=False)
            self.is_loaded = True


class ColdFile:
    """A segment's file, which a thread opens for itself.

    When the thread is done, the log's owner may give the file to the segment (`PageCache.adopt_file`), and
    must call `close` in any case. So no two threads have the descriptor at a time.
    """

    def __init__(self, files: Files, segment: Segment) -> None:
        self.segment: Final = segment
        self._files = files
        self._file: File | None = None

    def open(self) -> File:
        """Open the file, in any thread. Raises OSError."""
        assert self._file is None, "it serves one read"
        self._file = self._files.open(self.segment.path)
        return self._file

    def detach(self) -> File | None:
        """Return the open file, if any, for the caller to keep."""
        file = self._file
        self._file = None
        return file

    def close(self) -> None:
        """Close the file, unless it was detached."""
        if (file := self.detach()) is not None:
            file.close()


class ColdRange(NamedTuple):
    """The positions from `start` to `end` in a segment's file."""

    file: ColdFile
    start: int
    end: int


class ColdPages(NamedTuple):
    """Ranges of segment files, which a thread brings into the page cache. To be closed after `run`."""

    parts: list[ColdRange]

    def run(self) -> None:
        """Read the ranges and drop the bytes, in any thread. Errors are left to the log's own read."""
        for cold_file, start, end in self.parts:
            stop = end + -end % BLOCK_BYTES  # up to a whole block
            with suppress(OSError):
                file = cold_file.open()
                for position in range(start - start % BLOCK_BYTES, stop, CHUNK_BYTES):
                    file.read_at(position, min(CHUNK_BYTES, stop - position))

    def close(self) -> None:
        """Close the files that no segment has taken."""
        for part in self.parts:
            part.file.close()


Cold = ColdIndex | ColdPages


class PageCache:
    """Knows what of one log is in memory.

    Each method `lacks…` returns the first thing that is cold, or None if nothing is, and may raise OSError.
    `now` is a monotonic time in seconds.
    """

    def __init__(self, files: Files, segments: Segments) -> None:
        self._files = files
        self._segments = segments
        self._cached_blocks: set[tuple[int, int]] = set()
        """The blocks that probes have found, each as the base offset of its segment and its number."""
        self._trusted_until = 0.0

    def lacks(self, offsets: range, bytes_max: int, now: float, ahead_bytes: int = 0) -> Cold | None:
        """Return what is cold for a read of these offsets. Cold pages are planned with `ahead_bytes` more."""
        if now >= self._trusted_until or len(self._cached_blocks) >= BLOCKS_MAX:
            self._cached_blocks = set()
            self._trusted_until = now + TRUST_SECONDS
        segments = self._segments
        offset = offsets.start
        left_bytes = bytes_max
        parts = []
        for _ in range(segments.open_max):  # further segments would push out the indexes of the first
            segment = segments.at(offset)
            if segment.next_offset <= offset:
                break
            if not segments.has_indexes(segment):
                return ColdIndex(segment)
            start, batch_end = segment.positions_around(offset)
            end = min(segment.size_bytes, max(batch_end, start + bytes_max + 2 * PROBE_BYTES))
            # The path of a segment that is replacing others may still lead a thread to the old file.
            can_preload = start < end and segment not in segments.replacing
            if can_preload and not self._is_cached(segment, start, end):
                cold_file = ColdFile(self._files, segment)
                parts.append(ColdRange(cold_file, start, min(segment.size_bytes, end + ahead_bytes)))
            # A low estimate of what the read gets from this segment. Frames, and batches before the offset,
            # do not count towards its bytes.
            left_bytes -= max(HEADER_BYTES, (segment.size_bytes - start - PROBE_BYTES) // 2)
            offset = segment.next_offset
            if offset >= offsets.stop or left_bytes <= 0:
                break
        if not parts:
            return None
        return ColdPages(parts)

    def _is_cached(self, segment: Segment, start: int, end: int) -> bool:
        """Whether both ends of a range of a segment are in the page cache. What lies between is not
        probed.
        """
        file = segment.open_file
        if file is None:
            return False
        size = min(PROBE_BYTES, end - start)
        for position, edge in (start, start), (end - size, end - 1):
            block = (segment.base_offset, edge // BLOCK_BYTES)
            if block not in self._cached_blocks:
                if not file.is_cached(position, size):
                    return False
                self._cached_blocks.add(block)
        return True

    def lacks_at_time(self, timestamp: int, log_start: int, now: float) -> Cold | None:
        """Return what is cold for a look-up of this timestamp."""
        for segment in self._segments.as_list():
            if not (segment.knows_max_timestamp or self._segments.has_indexes(segment)):
                return ColdIndex(segment)
            latest = segment.max_timestamp()
            is_late_enough = latest is not None and latest >= timestamp
            if is_late_enough and segment.next_offset > log_start:
                if not self._segments.has_indexes(segment):
                    return ColdIndex(segment)
                first = max(log_start, segment.offset_before_time(timestamp))
                return self.lacks(range(first, segment.next_offset), CHUNK_BYTES, now)
        return None

    def lacks_for_retention(self, options: LogOptions, now_ms: int) -> Cold | None:
        """Return the first cold index that retention needs for the time of a segment. It needs those of the
        segments that it may delete, and of the next one.
        """
        age_ms = options.retention_ms
        bytes_max = options.retention_bytes
        if age_ms is None and bytes_max is None:
            return None
        excess_bytes = 0
        if bytes_max is not None:
            excess_bytes = self._segments.size_bytes - bytes_max
        for segment in self._segments.sealed:
            if not (segment.knows_max_timestamp or self._segments.has_indexes(segment)):
                return ColdIndex(segment)
            is_too_old = age_ms is not None and (segment.max_timestamp() or 0) < now_ms - age_ms
            if excess_bytes <= 0 and not is_too_old:
                break
            excess_bytes -= segment.size_bytes
        return None

    def adopt(self, index: ColdIndex) -> None:
        """Take the indexes that a thread has loaded. The log must not have been truncated since they were
        planned.
        """
        if index.is_loaded and self._segments.has(index.segment):
            self._segments.adopt_indexes(index.segment, index.twin)

    def adopt_file(self, cold_file: ColdFile) -> None:
        """Give a closed segment the file that a thread has opened.

        The log must not have been truncated since the file was opened. A failed sync leads to a truncation,
        and a descriptor from before it could report that failure again (rule 40).
        """
        segment = cold_file.segment
        if segment.open_file is not None or not self._segments.has(segment):
            return
        file = cold_file.detach()
        if file is not None:
            self._segments.adopt_file(segment, file)
