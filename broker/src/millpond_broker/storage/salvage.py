"""Reads the intact batches of segments that may be damaged, for a repair here or on other replicas (rule 48).

Everything here works on the files, with descriptors of its own, so it may run in any thread, and also finds
the batches after the damage at which an open log ends.

A damaged log that has to be copied anew keeps its segments until the copy has grown past them, under the
names `<first offset>-<next offset>-<cleaned to>-<settled below>-<truncations>.aside`. Their batches are
served to other replicas too.

`segment_repair` and `set_aside` walk through segments with this, `replication.segment_repairer` serves other
replicas with it, and `log` sets segments aside.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from millpond.wire.records.frame import PREFIX_BYTES
from millpond_broker.core.storage.segment_repair import NO_BATCHES, CompactionMarks, FetchedBatches, Hole
from millpond_broker.storage.checkpoint import Checkpoint
from millpond_broker.storage.files import File, Files
from millpond_broker.storage.preallocation import filler_start
from millpond_broker.storage.scan import (
    BadBatch,
    StoredBatch,
    find_valid_batches,
    position_after_invalid,
    scan,
)
from millpond_broker.storage.segment import follows, segment_bases, segment_path

FETCH_BYTES_MAX: Final = 1 << 20
"""The maximum number of bytes that are served at a time. A reply has at least one batch."""
SINGLE_BATCH_BYTES_MAX: Final = 32 << 20
"""A hole with more damaged bytes than this is assumed not to be a single batch."""
_ASIDE: Final = re.compile(r"(\d+)-(\d+)-(\d+)-(\d+)-\d+\.aside")


def walk(
    file: File, offset: int, next_offset: int | None, *, may_have_gaps: bool, position: int = 0
) -> Iterator[StoredBatch | Hole]:
    """Yield the intact batches of a segment from `offset` at `position` on, and the holes between them.

    `next_offset` is the end of the segment. If that is not known, a hole at the end of the file has an empty
    range of offsets. Preallocated space is no hole. Raises OSError, UnsupportedFormat.
    """
    size_bytes = file.size()
    epoch = 0
    intact_to = position
    while position < size_bytes:
        try:
            for stored in scan(file, position, size_bytes):
                header = stored.batch.header
                is_resumed = stored.position > intact_to  # damaged bytes lie before this batch
                is_beyond = next_offset is not None and header.next_offset > next_offset
                if is_beyond or not follows(header, offset, gap_ok=may_have_gaps or is_resumed):
                    raise BadBatch(stored.position, "out of order")
                if is_resumed:
                    hole = Hole(offset, header.base_offset, stored.position - intact_to, epoch)
                    yield _with_checksums(file, hole, intact_to)
                yield stored
                offset = header.next_offset
                epoch = header.leader_epoch
                intact_to = stored.end_position
            break
        except BadBatch as bad:
            search_from = max(bad.position + 1, position_after_invalid(file, bad.position))
            next_valid = next(find_valid_batches(file, search_from, size_bytes), None)
            if next_valid is None:
                break
            position = next_valid.position
    end = offset if next_offset is None else next_offset
    used_to = filler_start(file, intact_to, size_bytes)
    if intact_to < used_to < size_bytes:  # the last bytes of a damaged batch may look like filler
        used_to = max(used_to, min(position_after_invalid(file, intact_to), size_bytes))
    if intact_to < used_to or offset < end:
        yield _with_checksums(file, Hole(offset, end, max(0, used_to - intact_to), epoch), intact_to)


def _with_checksums(file: File, hole: Hole, position: int) -> Hole:
    """Return the hole at `position` with the checksums that it would have as a single batch."""
    if not PREFIX_BYTES < hole.size_bytes <= SINGLE_BATCH_BYTES_MAX:
        return hole
    damaged = file.read_at(position, hole.size_bytes)
    stored = int.from_bytes(damaged[PREFIX_BYTES - 4 : PREFIX_BYTES])
    return hole._replace(checksums=frozenset({stored, crc32c(damaged[PREFIX_BYTES:])}))


def marks_of(checkpoint: Checkpoint) -> CompactionMarks:
    """Return the compaction progress that a checkpoint records."""
    return CompactionMarks(checkpoint.compacted.cleaned_to, checkpoint.compacted.settled_below)


# --- serving other replicas ----------------------------------------------------------------------------


class IndexEntry(NamedTuple):
    """Where an index places a batch. This hint saves reading a segment from its start, and is verified
    first.
    """

    offset: int
    position: int


def read_intact(files: Files, directory: Path, offset: int, near: IndexEntry | None = None) -> FetchedBatches:
    """Return intact batches from the one that contains `offset`, or from the next one after a gap that
    compaction has left; none if this replica has no intact copy of it. Raises OSError, UnsupportedFormat.
    """
    fetched = _read_from_log(files, directory, offset, near)
    if fetched is not None:
        return fetched
    for aside in _list_asides(files, directory):
        if aside.may_have(offset):
            framed = _read_intact_batches(files, aside.path, offset, None)
            if framed:
                return FetchedBatches(aside.marks, framed)
    return NO_BATCHES


def _read_from_log(
    files: Files, directory: Path, offset: int, near: IndexEntry | None
) -> FetchedBatches | None:
    """Read as `read_intact`, but not from segments that are set aside. Return None if there is nothing."""
    before = Checkpoint.read(files, directory)
    bases = [base for base, size in segment_bases(files, directory).items() if size and base <= offset]
    if before is None or offset < before.log_start:
        return None
    if not bases:
        return None
    framed = _read_intact_batches(files, segment_path(directory, bases[-1]), offset, near)
    # A compaction pass may have run meanwhile. It records `settled_below` before it changes a segment, and
    # `cleaned_to` afterwards. So the later `settled_below` and the earlier `cleaned_to` hold for these
    # batches.
    after = Checkpoint.read(files, directory)
    if not framed or after is None:
        return None
    cleaned_to = min(before.compacted.cleaned_to, after.compacted.cleaned_to)  # a repair may lower it
    return FetchedBatches(CompactionMarks(cleaned_to, after.compacted.settled_below), framed)


def read_after_damage(files: Files, directory: Path, offset: int) -> FetchedBatches:
    """Return the first intact batches at or after `offset`, past any damage. They only show where
    `read_intact` can go on. Raises as `read_intact`.
    """
    bases = [base for base, size in segment_bases(files, directory).items() if size]
    for base in bases[max(0, bisect_right(bases, offset) - 1) :]:
        framed = _read_intact_batches(files, segment_path(directory, base), offset, None, skips_damage=True)
        if framed:
            return FetchedBatches(CompactionMarks(), framed)
    return NO_BATCHES


def position_before(file: File, offset: int, near: IndexEntry | None) -> int:
    """Return where to begin a search for this offset: at the hint if the file confirms it, or else at 0."""
    if near is not None and near.offset <= offset:
        with suppress(BadBatch, StopIteration):
            stored = next(scan(file, near.position, file.size(), 1))
            if stored.batch.header.base_offset == near.offset:
                return near.position
    return 0


def _read_intact_batches(
    files: Files, path: Path, offset: int, near: IndexEntry | None, *, skips_damage: bool = False
) -> bytes:
    """Return consecutive intact batches of a file with their frames, from the one that contains `offset`. If
    there is a hole at that offset, return none, or with `skips_damage` those after it.
    """
    file = files.open(path)
    try:
        position = position_before(file, offset, near)
        framed = bytearray()
        for batch_or_hole in walk(file, 0, None, may_have_gaps=True, position=position):
            if isinstance(batch_or_hole, Hole):
                if framed:
                    break
                if batch_or_hole.next_offset > offset and not skips_damage:
                    break
            elif batch_or_hole.batch.header.next_offset > offset:
                if framed and len(framed) + len(batch_or_hole.framed) > FETCH_BYTES_MAX:
                    break
                framed += batch_or_hole.framed
        return bytes(framed)
    finally:
        file.close()


# --- segments that are set aside -------------------------------------------------------------------------


Rescue = Callable[[Path], None]
"""Saves what only this segment has, before it is deleted (rule 5). Raises OSError."""


class _AsideSegment(NamedTuple):
    path: Path
    first_offset: int
    next_offset: int
    marks: CompactionMarks
    is_last: bool
    """Whether this is the last segment, which may reach further than its log knew."""

    def may_have(self, offset: int) -> bool:
        if offset < self.first_offset:
            return False
        return offset < self.next_offset or self.is_last


def _list_asides(files: Files, directory: Path) -> list[_AsideSegment]:
    matches = filter(None, map(_ASIDE.fullmatch, sorted(files.list(directory))))
    named = {directory / match[0]: [int(number) for number in match.groups()] for match in matches}
    last = max((end for _first, end, *_marks in named.values()), default=0)
    return [
        _AsideSegment(path, first, end, CompactionMarks(*marks), end == last)
        for path, (first, end, *marks) in named.items()
    ]


def has_asides(names: Iterable[str]) -> bool:
    """Whether a log with these files has segments that are set aside."""
    return any(map(_ASIDE.fullmatch, names))


def aside_files(files: Files, directory: Path) -> list[Path]:
    """Return the segments of a log that are set aside. Raises OSError."""
    return [aside.path for aside in _list_asides(files, directory)]


def aside_paths(files: Files, directory: Path, checkpoint: Checkpoint, log_end: int) -> dict[int, Path]:
    """Return, by base offset, the names under which the segments of a log are set aside. Raises OSError."""
    bases = [base for base, size in segment_bases(files, directory).items() if size]
    ends = [*bases[1:], max(log_end, checkpoint.durable_end, *bases[-1:])]
    cleaned_to, settled_below = marks_of(checkpoint)
    suffix = f"{cleaned_to}-{settled_below}-{checkpoint.cuts or 0}.aside"
    return {
        base: directory / f"{max(base, checkpoint.log_start):020d}-{end:020d}-{suffix}"
        for base, end in zip(bases, ends, strict=False)
    }


def drop_asides(
    files: Files, directory: Path, durable_end: int, *, is_in_sync: bool, rescue: Rescue | None = None
) -> bool:
    """Delete the set-aside segments that the new copy of the log has grown past. Return whether any are left.
    Raises OSError.

    The end of the last segment is uncertain, so that one stays until the copy `is_in_sync`. `rescue` is given
    if the leader may lack some of their records. The copy may then never pass them, so all go once it is in
    sync, each after its rescue.
    """
    asides = _list_asides(files, directory)
    if rescue is not None and is_in_sync:
        passed = asides
    else:
        passed = [aside for aside in asides if aside.next_offset <= durable_end]
        if not is_in_sync:
            passed = [aside for aside in passed if not aside.is_last]
    for aside in passed:
        if rescue is not None:
            rescue(aside.path)
        files.unlink(aside.path)
    return len(passed) < len(asides)
