"""Detects records that a log has lost according to the inventory, and lets the only replica continue without
them.

Files or a whole directory may have been removed, or replaced by an old copy. If other replicas have the
records, they are copied from there (rule 15), and only `open_log` is needed. `go_on` is for a log that has no
other source: the rest can be read, new records are accepted, and no offset is assigned twice.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from millpond.wire.errors import StorageFailed, StorageFull
from millpond.wire.records.record import TopicPartition
from millpond_broker.storage.checkpoint import Checkpoint
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.inventory import Inventory, KnownEnd, LostRange
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.recovery import Corruption, corruptions
from millpond_broker.storage.segment import segment_bases

OFFSETS_UNSEEN: Final = 1 << 42
"""More offsets than a log receives in months. A log that has disappeared continues this far after its listed
end, because an earlier version, which keeps no inventory, may have written to it meanwhile."""


class Missing(NamedTuple):
    """Records that are missing at the end of a log, or all of it. `resumes_at` is an offset that was never
    assigned.
    """

    lost: LostRange
    resumes_at: int


def inventory_entry_of(log: Log) -> KnownEnd:
    """Return the inventory's entry for a log."""
    return KnownEnd(log.log_start, max(log.log_start, log.durable_end), log.cuts)


def describe_loss(files: Files, directory: Path) -> str | None:
    """Read a whole closed log, and return a description of its damage and gaps, or None. The log is not
    changed. Raises OSError.
    """
    losses = []
    for corruption in corruptions(files, directory):
        if corruption.is_torn:
            losses.append(f"its last write, at offset {corruption.offset}, is damaged or was interrupted")
        elif corruption.resumes_at is None:  # a log serves nothing after damaged bytes
            losses.append(f"it is damaged from offset {corruption.offset} on ({corruption.reason})")
            break
        else:
            losses.append(
                f"it has a gap from offset {corruption.offset}, and goes on at {corruption.resumes_at}"
            )
    if not losses and _has_known_loss(files, directory):
        return "its log is damaged, or files are missing"
    return "; ".join(losses) or None


def _has_known_loss(files: Files, directory: Path) -> bool:
    """Whether the checkpoint of a log records a loss, or a segment that is missing."""
    stored = Checkpoint.read(files, directory) or Checkpoint()
    bases = segment_bases(files, directory)
    if not bases or stored.holes:
        return True
    if stored.corrupt_at is not None or stored.has_lost:
        return True
    last_base = stored.last_base
    if stored.clean is not None:
        last_base = stored.clean.base_offset
    lacks_first = min(bases) > stored.log_start and not stored.may_have_gaps
    lacks_last = max(bases) < last_base
    return lacks_first or lacks_last


def open_log(
    files: Files,
    inventory: Inventory,
    directory: Path,
    partition: TopicPartition,
    options: LogOptions,
    *,
    shares_sync: bool = False,
) -> tuple[Log, Missing | None]:
    """Open a log as `Log.open` does, and compare it with the inventory. Return the log, and the records that
    it lacks or None. A log that is not in the inventory is added; with `shares_sync`, the caller does that
    after its sync.
    """
    name = directory.name
    with _as_storage_errors(directory):
        was_there = files.exists(directory)
        stored = None
        bases: dict[int, int] = {}
        if was_there:
            stored = Checkpoint.read(files, directory)
            bases = segment_bases(files, directory)
        known = inventory.known(name)
        if stored is not None and stored.cuts is None:
            # A version without an inventory has used the directory since. It may have truncated this log, so
            # the entry is outdated. It may also have created other logs, which are not listed.
            inventory.was_complete = False
            if known is not None and bases:
                inventory.note(name, KnownEnd(0, 0, 0))
                inventory.save()
                known = None
        if known is not None and not bases:  # every log has a segment
            stored = _recreate_checkpoint(files, inventory, directory, known, stored)
        if known is None and was_there and not shares_sync:  # its creation may have been interrupted
            files.sync_directory(directory.parent)
    log = Log.open(files, directory, partition, options, shares_sync=shares_sync)
    if known is not None:
        return log, _find_missing(inventory, known, stored, bases, log)
    if shares_sync:
        return log, None
    try:
        with _as_storage_errors(directory):
            inventory.note(name, inventory_entry_of(log))
            inventory.save()
    except StorageFull:
        # An existing log must open on a full disk, so that it can be trimmed. Its entry is written later.
        if not was_there:
            log.abandon()
            raise
    except BaseException:  # closes the files in every case; re-raised
        log.abandon()
        raise
    return log, None


def _recreate_checkpoint(
    files: Files, inventory: Inventory, directory: Path, known: KnownEnd, stored: Checkpoint | None
) -> Checkpoint:
    """Create the checkpoint of a log that has disappeared. This comes first, so that the log cannot be
    mistaken for a new one.
    """
    if not files.exists(directory):
        files.make_directory(directory)
        files.sync_directory(directory.parent)
    resumes_at = inventory.next_offset_after(directory.name)  # after a crash it may exceed the listed end
    is_unchanged = False
    if stored is not None:
        is_unchanged = stored.clean is not None and stored.cuts == known.cuts
    if not is_unchanged and not inventory.is_exact(directory.name):
        resumes_at = known.next_offset + OFFSETS_UNSEEN
    has_lost = resumes_at > known.log_start
    begun = Checkpoint(has_lost=has_lost, next_offset_min=resumes_at, cuts=known.cuts)
    begun.write(files, directory)
    return begun


def _find_missing(
    inventory: Inventory, known: KnownEnd, stored: Checkpoint | None, bases: Container[int], log: Log
) -> Missing | None:
    """Return the records that the log lacks according to the inventory, or None. `stored` is the checkpoint
    and `bases` are the segments' base offsets, both from before the log was opened.
    """
    if log.corruption is not None:
        return None
    first_offset = max(log.log_end, known.log_start)
    lost = LostRange(first_offset, max(first_offset, known.next_offset))
    resumes_at = max(lost.next_offset, inventory.next_offset_after(log.directory.name))
    lacks_listed_records = lost.first_offset < lost.next_offset
    if stored is not None:
        if stored.next_offset_min > log.log_end:
            return Missing(lost, stored.next_offset_min)  # the loss was found before
        if log.log_end <= stored.last_base and stored.last_base not in bases:
            # The last segment was removed, or a crash prevented its creation. Only listed records are
            # certainly lost.
            if lacks_listed_records:
                return Missing(lost, resumes_at)
            return Missing(lost, lost.next_offset)
        if stored.cuts is not None and stored.cuts < known.cuts:
            return Missing(lost, resumes_at)  # an old copy, which contains records that were truncated since
        if stored.cuts != known.cuts:
            return None  # the log was truncated after the entry was written
    if lacks_listed_records:
        return Missing(lost, resumes_at)
    return None


def go_on(files: Files, inventory: Inventory, log: Log, missing: Missing | None) -> Log:
    """Reopen a log without its missing files; damaged bytes stay as they are. Return the new `Log`.

    The losses are recorded in the inventory before anything changes. Raises as `Log.open`; `log` is closed in
    any case.
    """
    resumes_at = log.log_end
    if missing is not None:
        resumes_at = max(resumes_at, missing.resumes_at)
    directory = log.directory

    def opened_again() -> Log:
        log.leave()
        return Log.open(files, directory, log.partition, log.options)

    with _as_storage_errors(directory):
        log = opened_again()
        try:
            while (gap := log.corruption) is not None:
                if gap.resumes_at is None:  # bytes are damaged, not missing
                    break
                # Each round handles one gap, and there are fewer gaps than segments.
                if gap.resumes_at not in segment_bases(files, directory):  # the end is missing
                    given_out = inventory.next_offset_after(directory.name)
                    resumes_at = max(resumes_at, gap.resumes_at, given_out)
                _note_lost(inventory, log, LostRange(gap.offset, gap.resumes_at))
                _record_missing_range(files, log, gap)
                log = opened_again()
            if log.corruption is None and resumes_at > log.log_end:
                if missing is not None and missing.resumes_at > missing.lost.first_offset:
                    _note_lost(inventory, log, missing.lost)
                if log.size_bytes:
                    stored = Checkpoint.read(files, directory) or Checkpoint()
                    stored = replace(stored, clean=None, next_offset_min=resumes_at, may_have_gaps=True)
                    stored.write(files, directory)
                    log = opened_again()
                else:
                    log.restart_at(resumes_at)
            inventory.note(directory.name, inventory_entry_of(log))
            inventory.save()
        except BaseException:  # closes the files in every case; re-raised
            log.abandon()
            raise
    return log


def _record_missing_range(files: Files, log: Log, gap: Corruption) -> None:
    """Record the missing range, so that the next start treats it as lost and not as damage."""
    assert gap.resumes_at is not None, "only missing files are skipped"
    directory = log.directory
    stored = replace(Checkpoint.read(files, directory) or Checkpoint(), clean=None, corrupt_at=None)
    if gap.resumes_at not in segment_bases(files, directory):  # nothing comes after it
        end = min(stored.durable_end, gap.offset)
        stored = replace(stored, durable_end=end, high_watermark=min(stored.high_watermark, end))
    elif gap.offset <= stored.log_start:  # nothing comes before it
        start = gap.resumes_at
        high_watermark = max(stored.high_watermark, start)
        durable_end = max(stored.durable_end, start)
        stored = replace(stored, log_start=start, high_watermark=high_watermark, durable_end=durable_end)
    else:  # it lies between two segments; `corrupt_at` makes the next start verify what follows
        holes = (*stored.holes, (gap.offset, gap.resumes_at))
        stored = replace(stored, holes=holes, corrupt_at=gap.resumes_at)
    stored.write(files, directory)


def _note_lost(inventory: Inventory, log: Log, lost: LostRange) -> None:
    name = log.directory.name
    before = inventory.lost(name)
    if not any(old.first_offset == lost.first_offset for old in before):
        inventory.note_lost(name, sorted({*before, lost}))
        inventory.save()


@contextmanager
def _as_storage_errors(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in DISK_FULL:
            raise StorageFull(path=str(directory)) from error
        raise StorageFailed(path=str(directory), reason=str(error)) from error
