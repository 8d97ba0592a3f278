"""Decides which batches of another replica may fill a hole in a damaged log (rule 48).

Any replica may be the source of batches, in sync or not. A leader epoch has one leader, which never assigns
an offset twice. So a batch belongs in this log if the log's own epoch history has the batch's epoch at the
batch's offsets.

Compacted logs need a further check, because every replica compacts independently. The source's range fits
between this log's remaining batches only if neither side has dropped a tombstone or an abort marker that the
other side has yet to apply.

`storage.segment_repair` writes the new segment.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from millpond.wire.erasures import Erasing
from millpond.wire.records.batch import Batch
from millpond.wire.records.compacted import marked_as_lost
from millpond.wire.records.frame import FRAME_BYTES
from millpond.wire.records.header import Attributes
from millpond_broker.core.storage.compaction import SPAN_MAX, batch_without_records, part_of
from millpond_broker.core.storage.leader_epochs import LeaderEpochs

_MARKS: Final = struct.Struct(">QQ")


class CompactionMarks(NamedTuple):
    """The compaction progress of one replica; zeros if it was never compacted."""

    cleaned_to: int = 0
    """Below this offset, older values and aborted records are gone."""
    settled_below: int = 0
    """Below this offset, tombstones and markers may be gone."""


class FetchedBatches(NamedTuple):
    """Consecutive batches, with their frames, that a replica sends to repair another replica's log."""

    marks: CompactionMarks
    framed: bytes

    def encode(self) -> bytes:
        """Return the reply to a `ReplicaFetch`."""
        return _MARKS.pack(*self.marks) + self.framed

    @classmethod
    def decode(cls, reply: bytes) -> FetchedBatches:
        """Parse the reply to a `ReplicaFetch`. A reply that is too short has no batches."""
        if len(reply) < _MARKS.size:
            return NO_BATCHES
        return cls(CompactionMarks(*_MARKS.unpack_from(reply)), reply[_MARKS.size :])


NO_BATCHES: Final = FetchedBatches(CompactionMarks(), b"")


class Hole(NamedTuple):
    """A range of offsets for which a segment has no intact batches."""

    first_offset: int
    next_offset: int
    size_bytes: int
    """The size of the damaged bytes."""
    epoch_before: int = 0
    """The leader epoch of the batch before the hole in the segment."""
    checksums: frozenset[int] = frozenset()
    """If the damaged bytes are one batch: its stored checksum, and the checksum computed from its content.
    One of them is right unless both parts are damaged.
    """


class Filling(NamedTuple):
    """Batches that fill a hole up to `next_offset`. No other batch belongs below that offset."""

    batches: list[Batch]
    next_offset: int
    dirty_from: int | None = None
    """Records from this offset on may supersede some in `batches`, so compaction must compare them again."""


@dataclass(frozen=True, kw_only=True)
class DamagedLog:
    """The state of a damaged log that decides which fetched batches fit into it."""

    log_start: int
    epochs: LeaderEpochs
    marks: CompactionMarks
    may_have_gaps: bool

    def trimmed(self, hole: Hole) -> Filling | None:
        """Return an empty batch to fill a hole below the log start, or None if the hole reaches beyond it."""
        if hole.next_offset > self.log_start:
            return None
        empty = batch_without_records(hole.first_offset, hole.next_offset, hole.epoch_before)
        return Filling([empty], hole.next_offset)

    def given_up(self, hole: Hole, offset: int, resumes_at: Iterable[int]) -> Filling:
        """Return a batch in place of lost records from `offset` on (rule 52). It ends where a source's intact
        batches resume, or with the hole or the leader epoch.
        """
        first = max(offset, self.log_start)
        ends = (*resumes_at, *(start for _, start in self.epochs.entries()), hole.next_offset)
        end = min(offset + SPAN_MAX, *(candidate for candidate in ends if candidate > first))
        epoch = self.epochs.at(first) or hole.epoch_before
        return Filling([marked_as_lost(batch_without_records(offset, end, epoch))], end)

    def filling(
        self,
        hole: Hole,
        offset: int,
        offered: Sequence[Batch],
        marks: CompactionMarks,
        erasing: Erasing | None = None,
    ) -> Filling | None:
        """Return what `offered` adds to a hole that is filled up to `offset`; None if it does not fit.
        `offered` begins with the source's first batch that ends after `offset` and after the log start.
        The result lacks the records that `erasing` covers (rule E2).

        Raises CorruptBatch and UnsupportedFormat if a batch has to be changed, and cannot be decoded.
        """
        if not offered:
            return None
        is_alike = self._is_compacted_alike(hole, marks) or _is_the_lost_batch(hole, offered[0])
        if erasing is not None:
            offered = [erasing.filtered(batch, 0) for batch in offered]
            is_alike |= _is_the_lost_batch(hole, offered[0])  # this log may have been rewritten already
        if not (is_alike or self._can_compact_again(hole, marks)):
            hole = hole._replace(next_offset=min(hole.next_offset, _harmless_until(offered)))
            if hole.next_offset <= max(offset, self.log_start) or self._lacks_deletions(hole, marks):
                return None
            is_alike = True
        batches: list[Batch] = []
        end = offset
        needed_from = max(offset, self.log_start)
        is_either_compacted = self.may_have_gaps or any(marks)
        for batch in offered:
            header = batch.header
            covered_to = max(end, needed_from)
            if header.next_offset <= covered_to:
                break
            last_in_hole = max(header.base_offset, min(header.next_offset, hole.next_offset) - 1)
            if self.epochs.at(last_in_hole) != header.leader_epoch:
                break  # the batch belongs to another history of the partition
            has_gap = header.base_offset > covered_to
            overlaps = header.base_offset < end or header.base_offset < hole.next_offset < header.next_offset
            has_other_bounds = has_gap or overlaps
            if has_other_bounds and not is_either_compacted:
                break  # only compaction leaves gaps and joins batches
            trimmed_to = min(header.base_offset, needed_from)
            if end < trimmed_to:  # an empty batch stands for what lies below the log start
                batches.append(batch_without_records(end, trimmed_to, hole.epoch_before))
            if header.base_offset < hole.next_offset:
                if overlaps:
                    first = max(end, header.base_offset)
                    stop = min(header.next_offset, hole.next_offset)
                    batches.append(part_of(batch, first, stop))
                else:
                    batches.append(batch)
            end = min(header.next_offset, hole.next_offset)
            if end == hole.next_offset:
                break
        if end <= offset:
            return None
        if is_alike:
            return Filling(batches, end)
        return Filling(batches, end, dirty_from=marks.cleaned_to)

    def _is_compacted_alike(self, hole: Hole, source: CompactionMarks) -> bool:
        """Whether no deleted key and no aborted record can reappear through the source's batches."""
        forgotten_to = max(self.marks)
        brings_back = hole.first_offset < forgotten_to and source.cleaned_to < forgotten_to
        return not brings_back and not self._lacks_deletions(hole, source)

    def _lacks_deletions(self, hole: Hole, source: CompactionMarks) -> bool:
        """Whether the source may have removed tombstones or markers that this log has yet to apply."""
        return max(hole.first_offset, self.marks.cleaned_to) < min(hole.next_offset, source.settled_below)

    def _can_compact_again(self, hole: Hole, source: CompactionMarks) -> bool:
        """Whether the source is behind with compaction, and this log will have every tombstone and marker
        that the source has yet to apply to the hole.

        The next pass then removes the older values and the aborted records that come back. Tombstones and
        markers within the hole come with the fetched batches, and those before the hole cannot concern its
        records.
        """
        own = self.marks
        if own.settled_below <= source.cleaned_to:
            return source.cleaned_to < own.cleaned_to
        has_all_deletions_after_hole = own.settled_below <= hole.next_offset
        if not has_all_deletions_after_hole or source.cleaned_to > own.cleaned_to:
            return False
        return not self._lacks_deletions(hole, source)


def _harmless_until(offered: Sequence[Batch]) -> int:
    """Return where the first batch begins that could bring back a record, or open a transaction again."""
    for header, _ in offered:
        if header.record_count or header.attributes & (Attributes.TRANSACTIONAL | Attributes.CONTROL):
            return header.base_offset
    return offered[-1].header.next_offset


def _is_the_lost_batch(hole: Hole, batch: Batch) -> bool:
    """Whether the hole held exactly this batch, which then fits however far the source has compacted."""
    header = batch.header
    if FRAME_BYTES + header.size_bytes != hole.size_bytes or header.crc not in hole.checksums:
        return False
    return hole.first_offset <= header.base_offset < header.next_offset <= hole.next_offset
