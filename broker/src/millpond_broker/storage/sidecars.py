"""Files beside the segments: leader epochs and producer state.

Both can be rebuilt from the batches; the files save the next start from reading all of them. Producer
snapshots beyond the log end belong to records that were truncated.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from millpond.wire.header import BatchHeader
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.postponed import Write
from millpond_broker.storage.scan import BadBatch, LogDamaged
from millpond_broker.storage.segment import Segment, segment_name

_LEADER_EPOCHS: Final = "leader-epochs"
_PRODUCERS: Final = "producers"
_PRODUCERS_SUFFIX: Final = ".producers"
_PRODUCERS_NAME: Final = re.compile(r"\d{20}" + re.escape(_PRODUCERS_SUFFIX))


def load_epochs(
    files: Files, directory: Path, segments: list[Segment]
) -> tuple[LeaderEpochs, list[tuple[int, int]]]:
    """Return the leader epochs up to the log end, and the stored entries. If the file is missing or damaged,
    the epochs are rebuilt from the batches.
    """
    log_end = segments[-1].next_offset
    if (epochs := stored_epochs(files, directory)) is not None:
        on_record = epochs.entries()
        epochs.cut_from(log_end)
        return epochs, on_record
    return completed_epochs(LeaderEpochs(), segments, segments[0].base_offset), []


def completed_epochs(epochs: LeaderEpochs, segments: list[Segment], checkpoint_end: int) -> LeaderEpochs:
    """Add the epochs that a crash has kept out of the file (rule 1). Unless writing the file has failed, it
    has all that began before `checkpoint_end`.
    """
    end = segments[0].base_offset
    if epochs.latest is not None:
        known = next(_headers_from(segments, min(checkpoint_end, segments[-1].next_offset) - 1), None)
        if known is not None and known.leader_epoch <= epochs.latest:
            end = known.next_offset
    for header in _headers_from(segments, end):
        if epochs.latest is None or header.leader_epoch > epochs.latest:
            epochs.begin(header.leader_epoch, end)
        end = header.next_offset
    return epochs


def stored_epochs(files: Files, directory: Path) -> LeaderEpochs | None:
    """Return the leader epochs as they are stored; None if the file is missing or damaged."""
    try:
        content = read_document(files, directory / _LEADER_EPOCHS, _LEADER_EPOCHS)
    except DocumentDamaged:
        return None
    return None if content is None else LeaderEpochs(content["epochs"])


def with_epochs(epochs: LeaderEpochs, log_end: int, headers: Sequence[BatchHeader]) -> LeaderEpochs:
    """Return the epochs after these batches are appended at the log end. Each epoch begins at the end of the
    previous batch.

    It does not begin at its own first batch, because compaction may have removed records of either epoch
    before it. A follower that has records of the older epoch there must not conclude that the logs agree
    (rule 3). Existing entries at the log end belong to batches that were not written, unless to these;
    greater epochs come from a log that was emptied since and lost an election.
    """
    first_epoch = headers[0].leader_epoch
    extended = LeaderEpochs(
        (epoch, start) for epoch, start in epochs.entries() if start < log_end and epoch <= first_epoch
    )
    for header in headers:
        if extended.latest is None or header.leader_epoch > extended.latest:
            extended.begin(header.leader_epoch, log_end)
        log_end = header.next_offset
    return extended


def save_epochs(files: Files, directory: Path, epochs: LeaderEpochs) -> None:
    """Store the leader epochs durably."""
    write_document(files, directory / _LEADER_EPOCHS, _LEADER_EPOCHS, {"epochs": epochs.entries()})


def can_wait_for_room(files: Files, directory: Path, epochs: LeaderEpochs, error: OSError) -> bool:
    """Whether `save_epochs` has failed on a full disk, and the file only lacks what a start can add. Such a
    log must still open and be trimmed.
    """
    if error.errno not in DISK_FULL:
        return False
    stored, entries = stored_epochs(files, directory) or LeaderEpochs(), epochs.entries()
    untrimmed = [each for each in stored.entries() if not entries or each[0] >= entries[0][0]]
    return untrimmed == entries[: len(untrimmed)]


def save_producers(files: Files, directory: Path, producers: Producers, log_end: int) -> None:
    """Store the producer state at `log_end`. Keep the previous snapshot as well, and delete older ones."""
    saving_producers(files, directory, producers, log_end)()


def saving_producers(files: Files, directory: Path, producers: Producers, log_end: int) -> Write:
    """Return a call for any thread that does `save_producers` with the present state."""
    content: dict[str, Any] = {"producers": producers.snapshot()}
    if producers.transactions:
        content["transactions"] = producers.transactions.snapshot()
    if sequences := producers.sequences_snapshot():
        content["sequences"] = sequences
    return partial(_write_producers, files, directory, content, log_end)


def _write_producers(files: Files, directory: Path, content: dict[str, Any], log_end: int) -> None:
    write_document(files, directory / (segment_name(log_end) + _PRODUCERS_SUFFIX), _PRODUCERS, content)
    for offset in _producer_snapshots(files, directory)[:-2]:
        files.unlink(directory / (segment_name(offset) + _PRODUCERS_SUFFIX))


def load_producers(files: Files, directory: Path, segments: list[Segment], log_start: int) -> Producers:
    """Return the producer state at the log end, from the newest valid snapshot and the batches after it.

    Snapshots beyond the log end belong to truncated records, and are deleted.
    """
    log_end = segments[-1].next_offset
    producers, offset = Producers(), segments[0].base_offset
    stale = False
    for candidate in reversed(_producer_snapshots(files, directory)):
        path = directory / (segment_name(candidate) + _PRODUCERS_SUFFIX)
        if candidate > log_end:
            files.unlink(path)
            stale = True
            continue
        content = _read_snapshot_if_intact(files, path)
        if content is not None:
            producers = Producers.restore(
                content["producers"], content.get("transactions"), content.get("sequences", ()), candidate
            )
            offset = candidate
            break
    if stale:  # otherwise a snapshot could reappear after a crash, when the log has grown past it
        files.sync_directory(directory)
    for header in _headers_from(segments, offset):
        producers.observe(header)
    producers.transactions.close_before(log_start)
    return producers


def forget_all(files: Files, directory: Path) -> None:
    """Delete all epochs and producer state after the batches were deleted. Durable when it returns."""
    save_epochs(files, directory, LeaderEpochs())
    forget_producers_from(files, directory, 0)


def forget_producers_from(files: Files, directory: Path, first_offset: int) -> None:
    """Delete the snapshots of the producer state from this offset on. Durable when it returns."""
    for offset in _producer_snapshots(files, directory):
        if offset >= first_offset:
            files.unlink(directory / (segment_name(offset) + _PRODUCERS_SUFFIX))
    files.sync_directory(directory)


def _read_snapshot_if_intact(files: Files, path: Path) -> dict[str, Any] | None:
    try:
        return read_document(files, path, _PRODUCERS)
    except DocumentDamaged:
        return None


def _producer_snapshots(files: Files, directory: Path) -> list[int]:
    """Return the offsets of the snapshots on disk in ascending order."""
    return sorted(
        int(name.removesuffix(_PRODUCERS_SUFFIX))
        for name in files.list(directory)
        if _PRODUCERS_NAME.fullmatch(name)
    )


def _headers_from(segments: list[Segment], offset: int) -> Iterator[BatchHeader]:
    """Yield the headers of the batches from the one that contains `offset` on."""
    for segment in segments:
        if segment.next_offset <= offset:
            continue
        sound_end = max(offset, segment.base_offset)
        try:
            for stored in segment.batches_from(offset):
                sound_end = stored.batch.header.next_offset
                yield stored.batch.header
        except BadBatch as bad:
            raise LogDamaged(sound_end, str(bad)) from None
