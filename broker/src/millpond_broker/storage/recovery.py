"""Opens a log after a stop: decides which bytes on disk are valid, and which are torn, corrupt or not durable
yet.

A log that was closed cleanly is not verified. Any other is verified from its checkpoint on:

- An invalid batch is *corrupt* if it was durable before: it lies below the durable end in the checkpoint, in
  a sealed segment, or below a durable end that is recorded in a later valid frame. Its bytes are kept; the
  log serves the batches before it and accepts no appends (rule 15 decides what happens then).
- Otherwise it is *torn*: a crash interrupted the append, which was never acknowledged. It is removed.
- A segment whose sealing was interrupted is judged like the last one. If it is torn, those after it are
  removed too (rule 70).
- Filler at the end of the last segment is preallocated space. It is removed too, and is no loss.
- Valid batches may exist only in the page cache after a failed sync. They are rewritten in place, which
  marks the pages as dirty again, and synced (rule 40). This is not needed for what a valid frame records as
  durable.

`recover` runs when a log is opened. `corruptions` judges in the same way, but changes nothing.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import pairwise, zip_longest
from pathlib import Path
from typing import NamedTuple

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.storage import replacing
from millpond_broker.storage.checkpoint import Checkpoint
from millpond_broker.storage.epoch_file import (
    can_wait_for_room,
    completed_epochs,
    load_epochs,
    save_epochs,
    stored_epochs,
)
from millpond_broker.storage.files import Files
from millpond_broker.storage.preallocation import filler_start
from millpond_broker.storage.producer_files import ProducerFiles
from millpond_broker.storage.scan import (
    CHUNK_BYTES,
    BadBatch,
    LogDamaged,
    is_recorded_as_durable,
    position_after_invalid,
)
from millpond_broker.storage.segment import Segment, bases_among, follows, segment_bases, segment_path


class Corruption(NamedTuple):
    """The offset at which a log is damaged, and how that was detected."""

    offset: int
    reason: str
    resumes_at: int | None = None
    """If only files are missing, the offset at which the log continues. None if bytes are damaged."""
    is_torn: bool = False
    """Whether a start would remove the bytes as an interrupted append (`Recovery.may_have_lost`)."""


@dataclass(frozen=True)
class Recovery:
    """What the recovery of a log has found and removed, for logging, metrics, and the report of rule 15."""

    clean_epoch: int | None
    """The broker epoch of the clean close; None after any other stop."""
    verified_bytes: int = 0
    cut_bytes: int = 0
    """Torn bytes that were removed: an unacknowledged append, or a loss on this replica (rule 15)."""
    cut_offset: int | None = None
    corruption: Corruption | None = None
    log_end: int = 0
    """The log end after the start, which is reported together with `last_epoch`."""
    last_epoch: int | None = None
    """The leader epoch of the last remaining batch, or None."""

    may_have_lost: bool = False
    """Whether bytes were removed, now or by an earlier start that did not report it. With flush=commit they
    may have been acknowledged: at the end of a log, an interrupted write looks the same as one that the disk
    has damaged (rule 15)."""


class Recovered(NamedTuple):
    """The state of a log after a start. The segments are in order; the last one takes appends."""

    segments: list[Segment]
    checkpoint: Checkpoint
    durable_end: int
    epochs: LeaderEpochs
    producers: Producers
    report: Recovery
    are_epochs_due: bool
    """Whether the file of leader epochs lacks entries that have yet to be written."""


def recover(
    files: Files,
    directory: Path,
    names: Mapping[str, int],
    index_interval_bytes: int,
    *,
    shares_sync: bool = False,
) -> Recovered:
    """Open the log in a directory that has these files. Everything below the returned log end is durable.

    With `shares_sync`, that holds only after the caller has synced the file system. A log that is new or
    intact then takes no sync of its own.

    Raises UnsupportedFormat for a batch of a later version, and OSError if the disk fails; no batch at or
    after the log start has been removed then. Raises CorruptBatch if not even the part before the damage can
    be opened.
    """
    if not names:
        return _begin(files, directory, index_interval_bytes, shares_sync=shares_sync)
    if replacing.has_leftovers(names):
        replacing.complete(files, directory)
        replacing.remove_outputs(files, directory)
        names = files.list(directory)
    checkpoint = Checkpoint.read(files, directory)
    bases = bases_among(names)
    if checkpoint is None and not bases:
        is_new = stored_epochs(files, directory) is None
        if is_new:
            return _begin(files, directory, index_interval_bytes, shares_sync=False)
    was_sealing = False
    if checkpoint is not None and len(bases) > 1:
        was_sealing = _may_follow_unsealed(max(bases), checkpoint)
    if checkpoint is not None and was_sealing:
        checkpoint = _finish_sealing(files, directory, index_interval_bytes, checkpoint)
        bases = segment_bases(files, directory)
    while True:
        segments = _list_segments(files, directory, bases, index_interval_bytes, checkpoint)
        try:
            recovered = _recover_once(
                files, directory, segments, index_interval_bytes, checkpoint, shares_sync=shares_sync
            )
        except LogDamaged as damage:
            # A batch that was not verified turned out to be invalid: verify from there on. Each round goes
            # further back, so there are only a few.
            assert checkpoint is not None, "without a checkpoint, everything is verified"
            if checkpoint.corrupt_at is not None and damage.offset >= checkpoint.corrupt_at:
                raise CorruptBatch(reason=f"{directory}: {damage.reason}", offset=damage.offset) from None
            checkpoint = replace(checkpoint, clean=None, corrupt_at=damage.offset)
            bases = segment_bases(files, directory)
        else:
            if was_sealing and recovered.report.corruption is None:
                # The crash may have prevented the snapshot of the producers that belongs to the sealing.
                with suppress(OSError):  # a log must open on a full disk
                    producer_files = ProducerFiles(files, directory)
                    save_producers = producer_files.saving(
                        recovered.producers, recovered.durable_end, lists_keys=True
                    )
                    save_producers()
            return recovered


def _begin(files: Files, directory: Path, index_interval_bytes: int, *, shares_sync: bool) -> Recovered:
    """Make the files of a new log. The checkpoint's sync of the directory also covers the segment's name."""
    segment = Segment.planned(files, directory, 0, index_interval_bytes).create()
    checkpoint = Checkpoint()
    try:
        if shares_sync:
            checkpoint.create(files, directory)
        else:
            checkpoint.write(files, directory)
        producers = ProducerFiles(files, directory).load([segment], 0)
    except BaseException:  # closes the file in every case; re-raised
        segment.close()
        raise
    return Recovered(
        [segment], checkpoint, 0, LeaderEpochs(), producers, Recovery(None), are_epochs_due=False
    )


def corruptions(files: Files, directory: Path) -> Iterator[Corruption]:
    """Verify all of a closed log as a start verifies its end, and yield what is wrong, at most once for each
    segment. Nothing is changed. Raises OSError, except for a segment that cannot be read, which counts as
    damaged.
    """
    stored = Checkpoint.read(files, directory)
    segments = _list_segments(files, directory, segment_bases(files, directory), CHUNK_BYTES, stored)
    segments = _segments_after_replacement(files, directory, segments)
    checkpoint = stored or _default_checkpoint(segments)
    if stored is not None:  # as in `_finish_sealing`
        for unsealed, is_whole in _unsealed(files, directory, CHUNK_BYTES, stored):
            earlier = [segment for segment in segments if segment.base_offset < unsealed.base_offset]
            later = [segment for segment in segments if segment.base_offset > unsealed.base_offset]
            if is_whole:
                segments = [*earlier, unsealed, *later]
            else:
                segments = [*earlier, unsealed]
                yield Corruption(unsealed.next_offset, f"{unsealed.path}: it was not sealed", is_torn=True)
    if (found := _missing_start(segments, checkpoint)) is not None:
        yield found
    if len(segments) > 1 and not segments[-1].size_bytes:  # as in `_drop_empty_last_segment`
        segments.pop()
    for segment, following in zip_longest(segments, segments[1:]):
        if following is not None and segment.next_offset <= checkpoint.log_start:  # as in `_drop_below`
            continue
        try:
            scanned = _verify_segment(segment, checkpoint.log_start, may_have_gaps=checkpoint.may_have_gaps)
            if following is None:
                scanned = _without_filler(segment, scanned)
                found = _corruption_in_last(segment, scanned, checkpoint.durable_end)
                if found is None and scanned.bad is not None:
                    found = Corruption(segment.next_offset, scanned.bad, is_torn=True)
            else:
                found = _corruption_in_sealed(segment, scanned, following.base_offset, checkpoint.holes)
        except (OSError, UnsupportedFormat) as error:
            found = Corruption(segment.next_offset, str(error))
        finally:
            segment.release()
        if found is not None:
            yield found._replace(reason=f"{segment.path}: {found.reason}")


def _recover_once(
    files: Files,
    directory: Path,
    segments: list[Segment],
    index_interval_bytes: int,
    stored: Checkpoint | None,
    *,
    shares_sync: bool,
) -> Recovered:
    """Recover the log by this checkpoint. Raises LogDamaged if a batch that the checkpoint records as
    durable is invalid.
    """
    checkpoint = stored or _default_checkpoint(segments)
    corruption = _missing_start(segments, checkpoint)
    if not segments:
        start = checkpoint.log_start
        segments = [Segment.planned(files, directory, start, index_interval_bytes).make()]
    try:
        # A checkpoint that is missing, or from a version without an inventory, has to be written.
        shares_sync = shares_sync and checkpoint.cuts is not None
        return _recover_segments(files, directory, segments, checkpoint, corruption, shares_sync=shares_sync)
    except BaseException:  # closes the files in every case; re-raised
        for segment in segments:
            segment.close()
        raise


def _recover_segments(
    files: Files,
    directory: Path,
    segments: list[Segment],
    checkpoint: Checkpoint,
    corruption: Corruption | None,
    *,
    shares_sync: bool,
) -> Recovered:
    """Verify the segments as far as needed, store the result in the checkpoint, and load the leader epochs
    and the producer state. `corruption` is set if the first segment is missing.
    """
    segments = _drop_below(files, directory, segments, checkpoint.log_start)
    if corruption is not None:
        segments = segments[:1]
        report = Recovery(clean_epoch=None, corruption=corruption)
        segments[0].restart()
    elif checkpoint.clean is not None and _closed_cleanly(segments, checkpoint):
        report = Recovery(clean_epoch=checkpoint.clean.broker_epoch)
        segments[-1].next_offset = checkpoint.durable_end
        _load_indexes(segments[-1])
    else:
        segments = _drop_empty_last_segment(files, directory, segments)
        segments, report = _verify(files, directory, segments, checkpoint)
    has_lost = checkpoint.has_lost or report.cut_bytes > 0
    log_end = segments[-1].next_offset
    checkpoint_end = checkpoint.durable_end
    if report.corruption is not None:
        checkpoint = replace(checkpoint, clean=None, corrupt_at=report.corruption.offset)
        checkpoint.write(files, directory)
    elif report.clean_epoch is None:
        corrected = replace(
            checkpoint,
            corrupt_at=None,
            clean=None,
            high_watermark=min(checkpoint.high_watermark, log_end),
            has_lost=has_lost,
        )
        # A checkpoint that only lags behind the log may stay, as it does while the broker runs.
        if not shares_sync or corrected != checkpoint:
            segments[-1].file.sync()
            checkpoint = replace(corrected, durable_end=log_end)
            checkpoint.write(files, directory)
    if report.clean_epoch is not None and checkpoint.clean is not None:
        last_epoch = checkpoint.clean.last_epoch
    else:
        last_epoch = next(
            (segment.last_epoch() for segment in reversed(segments) if segment.size_bytes), None
        )
    epochs, on_record = load_epochs(files, directory, segments)
    if last_epoch is not None:
        lacks_last_epoch = epochs.latest is None or epochs.latest < last_epoch
        if lacks_last_epoch:
            epochs = completed_epochs(epochs, segments, checkpoint_end)
    has_new_epochs = report.corruption is None and epochs.entries() != on_record
    are_epochs_due = has_new_epochs and shares_sync and epochs.entries()[: len(on_record)] == on_record
    if has_new_epochs and not are_epochs_due:
        # Without this write, removed epochs would be valid again once the log has grown past their start.
        try:
            save_epochs(files, directory, epochs)
        except OSError as error:
            are_epochs_due = can_wait_for_room(files, directory, epochs, error)
            if not are_epochs_due:
                raise
    producers = ProducerFiles(files, directory).load(segments, checkpoint.log_start)
    report = replace(report, log_end=log_end, last_epoch=last_epoch, may_have_lost=has_lost)
    for segment in segments[:-1]:  # verification may have opened many of them
        segment.release()
    return Recovered(segments, checkpoint, log_end, epochs, producers, report, are_epochs_due)


def _load_indexes(segment: Segment) -> None:
    try:
        segment.load_indexes()
    except BadBatch as bad:
        raise LogDamaged(segment.base_offset, str(bad)) from None


# --- interrupted sealing -------------------------------------------------------------------------------


def _may_follow_unsealed(base_offset: int, checkpoint: Checkpoint) -> bool:
    """Whether the segment at this offset began after the checkpoint was written, so that nothing says that
    its predecessor was sealed.
    """
    return base_offset > checkpoint.last_base and base_offset >= checkpoint.durable_end


def _unsealed(
    files: Files, directory: Path, index_interval_bytes: int, checkpoint: Checkpoint
) -> Iterator[tuple[Segment, bool]]:
    """Verify and yield the segments that may not have been sealed, each with whether it is whole. End after a
    torn segment, and before a corrupt one.
    """
    sizes = segment_bases(files, directory)
    # The segment at the log start may have lost all its bytes. Other empty files do not count.
    bases = [base for base, size in sizes.items() if size or base == checkpoint.log_start]
    ends_with_emptied = bool(bases) and not sizes[bases[-1]]
    if ends_with_emptied and bases[-1] < max(sizes):
        bases.append(max(sizes))  # its successor, so that the loop judges the emptied segment
    for base, following in pairwise(bases):
        if following <= checkpoint.log_start or not _may_follow_unsealed(following, checkpoint):
            continue
        with closing(Segment.planned(files, directory, base, index_interval_bytes)) as segment:
            segment.size_bytes = sizes[base]
            scanned = _verify_segment(segment, checkpoint.durable_end, may_have_gaps=checkpoint.may_have_gaps)
            end = segment.next_offset
            if end == following:
                yield segment, True
            elif (end, following) not in checkpoint.holes:
                later = (segment_path(directory, other) for other in bases if other > base)
                if end < following and _is_torn(files, segment, scanned, checkpoint, later):
                    yield segment, False
                return


def _is_torn(
    files: Files, segment: Segment, scanned: _ScanResult, checkpoint: Checkpoint, later: Iterator[Path]
) -> bool:
    """Whether a crash explains that a segment ends before its successor begins. It does not if the damage is
    on record, or if the checkpoint or any frame, here or in the `later` segments, says that the rest was
    durable.
    """
    end = segment.next_offset
    if checkpoint.corrupt_at is not None and end <= checkpoint.corrupt_at:
        return False
    if _corruption_in_last(segment, scanned, checkpoint.durable_end) is not None:
        return False
    return not any(_records_as_durable(files, path, end) for path in later)


def _records_as_durable(files: Files, path: Path, offset: int) -> bool:
    """Whether a frame in this segment file says that the record at `offset` was durable."""
    with closing(files.open(path)) as file:
        return is_recorded_as_durable(file, 0, file.size(), offset)


def _finish_sealing(
    files: Files, directory: Path, index_interval_bytes: int, checkpoint: Checkpoint
) -> Checkpoint:
    """Seal the segments that are whole, and remove those behind a torn one. Return the checkpoint."""
    files.sync_directory(directory)
    for segment, is_whole in _unsealed(files, directory, index_interval_bytes, checkpoint):
        if is_whole:
            segment.truncate(segment.size_bytes)
            _rewrite_from(segment, checkpoint.durable_end)
            segment.file.sync()
            with suppress(OSError):  # an index is a cache and can be rebuilt later
                segment.flush_indexes()
            continue
        # The loss is on record before anything is removed, so that another crash does not hide it.
        checkpoint = replace(checkpoint, clean=None, has_lost=True)
        checkpoint.write(files, directory)
        for base in reversed(segment_bases(files, directory)):
            if base > segment.base_offset:
                Segment.planned(files, directory, base, index_interval_bytes).remove()
                files.sync_directory(directory)
    return checkpoint


# --- finding the segments ------------------------------------------------------------------------------


def _list_segments(
    files: Files,
    directory: Path,
    sizes: Mapping[int, int],
    index_interval_bytes: int,
    checkpoint: Checkpoint | None,
) -> list[Segment]:
    """Return the segments that have these file sizes, by base offset. Nothing is verified yet."""
    hole_start_by_end: dict[int, int] = {}
    if checkpoint is not None:
        hole_start_by_end = {end: first for first, end in checkpoint.holes}
    last = max(sizes, default=0)
    # An empty file before the last one is left from a failed roll; the log continued in the segment before
    # it.
    bases = [(base, size) for base, size in sizes.items() if size or base == last]
    # A segment ends where the next one begins, or where a known hole does. The end of the last is not known.
    ends = [hole_start_by_end.get(base, base) for base, _ in bases[1:]] + [last]
    return [
        Segment(
            files,
            directory,
            base,
            size_bytes=size,
            next_offset=end,
            index_interval_bytes=index_interval_bytes,
        )
        for (base, size), end in zip(bases, ends, strict=False)
    ]


def _default_checkpoint(segments: list[Segment]) -> Checkpoint:
    """Return the checkpoint to assume for a log without one. Compaction may have left gaps."""
    if not segments:
        return Checkpoint()
    return Checkpoint(log_start=segments[0].base_offset, may_have_gaps=True)


def _segments_after_replacement(files: Files, directory: Path, segments: list[Segment]) -> list[Segment]:
    """Return the segments as `replacing.complete` would leave them, without changing a file."""
    by_base = {segment.base_offset: segment for segment in segments}
    for moved, first, end in replacing.begun(files, directory):
        by_base = {base: segment for base, segment in by_base.items() if not first < base < end}
        new = by_base[first] = Segment.planned(files, directory, first, CHUNK_BYTES)
        new.path = moved
        new.size_bytes = files.list(directory)[moved.name]
        new.next_offset = end
    return [by_base[base] for base in sorted(by_base)]


def _missing_start(segments: list[Segment], checkpoint: Checkpoint) -> Corruption | None:
    """Return the damage if the log should start before its first segment."""
    if segments:
        first = segments[0].base_offset
    else:
        first = checkpoint.durable_end
    if first > checkpoint.log_start:
        return Corruption(checkpoint.log_start, f"no segment holds {checkpoint.log_start} to {first}", first)
    return None


def _drop_below(files: Files, directory: Path, segments: list[Segment], log_start: int) -> list[Segment]:
    """Remove segments that lie completely below the log start, which a crash may have left."""
    dead = [segment for segment in segments[:-1] if segment.next_offset <= log_start]
    for segment in dead:
        segment.remove()
    if dead:
        files.sync_directory(directory)
    return segments[len(dead) :]


def _drop_empty_last_segment(files: Files, directory: Path, segments: list[Segment]) -> list[Segment]:
    """Remove an empty last segment. If its creation failed, the log may have continued in the one before,
    which is then verified as the last; the checkpoint knows how much of it was sealed.
    """
    if len(segments) > 1 and not segments[-1].size_bytes:
        segments.pop()
        for base in segment_bases(files, directory):  # a crash may have emptied several
            if base > segments[-1].base_offset:
                Segment.planned(files, directory, base, CHUNK_BYTES).remove()
        files.sync_directory(directory)
    return segments


def _closed_cleanly(segments: list[Segment], checkpoint: Checkpoint) -> bool:
    """Whether the files are as long as the clean close recorded, and no corruption is on record."""
    last = segments[-1]
    clean = checkpoint.clean
    if clean is None or checkpoint.corrupt_at is not None:
        return False
    return clean.base_offset == last.base_offset and clean.size_bytes == last.size_bytes


# --- verification --------------------------------------------------------------------------------------


def _verify(
    files: Files, directory: Path, segments: list[Segment], checkpoint: Checkpoint
) -> tuple[list[Segment], Recovery]:
    """Verify the log from the checkpoint on, remove what is torn, and prepare the rest for a sync."""
    trusted_end = checkpoint.durable_end
    if checkpoint.corrupt_at is not None:
        trusted_end = min(trusted_end, checkpoint.corrupt_at)
    first = max(
        number for number, segment in enumerate(segments) if number == 0 or segment.base_offset <= trusted_end
    )
    verified_bytes = 0
    holes = checkpoint.holes
    for number, segment in enumerate(segments[first:-1], start=first):
        scanned = _verify_segment(segment, trusted_end, may_have_gaps=checkpoint.may_have_gaps)
        verified_bytes += segment.size_bytes
        found = _corruption_in_sealed(segment, scanned, segments[number + 1].base_offset, holes)
        if found is not None:
            return segments[: number + 1], Recovery(None, verified_bytes, corruption=found)
        with suppress(OSError):  # an index is a cache and can be rebuilt later
            segment.flush_indexes()
    last = segments[-1]
    scanned = _verify_segment(last, trusted_end, may_have_gaps=checkpoint.may_have_gaps)
    scanned = _without_filler(last, scanned)
    verified_bytes += last.size_bytes
    if (corruption := _corruption_in_last(last, scanned, checkpoint.durable_end)) is not None:
        return segments, Recovery(None, verified_bytes, corruption=corruption)
    cut_bytes = scanned.file_size - scanned.filler_bytes - last.size_bytes
    cut_offset = None
    if cut_bytes:
        cut_offset = last.next_offset
        if not checkpoint.has_lost:  # on record first, so that another crash does not hide the loss
            replace(checkpoint, clean=None, has_lost=True).write(files, directory)
        last.discard_torn_tail()
    elif scanned.filler_bytes:
        last.truncate(last.size_bytes)
    _rewrite_from(last, max(scanned.durable_seen, checkpoint.durable_end))
    return segments, Recovery(None, verified_bytes, cut_bytes, cut_offset)


def _corruption_in_sealed(
    segment: Segment, scanned: _ScanResult, following: int, holes: tuple[tuple[int, int], ...]
) -> Corruption | None:
    """Return the damage in a segment that was sealed, and so durable, or between it and the next one."""
    offset = segment.next_offset
    if scanned.bad is not None:
        return Corruption(offset, scanned.bad)
    if offset != following and (offset, following) not in holes:
        return Corruption(offset, f"the segment ends before {following}, where the next begins", following)
    return None


def _corruption_in_last(last: Segment, scanned: _ScanResult, durable_end: int) -> Corruption | None:
    """Return the damage in the last segment that an interrupted append does not explain."""
    offset = last.next_offset
    if scanned.bad is None:
        if offset < durable_end:
            return Corruption(offset, f"the log ends before its durable end {durable_end}", durable_end)
        return None
    search_from = position_after_invalid(last.file, last.size_bytes)
    if offset < durable_end or is_recorded_as_durable(last.file, search_from, scanned.file_size, offset):
        return Corruption(offset, scanned.bad)
    return None


class _ScanResult(NamedTuple):
    """The result of verifying one segment. `bad` is the reason why the batch after the last valid one is
    invalid; None at the end of the file. `durable_seen` is the greatest durable end that a valid frame
    records.
    """

    file_size: int
    bad: str | None
    durable_seen: int
    filler_bytes: int = 0


def _without_filler(last: Segment, scanned: _ScanResult) -> _ScanResult:
    """Return the result for a last segment, which may end in preallocated space. That is not an invalid
    batch.
    """
    used_to = filler_start(last.file, last.size_bytes, scanned.file_size)
    bad = scanned.bad
    if used_to == last.size_bytes:  # only filler follows the valid batches
        bad = None
    return scanned._replace(bad=bad, filler_bytes=scanned.file_size - used_to)


def _verify_segment(segment: Segment, trusted: int, *, may_have_gaps: bool) -> _ScanResult:
    """Verify and index the batches of `segment`, from the index entry at or before offset `trusted`."""
    file_size = segment.size_bytes
    segment.resume(trusted)
    resumed_at = segment.size_bytes
    scanned = _index_valid_batches(segment, file_size, may_have_gaps=may_have_gaps)
    stopped_at_index_entry = resumed_at > 0 and segment.size_bytes == resumed_at
    if scanned.bad is not None and stopped_at_index_entry:
        # There is no valid batch where the index points. The index may be wrong, so try without it.
        segment.restart()
        scanned = _index_valid_batches(segment, file_size, may_have_gaps=may_have_gaps)
    return scanned


def _index_valid_batches(segment: Segment, file_size: int, *, may_have_gaps: bool) -> _ScanResult:
    """Note the batches after those that the segment has noted, up to the first invalid one."""
    durable_seen = 0
    resumed_at = segment.size_bytes
    try:
        for stored in segment.batches(resumed_at, end=file_size):
            header = stored.batch.header
            is_at_index_entry = resumed_at > 0 and stored.position == resumed_at
            if not follows(header, segment.next_offset, gap_ok=may_have_gaps and not is_at_index_entry):
                raise BadBatch(
                    stored.position,
                    f"offset {header.base_offset} where {segment.next_offset} belongs",
                )
            segment.note(header)
            durable_seen = max(durable_seen, stored.frame.durable_end(header.base_offset))
    except BadBatch as bad:
        return _ScanResult(file_size, str(bad), durable_seen)
    return _ScanResult(file_size, None, durable_seen)


def _rewrite_from(segment: Segment, durable_end: int) -> None:
    """Rewrite in place what may exist only in the page cache, so that the next sync writes it (rule 40)."""
    _, position = segment.entry_before(durable_end)
    while position < segment.size_bytes:
        data = segment.file.read_at(position, min(CHUNK_BYTES, segment.size_bytes - position))
        if segment.file.write_at(position, (data,)) != len(data):
            raise OSError(errno.ENOSPC, "short rewrite", str(segment.path))
        position += len(data)
