"""Reads the records that go with leases.

A worker that goes through a log in order gets stored batches, and keeps them for its next leases
(`SentBatches`). All other leases come with only their own records (`LeasePayload`).

Only batches whose transactions have ended are sent. Aborted batches are empty, and clients settle offsets
that have no message on their own (rule 21).

`worker_leases` uses both forms, and `service` uses payloads for receive calls.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from millpond.wire.companions import EXPIRES
from millpond.wire.errors import BrokerNotReady, CorruptBatch, MillpondError, UnsupportedFormat
from millpond.wire.ranges import OFFSET_MAX, Range
from millpond.wire.records.batch import Batch, decode_batch, parse_batch
from millpond.wire.records.compacted import is_lost
from millpond.wire.records.excerpts import Unpacked, decoded_bytes
from millpond.wire.records.header import parse_header
from millpond_broker.core.queues.available_records import AvailableRecords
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
"""A payload is also full once this much was read for it, since the broker does nothing else meanwhile."""
SMALL_BYTES: Final = 4 << 10
"""A batch with up to this many decoded bytes is sent whole, which costs less than cutting it."""
RUN_BYTES_MAX: Final = 256 << 10
"""A *run* is the small batches of one read. It has at most this many decoded bytes."""
RUN_READ_BYTES: Final = 64 << 10
"""A read that goes on where a run has ended is larger than that run, up to this many stored bytes. New
messages are read in this size from the start.
"""


def next_read(available: AvailableRecords, now: float) -> tuple[int, int]:
    """Return the offset and the size of the first read for a payload. A size of 1 reads one batch."""
    first = available.first_due(now)
    if first is None:
        return available.next_offset, RUN_READ_BYTES
    return first, 1


class SentBatches:
    """Reads new messages for one worker and partition, and remembers which batches the worker has."""

    def __init__(self, partition: Partition, on_lost: Callable[[Range], None]) -> None:
        """`on_lost` is called with offsets whose records are lost (rule 52), perhaps more than once."""
        self._partition = partition
        self._on_lost = on_lost
        self.kept = Range(0, 0)
        """The offsets of the batches that the worker has."""
        self.whole_from = 0
        """Only batches from this offset on are sent whole. Earlier ones were sent once already, or are too
        large to keep, and their messages go in payloads (rule Q13).
        """
        self.sent_ms = 0
        """The timestamp of the first of the batches that the worker has."""

    def read(self, available: AvailableRecords, read_bytes: int, bytes_max: int) -> tuple[list[Batch], int]:
        """Return batches with the next new messages, and their decoded size, which is at most `bytes_max`."""
        batches = _visible(self._partition, self._read_next(available, read_bytes))
        total_bytes = 0
        for count, batch in enumerate(batches):
            size_bytes = decoded_bytes(batch)
            if total_bytes + size_bytes > bytes_max:
                if not count:  # this batch alone is too large
                    self.whole_from = batch.header.next_offset
                return batches[:count], total_bytes
            total_bytes += size_bytes
        return batches, total_bytes

    def _read_next(self, available: AvailableRecords, bytes_max: int) -> list[StoredBatch]:
        """Return the batches with the next new messages, up to the first one that marks lost records.

        If lost records come first, they are settled in one piece, since they may span millions of offsets.
        """
        partition = self._partition
        while True:  # each round passes a loss
            first = available.next_offset
            batches = partition.read(first, bytes_max, partition.stable_end)
            batches = with_gaps_marked(partition, first, batches)
            lost = list(takewhile(lambda stored: is_lost(stored.batch.header), batches))
            if not lost:
                return list(takewhile(lambda stored: not is_lost(stored.batch.header), batches))
            end = lost[-1].batch.header.next_offset
            available.skip_to(end)
            self._on_lost(Range(first, end))

    def send(self, first: int, batches: Sequence[Batch]) -> bytes:
        """Note that the worker gets these batches, which were read from offset `first`, and join them."""
        self.kept = Range(first, batches[-1].header.next_offset)
        self.whole_from = self.kept.end
        self.sent_ms = batches[0].header.max_timestamp
        return b"".join([batch.data for batch in batches])

    def forget(self) -> None:
        """Note that the worker no longer has the batches."""
        self.kept = Range(0, 0)


@dataclass(slots=True)
class _Piece:
    """A batch that was read for a payload, with the offsets that are wanted of it."""

    start: int
    """The first offset that the batch stands for. Compaction may have left a gap before its records."""
    batch: Batch | Unpacked
    """A `Batch` is sent whole. Of an `Unpacked` one, only the wanted records are sent."""
    run_end: int = 0
    """For a `Batch`, the end of the run that it was read in."""
    wanted: list[tuple[int, int]] = field(default_factory=list)
    """The ranges that were added since the last `pack`."""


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
        """The batches that were read, by their end offsets. `_ends` has those in order."""
        self._wanted: list[int] = []
        """The ends of the pieces that `pack` needs."""
        self._runs: dict[int, int] = {}
        """How many stored bytes to read at each offset where a run has ended."""
        self._leases = 0
        self._read_bytes = 0
        self.size_bytes = 0
        """The decoded bytes of all that was added."""

    @property
    def is_full(self) -> bool:
        """Whether further leases have to wait for the next payload."""
        is_large = self.size_bytes >= self._bytes_max or self._read_bytes >= READ_BYTES_MAX
        return is_large or self._leases >= LEASES_MAX

    def reach(self, available: AvailableRecords, offset: int, wake: Wake | None) -> int | None:
        """Read from `offset`, and return how far a lease that begins there may go without another read.

        None: there is nothing to lease there now. If that is because of the disk, `wake` is called later;
        without `wake`, this waits for the disk.
        """
        piece = self._find(offset)
        if piece is None:
            if offset == available.next_offset:
                self._runs[offset] = RUN_READ_BYTES
            if wake is not None and not self._partition.is_cached(offset, self._runs.get(offset, 1), wake):
                return None
            piece = self._read(offset)
            if piece is None:
                return None
        if isinstance(piece.batch, Unpacked):
            return piece.batch.header.next_offset
        if offset == available.next_offset and is_lost(piece.batch.header):
            available.skip_to(piece.run_end)  # all at once, since a loss may span millions of offsets
            return None
        return piece.run_end

    def add(self, records: Range) -> int:
        """Add the records of a lease, and return about when they were produced, in ms since 1970."""
        self._leases += 1
        start, end = records
        sent_ms = 0
        while start < end:
            piece = self._find(start) or self._read(start)
            if piece is None:
                raise BrokerNotReady(reason=f"the message at offset {start} cannot be read yet")
            batch = piece.batch
            stop = min(end, batch.header.next_offset)
            if isinstance(batch, Unpacked):
                self.size_bytes += batch.decoded_bytes(start, stop)
            elif not piece.wanted:  # a whole batch counts once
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
            if isinstance(batch, Unpacked):
                packed.append(batch.excerpt(sorted(wanted)).data)
            else:
                packed.append(batch.data)
            wanted.clear()
        self._wanted.clear()
        return b"".join(packed)

    def _find(self, offset: int) -> _Piece | None:
        """Return the piece with this offset, if it was read for this payload or is among the
        unpacked batches.
        """
        at = bisect_right(self._ends, offset)
        if at < len(self._ends):
            piece = self._pieces[self._ends[at]]
            if piece.start <= offset:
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
        batches = _visible(partition, with_gaps_marked(partition, offset, stored))
        if not batches:
            return None
        first = batches[0]
        first_bytes = decoded_bytes(first)
        self._read_bytes += first_bytes
        log, _ = partition.leading()
        may_change = log.options.compaction is not None  # an unpacked copy could then become outdated
        is_worth_cutting = first_bytes > SMALL_BYTES and first.header.record_count > 1
        if is_worth_cutting and not may_change:
            with suppress(CorruptBatch, UnsupportedFormat):  # then it goes whole, and the client judges it
                unpacked = self._unpacked.add(partition.leader, Unpacked(first), offset, self._now)
                return self._keep(offset, unpacked)
        if is_lost(first.header):
            self._on_lost(Range(offset, first.header.next_offset))
            return self._keep(offset, first, first.header.next_offset)
        run = [first]
        run_bytes = first_bytes
        for batch in batches[1:]:
            size_bytes = decoded_bytes(batch)
            run_bytes += size_bytes
            is_too_large = size_bytes > SMALL_BYTES or run_bytes > RUN_BYTES_MAX
            if is_too_large or is_lost(batch.header):
                break
            run.append(batch)
        end = run[-1].header.next_offset
        if first_bytes <= SMALL_BYTES:
            self._runs[end] = min(RUN_READ_BYTES, 3 * sum([len(batch.data) for batch in run]))
        for batch in run[1:]:
            self._keep(batch.header.base_offset, batch, end)
        return self._keep(offset, first, end)


def expiry_of(partition: Partition, unpacked: UnpackedBatches, offset: int, ttl_ms: int, now: float) -> int:
    """Return when a message expires, by its own time to live and its queue's `ttl_ms`, in ms since 1970.
    OFFSET_MAX: never, or the message cannot be read without waiting for the disk.
    """
    times = [OFFSET_MAX]
    with suppress(MillpondError, ValueError):
        if unpacked.find(partition.leader, offset, now) is not None or partition.is_cached(offset):
            payload = LeasePayload(partition, unpacked, lambda _lost: None, now)
            payload.add(Range(offset, offset + 1))
            decoded = decode_batch(parse_batch(payload.pack()))
            at = decoded.offsets.index(offset)
            if ttl_ms:
                times.append(decoded.timestamps[at] + ttl_ms)
            if decoded.headers is not None and (own := decoded.headers[at].get(EXPIRES)):
                times.append(int(own))
    return min(times)


def _visible(partition: Partition, stored: Sequence[StoredBatch]) -> list[Batch]:
    """The batches as clients get them, with empty ones in place of those that were aborted."""
    batches = []
    for original, data in zip(stored, partition.without_aborted(stored), strict=True):
        if data is original.batch.data:
            batches.append(original.batch)
        else:
            batches.append(Batch(parse_header(data), data))
    return batches
