"""The file of leader epochs beside the segments.

It can be rebuilt from the batches, and saves the next start from reading all of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from millpond.wire.header import BatchHeader
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.scan import BadBatch, LogDamaged
from millpond_broker.storage.segment import Segment

_LEADER_EPOCHS: Final = "leader-epochs"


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
        known = next(headers_from(segments, min(checkpoint_end, segments[-1].next_offset) - 1), None)
        if known is not None and known.leader_epoch <= epochs.latest:
            end = known.next_offset
    for header in headers_from(segments, end):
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
    stored = stored_epochs(files, directory) or LeaderEpochs()
    entries = epochs.entries()
    untrimmed = [each for each in stored.entries() if not entries or each[0] >= entries[0][0]]
    return untrimmed == entries[: len(untrimmed)]


def headers_from(segments: list[Segment], offset: int) -> Iterator[BatchHeader]:
    """Yield the headers of the batches from the one that contains `offset` on."""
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
