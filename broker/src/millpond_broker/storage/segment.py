"""One segment of a log: a file of batches with frames, and its two sparse indexes.

Only the last segment of a log takes appends. A segment is sealed by a sync before anything in the next one
counts as durable, so an invalid batch in a sealed segment is corrupt, never torn.

`segments` holds the segments of an open log. `recovery` finds them at a start, and `cleaning` and
`segment_repair` write new ones.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from millpond.wire.records.batch import TIMESTAMP_MAX_MS
from millpond.wire.records.compacted import NO_TIME_MS
from millpond.wire.records.header import BatchHeader
from millpond_broker.storage import preallocation
from millpond_broker.storage.files import (
    BUFFERS_PER_WRITE_MAX,
    Buffer,
    FailStopFile,
    File,
    Files,
    check_not_removed,
    removed,
)
from millpond_broker.storage.index import OFFSET_KEY, TIME_KEY, SparseIndex
from millpond_broker.storage.options import LogOptions
from millpond_broker.storage.scan import (
    CHUNK_BYTES,
    UNCOUNTED_BYTES,
    BadBatch,
    LogDamaged,
    StoredBatch,
    Wants,
    scan,
)

LOG_SUFFIX: Final = ".log"
INDEX_SUFFIX: Final = ".index"
TIME_INDEX_SUFFIX: Final = ".timeindex"
_LOG_NAME: Final = re.compile(r"\d{20}" + re.escape(LOG_SUFFIX))
RELATIVE_OFFSET_MAX: Final = 2**31 - 1
"""Index entries store 32-bit offsets relative to the base offset; the next segment begins before they run
out."""
APPEND_BYTES_MAX: Final = 1 << 30
"""Index entries store 32-bit positions; the largest segment (1 GiB) and one more append stay below that."""


def segment_name(base_offset: int) -> str:
    """Return the file name without suffix: twenty digits, so that names sort in the order of their
    offsets.
    """
    return f"{base_offset:020d}"


def segment_path(directory: Path, base_offset: int) -> Path:
    """Return the file of a segment."""
    return directory / (segment_name(base_offset) + LOG_SUFFIX)


def segment_bases(files: Files, directory: Path) -> dict[int, int]:
    """Return the base offsets of the segment files on disk in ascending order, with the sizes of the
    files.
    """
    return bases_among(files.list(directory))


def bases_among(names: Mapping[str, int]) -> dict[int, int]:
    """As `segment_bases`, from a listing of the directory."""
    return dict(
        sorted(
            (int(name.removesuffix(LOG_SUFFIX)), size)
            for name, size in names.items()
            if _LOG_NAME.fullmatch(name)
        )
    )


def follows(header: BatchHeader, end: int, *, gap_ok: bool) -> bool:
    """Whether a batch may follow batches that end at offset `end`. Compaction leaves gaps."""
    return header.base_offset == end or (gap_ok and header.base_offset > end)


def _first_timestamp_of(header: BatchHeader) -> int:
    # Compaction stores another time as the base of batches with tombstones.
    return min(header.base_timestamp, header.max_timestamp)


class TimeOrder(NamedTuple):
    """The timestamps of a segment's records before a position, and before the offset there."""

    position: int = 0
    next_offset: int = 0
    earliest_ms: int = TIMESTAMP_MAX_MS
    latest_ms: int = -TIMESTAMP_MAX_MS
    lateness_ms: int = 0
    """The most by which a record's timestamp precedes that of a record before it. 0 if they are in order."""


class Segment:
    """One segment file with its indexes.

    `size_bytes` is the size of the valid batches. `next_offset` is exclusive; for a sealed segment, it is the
    base offset of the next one. The file and the indexes are opened on first use and can be closed between
    uses (`release`), since a log can have many segments.
    """

    def __init__(
        self,
        files: Files,
        directory: Path,
        base_offset: int,
        *,
        size_bytes: int,
        next_offset: int,
        index_interval_bytes: int,
    ) -> None:
        self.base_offset = base_offset
        self.size_bytes = size_bytes
        self.next_offset = next_offset
        self.preallocated_to = 0
        """Where the filler after the batches ends. There is none unless this is above `size_bytes`."""
        self.path = segment_path(directory, base_offset)
        self._files = files
        self._index_interval_bytes = index_interval_bytes
        self.open_file: File | None = None
        self._has_rested = False
        """Whether `rest` has closed the file. The next `open` then checks that it has the same size."""
        self._first_timestamp: int | None = None
        """None until it is read. NO_TIME_MS if the batch that was read has no records."""
        self.time_order = TimeOrder()
        """What `time_order.TimeScan` has read so far. A truncation replaces it."""
        self._reset_indexes()

    @classmethod
    def planned(cls, files: Files, directory: Path, base_offset: int, index_interval_bytes: int) -> Segment:
        """Return an empty segment that exists on disk only after `make`."""
        return cls(
            files,
            directory,
            base_offset,
            size_bytes=0,
            next_offset=base_offset,
            index_interval_bytes=index_interval_bytes,
        )

    def create(self) -> Segment:
        """Create the file of an empty segment. Its name is not durable yet."""
        self.remove_indexes()
        if self._files.exists(self.path):  # left by a failed attempt
            self._files.unlink(self.path)
        self.open_file = FailStopFile(self._files.open(self.path, create=True))
        self._indexed = True
        return self

    def make(self) -> Segment:
        """Create the file of an empty segment durably (rule 41)."""
        self.create()
        try:
            self._files.sync_directory(self.path.parent)
        except OSError:
            self.close()
            with suppress(OSError):  # an empty segment that is left does no harm; the next start handles it
                self._files.unlink(self.path)
            raise
        return self

    def _reset_indexes(self) -> None:
        self._offsets = SparseIndex(OFFSET_KEY, self.base_offset)
        self._times = SparseIndex(TIME_KEY, self.base_offset)
        self._max_timestamp: int | None = None
        self._indexed = False

    @property
    def file(self) -> File:
        """The open file of the segment."""
        return self.open_file or self.open()

    def open(self) -> File:
        """Open the file unless it is open. Raises OSError; FileNotFoundError also if another file has taken
        its place while `rest` had it closed.
        """
        return self.open_file or self.adopt_file(self._files.open(self.path))

    def adopt_file(self, file: File) -> File:
        """Take over a file that was opened at `path`. Raises as `open`."""
        assert self.open_file is None, "an open file may have unsynced bytes, or be checked out for a sync"
        if self._has_rested and file.size() != max(self.size_bytes, self.preallocated_to):
            file.close()
            raise removed(self.path)
        self.open_file = FailStopFile(file)
        self._has_rested = False
        return self.open_file

    def rest(self) -> None:
        """Close the file until its next use. All its content must be durable."""
        if self.open_file is not None:
            self.close()
            self._has_rested = True

    def sync(self) -> None:
        """Make everything written durable. Raises OSError, also if the file was removed, since a start would
        not find it.
        """
        self.file.sync()
        self.check_not_removed()

    def is_gone(self) -> bool:
        """Whether the file was removed, moved or replaced."""
        try:
            self.check_not_removed()
        except FileNotFoundError:
            return True
        return False

    def check_not_removed(self) -> None:
        """Raise FileNotFoundError if the file was removed, moved or replaced."""
        check_not_removed(self.file, self.path)

    @property
    def knows_first_timestamp(self) -> bool:
        """Whether `first_timestamp` reads nothing."""
        return self._first_timestamp is not None or not self.size_bytes

    def first_timestamp(self) -> int | None:
        """Return the timestamp of the first batch, from which the age of a segment counts, or None. Batches
        without records have no time. Raises LogDamaged, OSError.
        """
        if self._first_timestamp is None and self.size_bytes:
            try:
                first = next(self.batches(chunk_bytes=1))
                self._first_timestamp = _first_timestamp_of(first.batch.header)
            except BadBatch as bad:
                raise LogDamaged(self.base_offset, str(bad)) from None
        if self._first_timestamp == NO_TIME_MS:
            return None
        return self._first_timestamp

    def is_full(
        self, headers: Sequence[BatchHeader], next_offset: int, added_bytes: int, options: LogOptions
    ) -> bool:
        """Whether the segment must be sealed before these batches, because of its size, its span of offsets
        or its span of timestamps. Raises LogDamaged, OSError.
        """
        if not self.size_bytes:
            return False
        if (
            self.size_bytes + added_bytes > options.segment_bytes
            or next_offset - self.base_offset > RELATIVE_OFFSET_MAX
        ):
            return True
        if options.segment_ms is None and options.retention_ms is None:
            return False
        if self._first_timestamp is None:  # `Log.seal_if_old` needs it too
            self.first_timestamp()
            assert self._first_timestamp is not None, "the segment has a batch"
        if options.segment_ms is not None and self._first_timestamp != NO_TIME_MS:
            for header in headers:
                if header.max_timestamp - self._first_timestamp > options.segment_ms:
                    return True
        return False

    def can_grow(self, next_offset: int) -> bool:
        """Whether the indexes can take one more append, which ends at this offset."""
        return self.size_bytes <= APPEND_BYTES_MAX and next_offset - self.base_offset <= RELATIVE_OFFSET_MAX

    def release(self) -> None:
        """Close the file and drop the indexes until the next use. Only for sealed segments, which are on
        disk.
        """
        self.close()
        latest = self._max_timestamp
        self._reset_indexes()
        self._max_timestamp = latest

    def detach(self) -> File | None:
        """Return the open file, if any, for the caller to close. The next use opens another."""
        file = self.open_file
        self.open_file = None
        return file

    def close(self) -> None:
        """Close the file if it is open."""
        if (file := self.detach()) is not None:
            file.close()

    # --- appending ----------------------------------------------------------------------------------

    def note(self, header: BatchHeader) -> None:
        """Record a valid batch at the end in the size, the next offset and the indexes. Nothing is
        written.
        """
        assert self._indexed, "a segment that takes appends has its indexes"
        relative = header.base_offset - self.base_offset
        assert self.next_offset <= header.base_offset, "offsets only increase"
        assert relative <= RELATIVE_OFFSET_MAX, "the next segment begins before"
        indexed_positions = self._offsets.values
        if not indexed_positions or self.size_bytes - indexed_positions[-1] >= self._index_interval_bytes:
            self._offsets.add(relative, self.size_bytes)
            if self._max_timestamp is not None:
                self._times.add(self._max_timestamp, relative)
        if not self.size_bytes or self._first_timestamp == NO_TIME_MS:
            self._first_timestamp = _first_timestamp_of(header)
        if self._max_timestamp is None or header.max_timestamp > self._max_timestamp:
            self._max_timestamp = header.max_timestamp
        self.size_bytes += UNCOUNTED_BYTES + header.batch_length
        self.next_offset = header.base_offset + header.last_offset_delta + 1
        self._offsets.covered = self._times.covered = self.size_bytes

    def write(self, buffers: Sequence[Buffer]) -> int:
        """Write after the last batch. Return the number of bytes, which is less on a full disk. Raises
        OSError.
        """
        file = self.open_file or self.open()
        if len(buffers) <= BUFFERS_PER_WRITE_MAX:
            return file.write_at(self.size_bytes, buffers)
        written = 0
        while True:
            chunk = buffers[:BUFFERS_PER_WRITE_MAX]
            buffers = buffers[BUFFERS_PER_WRITE_MAX:]
            done = file.write_at(self.size_bytes + written, chunk)
            written += done
            if not buffers or done < sum(map(len, chunk)):
                return written

    def preallocate(self, end: int) -> None:
        """Extend the file with filler to position `end`, if the disk has room to spare. Nothing is durable
        yet. Raises OSError.
        """
        if self._files.free_bytes(self.path) >= preallocation.FREE_BYTES_MIN:
            self.preallocated_to = preallocation.fill(
                self.file, max(self.size_bytes, self.preallocated_to), end
            )

    def release_preallocated(self) -> None:
        """Remove the filler, if there is any. Durable after a sync. Raises OSError."""
        if self.preallocated_to > self.size_bytes:
            self.truncate(self.size_bytes)

    def truncate(self, position: int) -> None:
        """Truncate the file at byte `position`. Durable after a sync. Raises OSError."""
        self.file.truncate(position)
        self.preallocated_to = 0

    def end_time_index(self) -> None:
        """Index the greatest timestamp. After this, `flush_indexes` changes nothing that a reader uses."""
        if self._max_timestamp is not None:
            self._times.add(self._max_timestamp, self.next_offset - self.base_offset)

    def flush_indexes(self, *, syncs: bool = True) -> None:
        """Write the missing entries of the index files, which saves the next start a scan. Raises OSError."""
        self.end_time_index()
        for index, path in self._index_files():
            file = self._files.open(path, create=not self._files.exists(path))
            try:
                index.flush(file)
                if syncs:
                    file.sync()
            finally:
                file.close()

    # --- reading ------------------------------------------------------------------------------------

    def batches(
        self,
        position: int = 0,
        chunk_bytes: int = CHUNK_BYTES,
        *,
        end: int | None = None,
        wants: Wants | None = None,
    ) -> Iterator[StoredBatch]:
        """Yield valid batches from `position` to `end`, by default the end of the segment, which is not known
        yet while a log is recovered. Raises as `scan`.
        """
        return scan(self.file, position, self.size_bytes if end is None else end, chunk_bytes, wants)

    def entry_before(self, offset: int) -> tuple[int, int]:
        """Return the (offset, position) of the index entry closest before the batch that contains
        `offset`.
        """
        self.load_indexes()
        key, position = self._offsets.floor(max(0, offset - self.base_offset))
        return self.base_offset + key, position

    def positions_around(self, offset: int) -> tuple[int, int]:
        """Return positions between which the batch with `offset` lies. The indexes must be loaded."""
        relative = offset - self.base_offset
        _, start = self._offsets.floor(relative)
        next_entry = self._offsets.above(relative)
        if next_entry is None:
            return start, self.size_bytes
        _, end = next_entry
        return start, end

    def indexed_offset_after(self, offset: int) -> int:
        """Return the offset of the first index entry after `offset`, or the end of the segment. If the
        indexes are not loaded, return `offset` itself.
        """
        next_entry = self._offsets.above(offset - self.base_offset)
        if next_entry is not None:
            relative, _ = next_entry
            return self.base_offset + relative
        if self._indexed:
            return self.next_offset
        return offset

    def batches_from(self, offset: int) -> Iterator[StoredBatch]:
        """Yield valid batches from the one that contains `offset`, or the next one. Raises as `batches`."""
        _, position = self.entry_before(offset)
        for stored in self.batches(position):
            if stored.batch.header.next_offset > offset:
                yield stored

    def end_after_truncation(self, offset: int) -> int:
        """Return the end of the last batch that ends at or before `offset`, or the base offset. Raises
        LogDamaged, OSError.
        """
        searched_offset = offset
        intact_end = self.base_offset
        try:
            while True:
                intact_end, position = self.entry_before(searched_offset)
                searched_offset = intact_end - 1
                end = None
                for stored in self.batches(position):
                    header = stored.batch.header
                    is_at_index_entry = position > 0 and stored.position == position
                    if not follows(header, intact_end, gap_ok=not is_at_index_entry):
                        raise LogDamaged(
                            intact_end, f"expected offset {intact_end}, found {header.base_offset}"
                        )
                    if header.next_offset > offset:
                        break
                    end = intact_end = header.next_offset
                if end is not None:
                    return end
                if not position:
                    return self.base_offset
                # The index entry belongs to the batch that ends after `offset`. Continue from the entry
                # before it; there is no third round.
        except BadBatch as bad:
            raise LogDamaged(intact_end, str(bad)) from None

    def last_epoch(self) -> int | None:
        """Return the leader epoch of the last batch, or None. Raises LogDamaged, OSError."""
        latest: int | None = None
        try:
            self.load_indexes()
            for stored in self.batches(self._offsets.last_value()):
                latest = stored.batch.header.leader_epoch
        except BadBatch as bad:
            raise LogDamaged(self.base_offset, str(bad)) from None
        return latest

    def offset_before_time(self, timestamp: int) -> int:
        """Return an offset before which all records are older than `timestamp`, as close as the index allows
        (rule 36).
        """
        self.load_indexes()
        return self.base_offset + self._times.below(timestamp)

    @property
    def knows_max_timestamp(self) -> bool:
        """Whether `max_timestamp` reads nothing."""
        return self._max_timestamp is not None or not self.size_bytes

    def max_timestamp(self) -> int | None:
        """Return the greatest timestamp in the segment, or None."""
        if self._max_timestamp is None and self.size_bytes:
            self.load_indexes()
        return self._max_timestamp

    # --- indexes and truncation ---------------------------------------------------------------------

    def load_indexes(self, *, stores: bool = True) -> None:
        """Load indexes that cover the whole segment from their files, or rebuild them from the batches. With
        `stores`, rebuilt indexes are written to their files. Raises BadBatch, OSError.
        """
        if not (self._indexed or self._load_whole_indexes()):
            self._rebuild_indexes()
            if stores:
                self.store_rebuilt_indexes()

    @property
    def has_indexes(self) -> bool:
        """Whether the indexes are loaded."""
        return self._indexed

    def twin(self) -> Segment:
        """Return a second object for this sealed segment, with nothing open, in which another thread can load
        the indexes.
        """
        twin = self.planned(self._files, self.path.parent, self.base_offset, self._index_interval_bytes)
        twin.size_bytes = self.size_bytes
        twin.next_offset = self.next_offset
        return twin

    def adopt_indexes(self, twin: Segment) -> bool:
        """Take the indexes that a `twin` has loaded, unless this segment has its own by now. Return whether
        the twin has rebuilt them, and so has yet to store them, which any thread may do.
        """
        if self._indexed or twin.size_bytes != self.size_bytes:
            return False
        twin.end_time_index()
        self._offsets = twin._offsets
        self._times = twin._times
        self._max_timestamp = twin._max_timestamp
        self._indexed = True
        return not self._offsets.is_stored

    def _load_whole_indexes(self) -> bool:
        """Load the index files if both cover the whole segment, and return whether they do."""
        latest = self._max_timestamp
        try:
            self._read_index_files()
            self._indexed = self._offsets.covered == self._times.covered == self.size_bytes
        finally:
            if self._indexed:
                self._max_timestamp = self._times.last_key()
            else:
                self._reset_indexes()
                self._max_timestamp = latest
        return self._indexed

    def _rebuild_indexes(self) -> None:
        """Rebuild both indexes from the batches. Raises BadBatch at the first invalid one."""
        size_bytes = self.size_bytes
        next_offset = self.next_offset
        self.restart()
        try:
            for stored in scan(self.file, 0, size_bytes):
                if stored.batch.header.base_offset < self.next_offset:
                    raise BadBatch(stored.position, f"offset {stored.batch.header.base_offset} again")
                self.note(stored.batch.header)
        except BaseException:  # of any kind, since a part of an index must not count; re-raised
            self._reset_indexes()
            raise
        finally:
            self.size_bytes = size_bytes
            self.next_offset = next_offset

    def store_rebuilt_indexes(self) -> None:
        """Write the index files if that is possible. Nothing is durable."""
        with suppress(OSError):  # an index is a cache and can be rebuilt later
            self.flush_indexes(syncs=False)

    def restart(self) -> None:
        """Reset the size, the next offset and the indexes in memory to those of an empty segment. The caller
        notes all batches again.
        """
        self._reset_indexes()
        self._first_timestamp = None
        self.size_bytes = 0
        self.next_offset = self.base_offset
        self._indexed = True

    def resume(self, checkpoint: int) -> None:
        """Reset the state to the last index entry at or before the offset `checkpoint`. The caller notes all
        later batches again. Used for recovery after a crash.
        """
        self.restart()
        self._read_index_files()
        if self._offsets.covered != self._times.covered:
            self.restart()  # one index file has lost its end, so the entries of the two may not match
            return
        _, position = self._offsets.floor(checkpoint - self.base_offset)
        self._truncate_indexes(position)

    def _truncate_indexes(self, position: int) -> None:
        """Keep the index entries of the batches before `position`, which is the position of an entry."""
        self._offsets.keep_values_up_to(position, position)
        self._times.keep_values_up_to(self._offsets.last_key() or 0, position)
        self.size_bytes = position
        self.next_offset = self.base_offset + (self._offsets.last_key() or 0)
        self._max_timestamp = self._times.last_key()

    def truncate_to(self, end: int) -> None:
        """Remove the batches from offset `end` on, which must be the beginning of a batch or the end of the
        last one. Durable when it returns (rule 41).

        The index files are removed first, since their entries after `end` would mislead a later start.
        Nothing after `end` is read, since a failed disk may return anything there.
        """
        position = self._position_of(end)
        self.time_order = TimeOrder()
        self.remove_indexes()
        self._files.sync_directory(self.path.parent)
        self.truncate(position)
        _, indexed_to = self._offsets.floor(end - self.base_offset - 1)
        self._truncate_indexes(indexed_to)
        for stored in scan(self.file, indexed_to, position):
            self.note(stored.batch.header)
        if not self.size_bytes:
            self._first_timestamp = None
        self.file.sync()

    def _position_of(self, end: int) -> int:
        """Return the position of offset `end`, a batch boundary. Raises LogDamaged for damage before it, and
        OSError.
        """
        offset = self.base_offset
        try:
            offset, position = self.entry_before(end)
            if offset == end:
                return position
            for stored in self.batches(position):
                if stored.batch.header.base_offset >= end:
                    return stored.position
                offset = stored.batch.header.next_offset
                assert offset <= end, "a truncation ends at a batch boundary"
                if offset == end:
                    return stored.end_position
        except BadBatch as bad:
            raise LogDamaged(offset, str(bad)) from None
        return self.size_bytes

    def discard_torn_tail(self) -> None:
        """Remove everything after the last noted batch. Durable when it returns; in the same order as
        `cut`.
        """
        self.remove_indexes()
        self._files.sync_directory(self.path.parent)
        self.truncate(self.size_bytes)
        self.file.sync()

    def remove(self, aside: Path | None = None) -> None:
        """Delete the segment, or move it `aside`. Durable once the caller has synced the directory."""
        self.close()
        self.remove_indexes()
        if aside is None:
            self._files.unlink(self.path)
        else:
            self._files.rename(self.path, aside)

    def remove_indexes(self) -> None:
        """Delete the index files if they exist."""
        for index, path in self._index_files():
            index.forget_file()
            if self._files.exists(path):
                self._files.unlink(path)

    def _read_index_files(self) -> None:
        for index, path in self._index_files():
            if self._files.exists(path):
                file = self._files.open(path)
                try:
                    index.load(file)
                finally:
                    file.close()

    def _index_files(self) -> tuple[tuple[SparseIndex, Path], tuple[SparseIndex, Path]]:
        return (
            (self._offsets, self.path.with_suffix(INDEX_SUFFIX)),
            (self._times, self.path.with_suffix(TIME_INDEX_SUFFIX)),
        )


def headers_from(segments: list[Segment], offset: int) -> Iterator[BatchHeader]:
    """Yield the headers of the batches from the one that contains `offset` on. Raises LogDamaged, OSError."""
    for segment in segments:
        if segment.next_offset <= offset:
            continue
        intact_end = max(offset, segment.base_offset)
        was_open = segment.open_file is not None
        try:
            for stored in segment.batches_from(offset):
                intact_end = stored.batch.header.next_offset
                yield stored.batch.header
        except BadBatch as bad:
            raise LogDamaged(intact_end, str(bad)) from None
        finally:
            if not was_open and segment is not segments[-1]:  # there may be more segments than descriptors
                segment.close()
