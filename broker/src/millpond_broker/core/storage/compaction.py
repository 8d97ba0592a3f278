"""Decides what compaction leaves of a log: the latest record of each key, at its offset (rule 34).

`Compaction` takes the batches of a log in order, and yields their replacements. What it does to a batch
depends on whether all replicas have the batch, which is the case below `settled_below` (rule 43):

- Above that offset, batches keep their bounds, since a replica that is behind may ask for any of them.
  Batches without records are left out, which leaves a gap. The last batch of a leader epoch always stays, so
  that a new replica learns of every epoch, and where it ends (rule 3).
- Below that offset, nobody asks for the old bounds any more. Small batches are joined, no gaps are left, and
  tombstones are removed once they expire.

All transactions in the compacted range have ended. Aborted batches are therefore removed, and committed ones
become ordinary batches. A marker stays until every replica has it: a replica that had the batches but never
got the marker would consider the transaction open (rule 20).

`storage.cleaning_planner` asks when a pass is due, and `storage.cleaning` runs it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.ranges import OffsetSet
from millpond.wire.records.batch import ANONYMOUS, Batch, DecodedBatch, decode_batch, seal
from millpond.wire.records.compacted import (
    NO_RECORDS,
    decode_kept_records,
    delete_at_ms,
    is_lost,
    keys_of,
    marked_as_lost,
    rewritten,
)
from millpond.wire.records.header import HEADER_BYTES, KEYED_ID_MIN, RECORDS_MAX, Attributes, BatchHeader
from millpond.wire.records.record import NO_HEADERS
from millpond_broker.core.storage.key_map import KeyMap

JOINED_BYTES_MAX: Final = 256 << 10
"""The size up to which small batches are joined, as large as those of a busy producer. Each batch takes 73
bytes, and as long to read as twenty records.
"""
SMALL_BYTES_MAX: Final = JOINED_BYTES_MAX // 4
"""Larger batches stay as they are, unless records are removed from them."""
SPAN_MAX: Final = (1 << 31) - 1
"""The maximum number of offsets that one batch can cover: its last offset delta has 32 bits in the header."""
_OVERDUE_MS: Final = 3_600_000
"""When to retry removing expired tombstones that some replica still lacks."""
DIRTY_BYTES_MIN: Final = 1 << 20
"""Fewer new bytes than this are not worth a compaction pass."""
ERASURE_MS: Final = 24 * 3600 * 1000
"""How long a replaced or expired value stays in a table that millpond keeps for itself."""


def is_due(clean_bytes: int, dirty_bytes: int, dirty_percent: int) -> bool:
    """Whether a log should be cleaned: `dirty_bytes` were written since the last time."""
    return dirty_bytes >= DIRTY_BYTES_MIN and dirty_bytes * 100 >= dirty_percent * (clean_bytes + dirty_bytes)


def is_full_compaction_due(
    swept_ms: int | None, now_ms: int, lag_ms_min: int, lag_ms_max: int | None
) -> bool:
    """Whether the whole log must be compacted now to honour `lag_ms_max`, however little is new.

    `swept_ms` is when that last happened, or None if not since the log was opened. Half of the allowed time
    is reserved for the work.
    """
    if lag_ms_max is None:
        return False
    if swept_ms is None or now_ms < swept_ms:  # the latter if the clock was put back
        return True
    return now_ms - swept_ms >= (lag_ms_max - lag_ms_min) / 2


@dataclass(frozen=True, kw_only=True)
class Rules:
    """What compaction may remove. All offsets are exclusive ends; times are in ms since 1970."""

    clean_end: int
    """Records from this offset on are left alone: they were not compared, are too new, or are not
    committed.
    """
    settled_below: int
    """Every replica has everything below this offset."""
    now_ms: int
    delete_retention_ms: int | None
    """How long a tombstone stays after its first compaction, so that readers see it. None keeps it for ever,
    since older values of its key may also remain.
    """
    remembered: frozenset[int] = frozenset()
    """The base offsets of the batches by which producers' retries are recognized (rule 16). These batches
    stay, even if no records are left in them.
    """
    keys_from: int | None = None
    """The batches with an idempotency key stay in the same way, from this offset on (rule 71). None if no key
    is remembered.
    """
    aborted: Sequence[tuple[int, int]] = ()
    """The offsets of aborted batches, as ranges."""
    unwanted: Sequence[tuple[int, int]] = ()
    """If there are any, exactly these ranges are removed, and keys do not matter."""


class _Remainder(NamedTuple):
    """What is left of a batch. `kept` are the indexes of its records, or None for all of them. `delete_at` is
    when its tombstones may be removed, or None.
    """

    kept: Sequence[int] | None
    delete_at: int | None


def _remainder(kept: Sequence[int], record_count: int, delete_at: int | None) -> _Remainder:
    if len(kept) == record_count:
        return _Remainder(None, delete_at)
    return _Remainder(kept, delete_at)


class Compaction:
    """One compaction pass. Pass the batches of consecutive segments to `take`, then call `finish`."""

    def __init__(self, latest: KeyMap, rules: Rules, start: int) -> None:
        """`start` is the offset at which the first of these segments begins."""
        self.next_deletion_ms: int | None = None
        """When the first of the remaining tombstones may be removed."""
        self.records_removed = 0
        self._latest = latest
        self._rules = rules
        self._aborted = OffsetSet(rules.aborted)
        self._unwanted = OffsetSet(rules.unwanted)
        # The offset up to which batches were yielded, or are covered by `_joining`.
        self._end = start
        # The batches that are being joined, and what is left of them.
        self._joining: list[Batch] = []
        self._joined: list[DecodedBatch] = []
        self._joined_start = start
        self._joined_bytes = self._joined_records = 0
        self._joined_delete_at: int | None = None
        # The last batch that was left out, if nothing has been written after it.
        self._left_out: Batch | None = None

    def take(self, batch: Batch) -> Iterator[Batch]:
        """Take the next batch of the log, and yield what can be written now.

        An unchanged batch is yielded as the same object.
        """
        header = batch.header
        rules = self._rules
        if self._left_out is not None and self._left_out.header.leader_epoch != header.leader_epoch:
            yield from self._keep_as_empty_batch(self._left_out)
        if header.next_offset > rules.clean_end or is_lost(header):
            yield from self._pass_unchanged(batch)
            return
        if header.attributes & Attributes.CONTROL and header.next_offset > rules.settled_below:
            yield from self._pass_unchanged(batch)
            return
        batch = self._resolve_transaction(batch)
        header = batch.header
        is_remembered = header.base_offset in rules.remembered
        if header.producer_id >= KEYED_ID_MIN and rules.keys_from is not None:
            is_remembered |= header.base_offset >= rules.keys_from
        may_join = header.next_offset <= rules.settled_below and not is_remembered
        try:
            remainder = self._remainder_of(batch)
            is_same = remainder.kept is None and remainder.delete_at == delete_at_ms(header)
            keeps_all_records = is_same and header.record_count != 0
            is_worth_joining = may_join and header.size_bytes <= SMALL_BYTES_MAX
            if keeps_all_records and not is_worth_joining:
                yield from self._pass_unchanged(batch)
                return
            records = decode_kept_records(batch, remainder.kept)
        except (CorruptBatch, UnsupportedFormat):  # the producer sent it so; readers get the error
            yield from self._pass_unchanged(batch)
            return
        self.records_removed += header.record_count - len(records.values)
        if may_join:
            yield from self._join(batch, records, remainder.delete_at)
            return
        yield from self._flush()
        if is_same and is_remembered:
            yield from self._pass_unchanged(batch)
        elif is_remembered or records.values:
            yield from self._fill_gap_before(header)
            yield self._note_written(_rewritten(header, records, remainder.delete_at))
        else:
            self._left_out = batch

    def finish(self, next_offset: int) -> Iterator[Batch]:
        """Yield the batches that are still buffered. The last batch of a segment ends where the next segment
        begins, even if it has no records.
        """
        yield from self._flush()
        if self._end < next_offset:
            assert self._left_out is not None, "a segment ends where its last batch ends"
            assert self._left_out.header.next_offset == next_offset, "nothing was written behind it"
            yield from self._keep_as_empty_batch(self._left_out)

    # --- which records are left -----------------------------------------------------------------------

    def _resolve_transaction(self, batch: Batch) -> Batch:
        """Resolve a transactional batch: empty it if it was aborted, else make it an ordinary batch."""
        header = batch.header
        if header.attributes & (Attributes.TRANSACTIONAL | Attributes.CONTROL) != Attributes.TRANSACTIONAL:
            return batch
        if header.base_offset in self._aborted:
            self.records_removed += header.record_count
            return _rewritten(header, NO_RECORDS, None)
        header = header._replace(attributes=header.attributes & ~Attributes.TRANSACTIONAL)
        return seal(header, memoryview(batch.data)[HEADER_BYTES:])

    def _remainder_of(self, batch: Batch) -> _Remainder:
        """Decide what is left of a batch. Raises CorruptBatch and UnsupportedFormat for unreadable keys."""
        header = batch.header
        if not header.record_count:
            return _Remainder(None, None)
        keys, valueless, offsets = keys_of(batch)
        if self._unwanted:
            kept = [index for index, offset in enumerate(offsets) if offset not in self._unwanted]
            return _remainder(kept, len(offsets), None)
        if keys is None:
            return _Remainder(None, None)
        kept = self._latest_record_indexes(keys, offsets)
        delete_at = None
        tombstones = {index for index in valueless if keys[index] is not None}.intersection(kept)
        if tombstones:
            rules = self._rules
            delete_at = delete_at_ms(header)
            is_settled = header.next_offset <= rules.settled_below
            if rules.delete_retention_ms is None:
                pass  # the tombstones stay as they are
            elif delete_at is None:
                delete_at = rules.now_ms + rules.delete_retention_ms
            elif delete_at <= rules.now_ms and is_settled:
                kept = [index for index in kept if index not in tombstones]
                delete_at = None
        if delete_at is not None:
            due_ms = delete_at
            if delete_at <= self._rules.now_ms:  # the tombstones have expired, but some replica lacks them
                due_ms = self._rules.now_ms + _OVERDUE_MS
            self.next_deletion_ms = min(due_ms, self.next_deletion_ms or due_ms)
        return _remainder(kept, len(keys), delete_at)

    def _latest_record_indexes(self, keys: Sequence[bytes | None], offsets: Sequence[int]) -> list[int]:
        """Return the indexes of the latest records of their keys. Records without a key, from before the
        topic was compacted, stay.
        """
        if None not in keys:
            return self._latest.latest(keys, offsets)  # type: ignore[arg-type]  # as was just checked
        keyed = [index for index, key in enumerate(keys) if key is not None]
        latest = self._latest.latest([keys[at] or b"" for at in keyed], [offsets[at] for at in keyed])
        keyless = {*range(len(keys))} - {*keyed}
        return sorted(keyless | {keyed[at] for at in latest})

    # --- what is written ------------------------------------------------------------------------------

    def _note_written(self, batch: Batch) -> Batch:
        assert batch.header.base_offset >= self._end, "offsets only increase"
        self._end = batch.header.next_offset
        self._left_out = None
        return batch

    def _keep_as_empty_batch(self, batch: Batch) -> Iterator[Batch]:
        """Yield a batch that was left out, without records."""
        yield from self._fill_gap_before(batch.header)
        if batch.header.record_count:
            batch = _rewritten(batch.header, NO_RECORDS, None)
        yield self._note_written(batch)

    def _pass_unchanged(self, batch: Batch) -> Iterator[Batch]:
        yield from self._flush()
        yield from self._fill_gap_before(batch.header)
        yield self._note_written(batch)

    def _fill_gap_before(self, following: BatchHeader) -> Iterator[Batch]:
        """Yield an empty batch to fill a gap before `following`, if the gap is below `settled_below`."""
        if self._end < following.base_offset <= self._rules.settled_below:
            header = _header_covering(following, self._end, following.base_offset)
            yield self._note_written(_rewritten(header, NO_RECORDS, None))

    def _join(self, batch: Batch, records: DecodedBatch, delete_at: int | None) -> Iterator[Batch]:
        """Add what is left of a batch to those that are being joined. If it does not fit, yield the earlier
        ones first.
        """
        if self._joining and not self._can_join(batch.header, len(records.values), delete_at):
            yield from self._flush()
        if not self._joining:
            self._joined_start = self._end
        self._joining.append(batch)
        if records.values:
            self._joined.append(records)
            self._joined_records += len(records.values)
            self._joined_bytes += batch.header.size_bytes
            self._joined_delete_at = delete_at or self._joined_delete_at
        self._end = batch.header.next_offset

    def _can_join(self, header: BatchHeader, records: int, delete_at: int | None) -> bool:
        """Whether a batch can be joined with those before it."""
        first = self._joining[0].header
        if first.leader_epoch != header.leader_epoch or first.codec != header.codec:
            return False
        if self._joined_bytes + header.size_bytes > JOINED_BYTES_MAX:
            return False
        if self._joined_records + records > RECORDS_MAX:
            return False
        if header.next_offset - self._joined_start > SPAN_MAX:
            return False
        deletion_times = {delete_at, self._joined_delete_at} - {None}
        return len(deletion_times) <= 1  # a batch has one such time for all its tombstones

    def _flush(self) -> Iterator[Batch]:
        """Yield the buffered small batches, joined into one."""
        if not self._joining:
            return
        joining = self._joining
        parts = self._joined
        count = self._joined_records
        start = self._joined_start
        delete_at = self._joined_delete_at
        self._joining = []
        self._joined = []
        self._joined_delete_at = None
        self._joined_bytes = self._joined_records = 0
        header = joining[0].header
        is_same = len(joining) == 1 and (start, count) == (header.base_offset, header.record_count)
        if is_same and delete_at == delete_at_ms(header):
            yield joining[0]
            return
        covering = _header_covering(header, start, joining[-1].header.next_offset)
        yield _rewritten(covering, _join_columns(parts), delete_at)


def part_of(batch: Batch, start: int, end: int) -> Batch:
    """Return the part of a joined batch from `start` to `end`. Raises as `decode_batch`."""
    if is_lost(batch.header):
        return marked_as_lost(batch_without_records(start, end, batch.header.leader_epoch))
    offsets = decode_batch(batch).offsets
    records = decode_kept_records(
        batch, [index for index, offset in enumerate(offsets) if start <= offset < end]
    )
    delete_at = None
    if records.values:
        delete_at = delete_at_ms(batch.header)
    return _rewritten(_header_covering(batch.header, start, end), records, delete_at)


def batch_without_records(start: int, end: int, leader_epoch: int) -> Batch:
    """Return an empty batch from `start` to `end`."""
    blank = BatchHeader._make([0] * len(BatchHeader._fields))._replace(leader_epoch=leader_epoch)
    return _rewritten(_header_covering(blank, start, end), NO_RECORDS, None)


def _rewritten(header: BatchHeader, records: DecodedBatch, delete_at: int | None) -> Batch:
    return rewritten(header, records, header.codec, delete_at)


def _header_covering(header: BatchHeader, start: int, end: int) -> BatchHeader:
    """Return the header of a batch from `start` to `end` that no producer will send again."""
    producer_id, epoch, sequence = ANONYMOUS
    return header._replace(
        base_offset=start,
        last_offset_delta=end - start - 1,
        producer_id=producer_id,
        producer_epoch=epoch,
        base_sequence=sequence,
    )


def _join_columns(parts: Sequence[DecodedBatch]) -> DecodedBatch:
    """Join the columns of several batches."""
    if not parts:
        return NO_RECORDS
    if len(parts) == 1:
        return parts[0]
    # If any batch has keys or headers, those without get a default for each record.
    keys = None
    if any(part.keys is not None for part in parts):
        keys = [key for part in parts for key in part.keys or [None] * len(part.values)]
    headers = None
    if any(part.headers is not None for part in parts):
        headers = [own for part in parts for own in part.headers or [NO_HEADERS] * len(part.values)]
    return DecodedBatch(
        [value for part in parts for value in part.values],
        keys,
        headers,
        [timestamp for part in parts for timestamp in part.timestamps],
        [offset for part in parts for offset in part.offsets],
    )
