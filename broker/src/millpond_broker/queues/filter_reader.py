"""Judges the records of a queue by its filter, a few in each turn of the event loop (rule Q21).

The dispatcher calls `FilterReader.feed`, which passes the verdicts to the lease table in the order of
offsets. Work is counted in comparisons, and each KiB that is read or decoded counts as one more.
`count_accepted` is for a queue that has both a filter and a depth.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Iterator
from typing import Final

from millpond.wire.errors import CorruptBatch, MillpondError, UnsupportedFormat
from millpond.wire.filters import Filter
from millpond.wire.records.batch import Batch, decode_batch_parts
from millpond.wire.records.compacted import is_lost
from millpond.wire.records.record import Headers
from millpond_broker.core.queues.available_records import AvailableRecords
from millpond_broker.core.queues.placement.record_keys import has_records
from millpond_broker.observe.logs import event
from millpond_broker.queues.key_reader import BATCH_WORK, READ_BACKOFF, READ_BYTES
from millpond_broker.replication.gaps import with_gaps_marked
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.preloader import Wake
from millpond_broker.storage.scan import StoredBatch

_log: Final = logging.getLogger(__name__)

WORK_MAX: Final = 2000
"""How many comparisons one call makes before the event loop gets its turn."""
COUNTED_MAX: Final = 32_000
"""How many comparisons `count_accepted` makes for a batch that a full queue would otherwise refuse."""
REST_SECONDS: Final = 0.001
"""The pause after a slice of WORK_MAX. A client's request takes many turns of the event loop, and without the
pause it would wait for a slice in each of them.
"""
AT_ONCE_MAX: Final = 100
"""Up to this many comparisons are made at once, without waiting for a turn. They cost no more than the append
that brought their records.
"""
_NO_HEADERS: Final = Headers()
_Verdicts = tuple[int, list[bool], int]
"""An offset, whether each offset from there on is accepted, and the work that these verdicts took."""


class FilterTurns:
    """Lets one of a broker's readers work in each turn of the loop, however many have a backlog.

    Turns alternate between the reader that has waited longest and the reader with the least work left. So the
    new messages of one queue do not wait for the backlogs of others.
    """

    def __init__(self) -> None:
        self._waiting: dict[Wake, int] = {}
        """The work that each waiting reader has left, by its callback, in the order of arrival."""
        self._is_by_work = False
        self._must_rest = False

    def ask(self, begin: Wake, work: int, *, has_worked: bool) -> None:
        """Have `begin` called in a later turn.

        `work`: all that the reader has left. `has_worked`: it has just done a whole slice, so a pause is due.
        """
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._give)
        self._waiting[begin] = work
        self._must_rest |= has_worked

    def _give(self) -> None:
        if self._must_rest:
            self._must_rest = False
            asyncio.get_running_loop().call_later(REST_SECONDS, self._give)
            return
        waiting = self._waiting
        self._is_by_work = not self._is_by_work
        begin = next(iter(waiting))
        if self._is_by_work:
            begin = min(waiting, key=waiting.__getitem__)
        del waiting[begin]
        if waiting:
            asyncio.get_running_loop().call_soon(self._give)
        begin()


class FilterReader:
    """Passes the verdicts on a partition's records to one lease table."""

    def __init__(self, partition: Partition, wake: Wake, turns: FilterTurns) -> None:
        """`wake` is called when `feed` can go on."""
        self._partition = partition
        self._wake = wake
        self._turns = turns
        self._has_turn = False
        self._read: deque[StoredBatch] = deque()
        """The batches that are read, and not judged yet."""
        self._judging: Iterator[_Verdicts] = iter(())
        """The verdicts on the rest of the current batch."""
        self._filter: Filter | None = None
        """The filter by which `_judging` judges."""
        self._next_offset = 0
        """The offset at which `_judging` and `_read` go on."""
        self._has_warned = False
        self.retry_at = -math.inf
        """When to read again after an error."""

    def feed(self, records: AvailableRecords, now: float) -> None:
        """Pass verdicts while the table wants them, without waiting for the disk. Raises errors of reads."""
        try:
            if now >= self.retry_at:
                self._feed(records)
        except MillpondError:
            self.retry_at = now + READ_BACKOFF.fixed_s
            raise
        finally:
            records.settle_rejected(now)

    def _begin_turn(self) -> None:
        self._has_turn = True
        self._wake()

    def _feed(self, records: AvailableRecords) -> None:
        """Repeat the first of three steps that applies: pass verdicts, read batches, or take the next."""
        partition = self._partition
        work = 0
        has_turn = self._has_turn
        self._has_turn = False
        while verdicts := records.filter_verdicts:
            offset = records.unjudged
            if offset is None:
                return
            work_left = (records.high_watermark - offset) * verdicts.filter.cost
            needs_turn = work_left > AT_ONCE_MAX and not has_turn
            if work >= WORK_MAX or needs_turn:
                self._turns.ask(self._begin_turn, work_left, has_worked=work >= WORK_MAX)
                return
            if self._filter is not verdicts.filter or self._next_offset > offset:
                # The filter has changed, or the table wants earlier records: start over.
                self._filter = verdicts.filter
                self._next_offset = offset
                self._judging = iter(())
                self._read = deque()
            judged = next(self._judging, None)
            if judged is not None:
                start, accepted, cost = judged
                records.take_verdicts(start, accepted)
                self._next_offset = start + len(accepted)
                work += cost
            elif not self._read:
                if not partition.is_cached(offset, READ_BYTES, self._wake):
                    return
                stored = partition.read(offset, READ_BYTES)
                self._read = deque(with_gaps_marked(partition, offset, stored))
                if not self._read:
                    return
                read_bytes = sum(stored_batch.batch.header.size_bytes for stored_batch in stored)
                work += BATCH_WORK + (read_bytes >> 10)
            else:
                next_batch = self._read.popleft()
                if next_batch.batch.header.next_offset > offset:
                    self._judging = self._judge(next_batch, verdicts.filter, offset)
                    work += BATCH_WORK

    def _judge(self, stored: StoredBatch, queue_filter: Filter, at: int) -> Iterator[_Verdicts]:
        """Yield verdicts from offset `at` to the batch's end.

        Offsets without a record are rejected. Lost and unreadable records are accepted, so that they are
        reported as in a queue without a filter.
        """
        header = stored.batch.header
        is_rest_accepted = is_lost(header)
        if has_records(stored.batch) and not self._partition.aborted_among([stored]):
            try:
                for offsets, accepted, cost in _judge_records(stored.batch, queue_filter):
                    if offsets[-1] < at:
                        yield at, [], cost
                        continue
                    is_contiguous = offsets[0] == at and len(offsets) == offsets[-1] + 1 - at
                    if not is_contiguous:  # the offsets begin elsewhere, or have gaps
                        matching = {
                            offset for offset, matches in zip(offsets, accepted, strict=True) if matches
                        }
                        yield from _in_pieces(at, offsets[0], is_accepted=False)
                        at = max(at, offsets[0])
                        yield at, [offset in matching for offset in range(at, offsets[-1] + 1)], cost
                    else:
                        yield at, accepted, cost
                    at = offsets[-1] + 1
            except (CorruptBatch, UnsupportedFormat) as error:
                is_rest_accepted = True
                if not self._has_warned:
                    self._has_warned = True
                    name = str(self._partition.name)
                    event(_log, logging.WARNING, "keys_unreadable", log=name, error=str(error))
        yield from _in_pieces(at, header.next_offset, is_accepted=is_rest_accepted)


def _in_pieces(start: int, end: int, *, is_accepted: bool) -> Iterator[_Verdicts]:
    """Yield the same verdict for a range of offsets, at most WORK_MAX at a time."""
    for at in range(start, end, WORK_MAX):
        yield at, [is_accepted] * min(WORK_MAX, end - at), BATCH_WORK


def _judge_records(batch: Batch, queue_filter: Filter) -> Iterator[tuple[list[int], list[bool], int]]:
    """Yield the offsets of some records at a time, whether each is accepted, and the work for them."""
    count_max = max(1, WORK_MAX // queue_filter.cost)
    for part in decode_batch_parts(batch):
        for at in range(0, len(part.offsets), count_max):
            span = slice(at, at + count_max)
            offsets = list(part.offsets[span])
            keys = [None] * len(offsets) if part.keys is None else part.keys[span]
            headers = [_NO_HEADERS] * len(offsets) if part.headers is None else part.headers[span]
            decoded_kib = 0
            if not at:  # the cost of decoding a part counts with its first records
                decoded_kib = sum(len(value) for value in part.values if value) >> 10
            yield offsets, queue_filter.accepts(keys, headers), len(offsets) * queue_filter.cost + decoded_kib


def count_accepted(batch: Batch, queue_filter: Filter) -> tuple[int, int]:
    """Return how many records of a batch a filter accepts, and how many it has not judged.

    Judging stops after COUNTED_MAX, which is enough work for one turn of the loop. Unreadable records count
    as accepted.
    """
    count = 0
    unjudged = batch.header.record_count
    work = 0
    try:
        for _, accepted, cost in _judge_records(batch, queue_filter):
            count += sum(accepted)
            unjudged -= len(accepted)
            work += cost
            if work >= COUNTED_MAX:
                break
    except (CorruptBatch, UnsupportedFormat):
        return count + unjudged, 0
    return count, unjudged
