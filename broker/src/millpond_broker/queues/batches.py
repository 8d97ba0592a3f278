"""The records that go with leases.

A worker that goes through a log in order gets stored batches, and keeps them for its next leases
(`SentBatches`). All other leases come with only their own records (`LeasePayload`).

Only batches whose transactions have ended are sent. Aborted batches are empty, and clients settle offsets
that have no message on their own (rule 21).
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from millpond.wire.batch import Batch
from millpond.wire.compacted import is_lost
from millpond.wire.errors import BrokerNotReady, CorruptBatch, UnsupportedFormat
from millpond.wire.excerpts import Unpacked, decoded_bytes
from millpond.wire.header import parse_header
from millpond.wire.ranges import Range
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.queues.unpacked import UnpackedBatches
from millpond_broker.replication.gaps import with_gaps_marked
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.preloader import Wake
from millpond_broker.storage.scan import StoredBatch

LEASES_MAX: Final = 1000
"""The most leases in one payload."""
PAYLOAD_BYTES: Final = 1 << 20
"""A payload is full with this many decoded bytes. Its last lease may exceed them."""
READ_BYTES_MAX: Final = 16 << 20
"""It is also full once this much was read for it, since the broker does nothing else meanwhile."""
SMALL_BYTES: Final = 4 << 10
"""A batch with up to this many decoded bytes is sent whole, which costs less than cutting it."""
RUN_BYTES_MAX: Final = 256 << 10
"""Reads of consecutive small batches grow, up to this many decoded bytes."""
RUN_READ_BYTES: Final = 64 << 10
"""The same in stored bytes. New messages are read in this size from the start."""


def next_read(table: LeaseTable, now: float) -> tuple[int, int]:
    """Return the offset and the size of the first read for a payload."""
    first = table.records.first_due(now)
    return (table.next_offset, RUN_READ_BYTES) if first is None else (first, 1)


class SentBatches:
    """Reads new messages for one worker and partition, and remembers which batches the worker has."""

    def __init__(self, partition: Partition, on_lost: Callable[[Range], None]) -> None:
        """`on_lost` is called with offsets whose records are lost (rule 52), perhaps more than once."""
        self._partition = partition
        self._on_lost = on_lost
        self.kept = Range(0, 0)
        """The offsets of the batches that the worker has."""
        self.whole_from = 0
        """Earlier batches were sent once already, or are too large to keep. Their messages go in payloads."""
        self.sent_ms = 0
        """The timestamp of the first of the batches that the worker has."""

    def read(self, table: LeaseTable, read_bytes: int, bytes_max: int) -> tuple[list[Batch], int]:
        """Return batches with the next new messages, and their decoded bytes, which are up to `bytes_max`."""
        batches = _visible(self._partition, self._read_next(table, read_bytes))
        total = 0
        for at, batch in enumerate(batches):
            size = decoded_bytes(batch)
            if total + size > bytes_max:
                if not at:
                    self.whole_from = batch.header.next_offset
                return batches[:at], total
            total += size
        return batches, total

    def _read_next(self, table: LeaseTable, bytes_max: int) -> list[StoredBatch]:
        """Return the batches up to the next loss. A loss before them is settled in one piece, since it may
        span millions of offsets.
        """
        partition = self._partition
        while True:  # each round passes a loss
            first = table.next_offset
            stored = partition.read(first, bytes_max, partition.stable_end)
            stored = with_gaps_marked(partition, first, stored)
            if not (lost := list(takewhile(lambda each: is_lost(each.batch.header), stored))):
                return list(takewhile(lambda each: not is_lost(each.batch.header), stored))
            end = lost[-1].batch.header.next_offset
            table.records.skip_to(end)
            self._on_lost(Range(first, end))

    def send(self, first: int, batches: Sequence[Batch]) -> bytes:
        """Note that the worker gets these batches, which were read from offset `first`, and join them."""
        self.kept = Range(first, batches[-1].header.next_offset)
        self.whole_from, self.sent_ms = self.kept.end, batches[0].header.max_timestamp
        return b"".join([batch.data for batch in batches])

    def forget(self) -> None:
        """Note that the worker no longer has the batches."""
        self.kept = Range(0, 0)


@dataclass(slots=True)
class _Piece:
    """A batch that was read for a payload, with the offsets that are wanted of it."""

    start: int
    """The first offset for which it stands. Compaction may have left a gap before the batch."""
    batch: Batch | Unpacked
    run_end: int = 0
    """The end of the whole batches that were read with it."""
    wanted: list[tuple[int, int]] = field(default_factory=list)


class LeasePayload:
    """Gathers the records of leases from anywhere in a partition. Reading raises as `Partition.read`."""

    def __init__(
        self,
        partition: Partition,
        unpacked: UnpackedBatches,
        on_lost: Callable[[Range], None],
        now: float,
        bytes_max: int = PAYLOAD_BYTES,
    ) -> None:
        self._partition = partition
        self._unpacked = unpacked
        self._on_lost = on_lost
        self._now = now
        self._bytes_max = min(bytes_max, PAYLOAD_BYTES)
        self._ends: list[int] = []
        self._pieces: dict[int, _Piece] = {}
        """By the ends of their batches, which `_ends` has in order."""
        self._wanted: list[int] = []
        """The ends of the pieces that `pack` needs."""
        self._runs: dict[int, int] = {}
        """How much to read at each offset where a read has ended."""
        self._leases = self._read_bytes = 0
        self.size_bytes = 0
        """The decoded bytes of all that was added."""

    @property
    def is_full(self) -> bool:
        """Whether further leases have to wait for the next payload."""
        is_large = self.size_bytes >= self._bytes_max or self._read_bytes >= READ_BYTES_MAX
        return is_large or self._leases >= LEASES_MAX

    def reach(self, table: LeaseTable, offset: int, wake: Wake | None) -> int | None:
        """Read from `offset`, and return the offset below which a lease that begins there fits.

        None: there is nothing to lease there now. If that is because of the disk, `wake` is called later;
        without `wake`, this waits for the disk.
        """
        if (piece := self._find(offset)) is None:
            if offset == table.next_offset:
                self._runs[offset] = RUN_READ_BYTES
            if wake is not None and not self._partition.is_cached(offset, self._runs.get(offset, 1), wake):
                return None
            if (piece := self._read(offset)) is None:
                return None
        if isinstance(piece.batch, Unpacked):
            return piece.batch.header.next_offset
        if offset == table.next_offset and is_lost(piece.batch.header):
            table.records.skip_to(piece.run_end)  # in one piece, since a loss may span millions of offsets
            return None
        return piece.run_end

    def add(self, records: Range) -> int:
        """Add the records of a lease, and return about when they were sent, in ms since 1970."""
        self._leases += 1
        (start, end), sent_ms = records, 0
        while start < end:
            if (piece := self._find(start) or self._read(start)) is None:
                raise BrokerNotReady(reason=f"the message at offset {start} cannot be read yet")
            batch = piece.batch
            stop = min(end, piece.batch.header.next_offset)
            if isinstance(batch, Unpacked):
                self.size_bytes += batch.decoded_bytes(start, stop)
            elif not piece.wanted:
                self.size_bytes += decoded_bytes(batch)
            if not piece.wanted:
                self._wanted.append(batch.header.next_offset)
            piece.wanted.append((start, stop))
            start = stop
            sent_ms = sent_ms or batch.header.max_timestamp
        return sent_ms

    def pack(self) -> bytes:
        """Return batches, in the order of offsets, with the records that were added since the last call."""
        packed = []
        for end in sorted(self._wanted):
            batch = self._pieces[end].batch
            wanted = self._pieces[end].wanted
            packed.append((batch.excerpt(sorted(wanted)) if isinstance(batch, Unpacked) else batch).data)
            wanted.clear()
        self._wanted.clear()
        return b"".join(packed)

    def _find(self, offset: int) -> _Piece | None:
        at = bisect_right(self._ends, offset)
        if at < len(self._ends) and (piece := self._pieces[self._ends[at]]).start <= offset:
            return piece
        batch = self._unpacked.find(self._partition.leader, offset, self._now)
        return None if batch is None else self._keep(offset, batch)

    def _keep(self, start: int, batch: Batch | Unpacked, run_end: int = 0) -> _Piece:
        start = min(start, batch.header.base_offset)
        end = batch.header.next_offset
        if end not in self._pieces:
            self._pieces[end] = _Piece(start, batch, run_end)
            insort(self._ends, end)
        return self._pieces[end]

    def _read(self, offset: int) -> _Piece | None:
        """Read the batch with this offset, and small ones after it if reading has been consecutive."""
        partition = self._partition
        stored = partition.read(offset, self._runs.get(offset, 1), partition.stable_end)
        if not (batches := _visible(partition, with_gaps_marked(partition, offset, stored))):
            return None
        first = batches[0]
        run = [first]
        size = decoded_bytes(first)
        self._read_bytes += size
        may_change = partition.leading()[0].options.compaction is not None  # a kept part would not fit then
        if size > SMALL_BYTES and first.header.record_count > 1 and not may_change:
            with suppress(CorruptBatch, UnsupportedFormat):  # then it goes whole, and the client judges it
                return self._keep(
                    offset, self._unpacked.add(partition.leader, Unpacked(first), offset, self._now)
                )
        if is_lost(first.header):
            self._on_lost(Range(offset, first.header.next_offset))
            return self._keep(offset, first, first.header.next_offset)
        for batch in batches[1:]:
            size += (own := decoded_bytes(batch))
            if own > SMALL_BYTES or size > RUN_BYTES_MAX or is_lost(batch.header):
                break
            run.append(batch)
        end = run[-1].header.next_offset
        if decoded_bytes(first) <= SMALL_BYTES:
            self._runs[end] = min(RUN_READ_BYTES, 3 * sum([len(batch.data) for batch in run]))
        for batch in run[1:]:
            self._keep(batch.header.base_offset, batch, end)
        return self._keep(offset, first, end)


def _visible(partition: Partition, stored: Sequence[StoredBatch]) -> list[Batch]:
    """The batches as clients get them, with empty ones in place of those that were aborted."""
    return [
        each.batch if data is each.batch.data else Batch(parse_header(data), data)
        for each, data in zip(stored, partition.without_aborted(stored), strict=True)
    ]
