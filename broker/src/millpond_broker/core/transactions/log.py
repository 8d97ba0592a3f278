"""What the log of one partition says about transactions (rules 20 and 21).

A transaction is named by a producer id and an epoch, which no other one has. Its batches count once a
*marker* has followed them: a control batch without records, which says whether they were committed. Every
replica derives this state from the headers of its log, and snapshots of it
(`core/storage/producer_state.py`).
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from millpond.wire.batch import Batch, DecodedBatch, seal
from millpond.wire.compacted import rewritten
from millpond.wire.compression import Codec
from millpond.wire.header import HEADER_BYTES, NO_PRODUCER_ID, Attributes, BatchHeader
from millpond_broker.core.queues.offsets import OffsetSet, Range

MARKERS_MAX: Final = 4000
"""Markers whose offsets are remembered one by one, to count the records behind a reader's position. Of older
ones every second is forgotten, again and again, and a reader that far behind may be told a few more.
"""
GONE_RANGES_MAX: Final = 1000
"""Ranges of aborted offsets that are remembered after their batches have gone, so that a reader is not told
that it has missed them.
"""
READING_MS: Final = 30_000
"""How long retention spares what a transaction has held up, once that has ended. Its readers could not have
any of it before."""
_ABORTED, _COMMITTED = 0, 1
"""The sequence of a marker. It is not part of the producer's sequence."""
_NOTHING: Final = DecodedBatch([], None, None, [], [])
_NO_BATCH: Final = BatchHeader(0, 0, -1, 0, 0, 0, 0, 0, 0, NO_PRODUCER_ID, -1, -1, 0)


class Transaction(NamedTuple):
    """The name of a transaction."""

    producer_id: int
    epoch: int


def transaction_of(header: BatchHeader) -> Transaction | None:
    """The transaction that a batch belongs to, or that a marker ends. None: it is not part of any."""
    if not header.attributes & Attributes.TRANSACTIONAL:
        return None
    return Transaction(header.producer_id, header.producer_epoch)


def marker(transaction: Transaction, *, is_committed: bool) -> Batch:
    """The batch that ends a transaction in a log."""
    header = _NO_BATCH._replace(
        producer_id=transaction.producer_id,
        producer_epoch=transaction.epoch,
        base_sequence=_COMMITTED if is_committed else _ABORTED,
    )
    return _controlling(header, Attributes.TRANSACTIONAL)


def concealed(header: BatchHeader) -> bytes | memoryview:
    """What a reader of committed records gets in place of an aborted batch. Clients of every version pass
    over control batches, while a gap would look like damage to them.
    """
    unnamed = header._replace(producer_id=NO_PRODUCER_ID, producer_epoch=-1, base_sequence=-1)
    return _controlling(unnamed, 0).data


def _controlling(header: BatchHeader, attributes: int) -> Batch:
    """A control batch without records, which has the offsets of this header."""
    empty = rewritten(header, _NOTHING, Codec.NONE)
    header = empty.header._replace(attributes=empty.header.attributes | Attributes.CONTROL | attributes)
    return seal(header, memoryview(empty.data)[HEADER_BYTES:])


class LogTransactions:
    """See the module. Batches must be observed in the order of their offsets."""

    def __init__(self) -> None:
        self.open: dict[Transaction, OffsetSet] = {}
        """The offsets of transactions without a marker, in the order in which they began."""
        self.aborted = OffsetSet()
        """The offsets of aborted batches, which readers of committed records do not get."""
        self._markers = array("q")
        # How many markers there are up to the one at the same position, with those that are forgotten.
        self._counts = array("q")
        # The first offset of the transactions that have ended since `kept_from` was called, and those of
        # earlier calls, each with the time until which it is kept.
        self._ended_from: int | None = None
        self._kept: list[tuple[int, int]] = []

    def __bool__(self) -> bool:
        return bool(self.open or self.aborted or self._markers)

    def stable_end(self, high_watermark: int) -> int:
        """The last stable offset: no transaction below it is open (rule 21)."""
        for offsets in self.open.values():
            return min(high_watermark, next(iter(offsets)).start)
        return high_watermark

    def kept_from(self, high_watermark: int, now_ms: int) -> int:
        """The offset at which retention stops (rule 35). `now_ms` is of a clock that only goes forward."""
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
            start = next(iter(offsets)).start
            self._ended_from = start if self._ended_from is None else min(start, self._ended_from)
            if header.base_sequence != _COMMITTED:
                for part in offsets:
                    self.aborted.add(*part)
        self._note_marker(header.base_offset)

    def observe_empty(self, header: BatchHeader) -> None:
        """Record a batch without records or a producer. That is what a restored log has in place of aborted
        batches (see `concealed`) and of markers, and their offsets are not records for readers either.
        """
        if header.attributes & Attributes.CONTROL:
            self.aborted.add(header.base_offset, header.next_offset)
        elif not header.last_offset_delta:
            self._note_marker(header.base_offset)

    def _note_marker(self, offset: int) -> None:
        self._markers.append(offset)
        self._counts.append((self._counts[-1] if self._counts else 0) + 1)
        if len(self._markers) > MARKERS_MAX:
            half = len(self._markers) // 2
            self._markers = self._markers[:half:2] + self._markers[half:]
            self._counts = self._counts[:half:2] + self._counts[half:]

    def count_hidden(self, start: int, end: int) -> int:
        """How many of these offsets are not records for readers: those of markers and of aborted batches.
        Never too many, so that no lost record passes for a marker.
        """
        aborted = sum(part.end - part.start for part in self.aborted.within(start, end))
        first, last = bisect_left(self._markers, start), bisect_left(self._markers, end) - 1
        return aborted + (self._counts[last] - self._counts[first] + 1 if first <= last else 0)

    def count_records(self, start: int, end: int) -> int:
        """How many of these offsets are records for readers, or will be if their transactions commit."""
        return max(0, end - start - self.count_hidden(start, end))

    def count_held(self, high_watermark: int) -> int:
        """How many records only wait for open transactions before them."""
        start = self.stable_end(high_watermark)
        undecided = (part for offsets in self.open.values() for part in offsets.within(start, high_watermark))
        return max(
            0, self.count_records(start, high_watermark) - sum(end - first for first, end in undecided)
        )

    def shifted(self, offset: int, records: int, start: int, end: int) -> int:
        """The nearest offset that is so many records later, or earlier if negative, from `start` to `end`."""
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
        """The log has no aborted batches before this offset any more."""
        gone = list(self.aborted.within(0, offset))
        if len(gone) > GONE_RANGES_MAX:
            self.aborted.discard(0, gone[-GONE_RANGES_MAX - 1].end)

    def close_before(self, log_start: int) -> None:
        """Forget open transactions that have only trimmed batches. Trimming stops at open ones, so these have
        ended, and a mended log may have lost their markers with other trimmed batches (rule 48).
        """
        self.open = {name: offsets for name, offsets in self.open.items() if [*offsets][-1].end > log_start}

    # --- snapshots ------------------------------------------------------------------------------------

    def snapshot(self) -> dict[str, Any]:
        """Everything as plain lists. Those of ranges have their starts and ends in turn."""
        return {
            "open": [[*transaction, *_flat(offsets)] for transaction, offsets in self.open.items()],
            "aborted": [*_flat(self.aborted)],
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


def _flat(offsets: OffsetSet) -> Iterator[int]:
    for part in offsets:
        yield from part


def _ranges(flat: Sequence[int]) -> Iterator[Range]:
    return map(Range, flat[::2], flat[1::2])
