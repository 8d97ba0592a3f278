"""The open and aborted transactions in one partition's log (rules 20 and 21).

A transaction is identified by a unique pair of producer id and epoch. Its batches are decided once a *marker*
follows them: a control batch without records, which says whether they were committed. Every replica derives
this state from the batch headers in its log, and from snapshots of the state
(`core/storage/producer_state.py`).
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from millpond.wire.ranges import OffsetSet, Range
from millpond.wire.records.batch import Batch, seal
from millpond.wire.records.compacted import NO_RECORDS, is_lost, rewritten
from millpond.wire.records.compression import Codec
from millpond.wire.records.header import HEADER_BYTES, KEYED_ID_MIN, NO_PRODUCER_ID, Attributes, BatchHeader

MARKERS_MAX: Final = 4000
"""How many marker offsets are remembered, for counting the records that a reader has left. Beyond this, every
second one of the older half is dropped, so the lag of a reader that far behind may be overstated.
"""
GONE_RANGES_MAX: Final = 1000
"""How many ranges of aborted offsets are remembered after their batches were deleted, so that a reader is not
told that it has missed records.
"""
READING_MS: Final = 30_000
"""How long after the end of a transaction retention still spares the records from its start on. Readers of
committed records could not read them while it was open.
"""
EPOCHS_OF_ID: Final = 1 << 15
"""How many epochs a producer id has. A negative `first_epoch` of a delegated producer is an epoch of the
preceding id, minus this number (rule 26).
"""
_ID_STEP: Final = 1 << 32
"""The distance from a producer id to its successor. Both have the same remainder modulo the partitions of
`__transactions`, and so the same coordinator.
"""
_ABORTED = 0
_COMMITTED = 1
"""The base sequence of a marker holds the outcome. It is not part of the producer's sequence."""
_NO_BATCH: Final = BatchHeader(0, 0, -1, 0, 0, 0, 0, 0, 0, NO_PRODUCER_ID, -1, -1, 0)


class Transaction(NamedTuple):
    """Identifies a transaction by its producer id and producer epoch."""

    producer_id: int
    epoch: int


def successor_id(producer_id: int) -> int:
    """Return the producer id under which a delegated producer goes on when `producer_id` has no epochs
    left.
    """
    return (producer_id + _ID_STEP) % KEYED_ID_MIN


def predecessor_id(producer_id: int) -> int:
    """Return the producer id whose successor is `producer_id`."""
    return (producer_id - _ID_STEP) % KEYED_ID_MIN


def marker(transaction: Transaction, *, is_committed: bool) -> Batch:
    """Return the commit or abort marker (a control batch) that ends a transaction in a log."""
    header = _NO_BATCH._replace(
        producer_id=transaction.producer_id,
        producer_epoch=transaction.epoch,
        base_sequence=_COMMITTED if is_committed else _ABORTED,
    )
    return _empty_control_batch(header, Attributes.TRANSACTIONAL)


def is_commit_marker(header: BatchHeader) -> bool:
    """Whether a marker says that its transaction was committed."""
    return header.base_sequence == _COMMITTED


def concealed(header: BatchHeader) -> bytes | memoryview:
    """Return the empty control batch that a read-committed consumer gets in place of an aborted batch.

    Clients of every version skip control batches, while a gap would look like damage to them.
    """
    unnamed = header._replace(producer_id=NO_PRODUCER_ID, producer_epoch=-1, base_sequence=-1)
    return _empty_control_batch(unnamed, 0).data


def _empty_control_batch(header: BatchHeader, attributes: int) -> Batch:
    """Return a control batch without records that covers the offsets of this header."""
    empty = rewritten(header, NO_RECORDS, Codec.NONE)
    header = empty.header._replace(attributes=empty.header.attributes | Attributes.CONTROL | attributes)
    return seal(header, memoryview(empty.data)[HEADER_BYTES:])


class LogTransactions:
    """Tracks the open and aborted transactions of one log. Batches must be observed in offset order."""

    def __init__(self) -> None:
        self.open: dict[Transaction, OffsetSet] = {}
        """The offsets of transactions without a marker, in the order in which they began."""
        self.aborted = OffsetSet()
        """The offsets of aborted batches, which readers of committed records do not get."""
        self.watched: dict[Transaction, int] = {}
        """Transactions whose marker offsets a caller wants to learn: `observe` fills in the offset for each
        key. Snapshots do not store this.
        """
        # The offsets of the markers, in order. Older ones are thinned out (MARKERS_MAX).
        self._markers = array("q")
        # For each entry of `_markers`, the number of markers up to it, including dropped ones.
        self._counts = array("q")
        # `_ended_from`: the lowest start offset of the transactions that ended since the last call of
        # `kept_from`. `_kept`: that offset for each earlier call, with the time until which retention spares
        # it (READING_MS).
        self._ended_from: int | None = None
        self._kept: list[tuple[int, int]] = []

    def __bool__(self) -> bool:
        return bool(self.open or self.aborted or self._markers)

    def stable_end(self, high_watermark: int) -> int:
        """Return the last stable offset: no transaction below it is open (rule 21)."""
        # Only the first open transaction counts, since it began earliest.
        for offsets in self.open.values():
            return min(high_watermark, next(iter(offsets)).start)
        return high_watermark

    def kept_from(self, high_watermark: int, now_ms: int) -> int:
        """Return the offset at which retention stops (rule 35). `now_ms` is from a monotonic clock."""
        self._kept = [(offset, until_ms) for offset, until_ms in self._kept if until_ms > now_ms]
        if self._ended_from is not None:
            self._kept.append((self._ended_from, now_ms + READING_MS))
            self._ended_from = None
        return min([self.stable_end(high_watermark), *(offset for offset, _ in self._kept)])

    def observe(self, header: BatchHeader) -> None:
        """Record a batch that is in the log and belongs to a transaction."""
        transaction = Transaction(header.producer_id, header.producer_epoch)
        if not header.attributes & Attributes.CONTROL:
            offsets = self.open.get(transaction)
            if offsets is None:
                offsets = self.open[transaction] = OffsetSet()
            offsets.add(header.base_offset, header.next_offset)
            return
        offsets = self.open.pop(transaction, None)
        if offsets is not None:
            if transaction in self.watched:
                self.watched[transaction] = header.base_offset
            start = next(iter(offsets)).start
            self._ended_from = start if self._ended_from is None else min(start, self._ended_from)
            if not is_commit_marker(header):
                for part in offsets:
                    self.aborted.add(*part)
        self._note_marker(header.base_offset)

    def observe_empty(self, header: BatchHeader) -> None:
        """Record a batch that has neither records nor a producer.

        A restored log has such batches in place of aborted batches (see `concealed`) and of markers. Like the
        batches that they stand for, they do not count as records.
        """
        if header.attributes & Attributes.CONTROL:
            self.aborted.add(header.base_offset, header.next_offset)
        elif not header.last_offset_delta and not is_lost(header):
            self._note_marker(header.base_offset)

    def _note_marker(self, offset: int) -> None:
        self._markers.append(offset)
        self._counts.append((self._counts[-1] if self._counts else 0) + 1)
        if len(self._markers) > MARKERS_MAX:
            half = len(self._markers) // 2
            self._markers = self._markers[:half:2] + self._markers[half:]
            self._counts = self._counts[:half:2] + self._counts[half:]

    def count_hidden(self, start: int, end: int) -> int:
        """Count the offsets in this range that readers do not see: markers and aborted batches.

        The count is never too high, so that no lost record passes for a marker.
        """
        aborted = sum(part.end - part.start for part in self.aborted.within(start, end))
        first = bisect_left(self._markers, start)
        last = bisect_left(self._markers, end) - 1
        return aborted + (self._counts[last] - self._counts[first] + 1 if first <= last else 0)

    def count_records(self, start: int, end: int) -> int:
        """Count the offsets in this range that readers see, or will see if their transactions commit."""
        return max(0, end - start - self.count_hidden(start, end))

    def is_count_exact(self, start: int) -> bool:
        """Whether `count_records` from this offset on misses no marker that was thinned out."""
        first = bisect_left(self._markers, start)
        return first in (0, len(self._markers)) or self._counts[first] == self._counts[first - 1] + 1

    def count_held(self, high_watermark: int) -> int:
        """Count the records that read-committed consumers cannot read yet only because an earlier transaction
        is open.
        """
        start = self.stable_end(high_watermark)
        undecided = (part for offsets in self.open.values() for part in offsets.within(start, high_watermark))
        return max(
            0, self.count_records(start, high_watermark) - sum(end - first for first, end in undecided)
        )

    def shifted(self, offset: int, records: int, start: int, end: int) -> int:
        """Move `offset` by `records` visible records (back if negative), not counting markers and aborted
        batches.

        The result is clamped to the range from `start` to `end`.
        """
        if records < 0:
            earlier = range(offset, start, -1)
            found = offset - bisect_left(earlier, -records, key=lambda at: self.count_records(at, offset))
        else:
            found = offset + bisect_left(range(offset, end), records, key=partial(self.count_records, offset))
        return min(max(found, start), end)

    def is_aborted(self, header: BatchHeader) -> bool:
        """Whether a batch belongs to an aborted transaction."""
        return bool(header.attributes & Attributes.TRANSACTIONAL) and header.base_offset in self.aborted

    def forget_before(self, offset: int) -> None:
        """Drop the oldest aborted ranges below `offset`, whose batches are gone, keeping GONE_RANGES_MAX of
        them.
        """
        gone = list(self.aborted.within(0, offset))
        if len(gone) > GONE_RANGES_MAX:
            self.aborted.discard(0, gone[-GONE_RANGES_MAX - 1].end)

    def close_before(self, log_start: int) -> None:
        """Forget open transactions all of whose batches were trimmed.

        Trimming stops at open transactions, so these have in fact ended. A repaired log may have lost their
        markers along with other trimmed batches (rule 48).
        """
        self.open = {name: offsets for name, offsets in self.open.items() if [*offsets][-1].end > log_start}

    # --- snapshots ------------------------------------------------------------------------------------

    def frozen(self) -> LogTransactions:
        """Return a copy of the state, of which another thread can take a snapshot while this one changes."""
        made = LogTransactions()
        made.open = {transaction: offsets.copy() for transaction, offsets in self.open.items()}
        made.aborted, made._markers, made._counts = self.aborted.copy(), self._markers[:], self._counts[:]
        return made

    def snapshot(self) -> dict[str, Any]:
        """Return the state as plain lists. In lists of ranges, starts and ends alternate."""
        return {
            "open": [[*transaction, *_flatten_ranges(offsets)] for transaction, offsets in self.open.items()],
            "aborted": [*_flatten_ranges(self.aborted)],
            "markers": self._markers.tolist(),
            "counts": self._counts.tolist(),
        }

    @classmethod
    def restore(cls, snapshot: dict[str, Any]) -> LogTransactions:
        """Restore the state from a snapshot."""
        made = cls()
        for producer_id, epoch, *offsets in snapshot["open"]:
            made.open[Transaction(producer_id, epoch)] = OffsetSet(_ranges(offsets))
        made.aborted = OffsetSet(_ranges(snapshot["aborted"]))
        made._markers = array("q", snapshot["markers"])
        made._counts = array("q", snapshot["counts"])
        return made


def _flatten_ranges(offsets: OffsetSet) -> Iterator[int]:
    for part in offsets:
        yield from part


def _ranges(flat: Sequence[int]) -> Iterator[Range]:
    return map(Range, flat[::2], flat[1::2])
