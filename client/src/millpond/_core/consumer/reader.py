"""Hands out the records of one decoded batch after the other, and keeps the consumer's positions.

Batches are taken from the fetcher and decoded one at a time. The position of a partition is the first record
that the user has not got yet, whether records are read one by one, polled, or as batches.

`millpond.consumer` takes the records. In a group, `share` reads the positions to decide what to commit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar

from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetch_buffer import FetchedBatch, FetchedDivergence, FetchedError, FetchedGap
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.record_batch import Reading, RecordBatch, Refused, open_batch
from millpond.wire.errors import MillpondError
from millpond.wire.record import Record

K = TypeVar("K")
V = TypeVar("V")


class RecordReader(Generic[K, V]):
    """Decodes fetched batches and tracks positions.

    The next records are `records[at:]`. The caller takes a record by incrementing `at` itself, which saves a
    call for each record. `on_gap` and `on_divergence` are called when reading reaches such an item.
    """

    def __init__(
        self,
        fetcher: Fetcher,
        reading: Reading,
        on_gap: Callable[[FetchedGap], None],
        on_divergence: Callable[[FetchedDivergence], None],
    ) -> None:
        self.records: list[Record[K, V]] = []
        self.at = 0
        self.losses = 0
        """How often a log has turned out to lack records that were read."""
        self._fetcher = fetcher
        self._reading = reading
        self._on_gap = on_gap
        self._on_divergence = on_divergence
        self.on_batch: Callable[[RecordBatch[K, V]], None] | None = None
        """Called with each batch before its records are handed out."""
        self.passes_over: Callable[[FetchedBatch], bool] | None = None
        """If set, a batch for which this returns True is skipped (rule 61)."""
        self._batch: RecordBatch[K, V] | None = None
        """The batch that `records` are from, or that was handed out as a whole."""
        self._cursor: Cursor | None = None
        """The cursor of the batch that was decoded last."""
        self._parts: deque[RecordBatch[K, V] | Refused] = deque()
        """The parts of that batch that are still to come. A batch has several if bad records divide it."""
        self._error_cursor: Cursor | None = None
        """The cursor of the last raised error. None if the error does not belong to a partition."""
        self._position_before_error = 0
        """The position of that cursor before the error."""
        self._deferred_cursor: Cursor | None = None
        self._deferred_error: MillpondError | None = None
        """An error to raise at the next `take` (see `defer`). `_deferred_cursor` is its partition's
        cursor.
        """

    @property
    def finished(self) -> bool:
        """Whether all records up to the end of reading were handed out."""
        has_records = self.at < len(self.records) or bool(self._parts)
        if has_records or self._deferred_error is not None:
            return False
        return self._fetcher.finished

    @property
    def cursor(self) -> Cursor | None:
        """The cursor of the partition whose records were handed out last."""
        return self._cursor

    def handed_out_to(self, cursor: Cursor) -> int:
        """Return the offset after the records delivered so far. Unlike `position`, it is not past a record
        whose error is deferred until the next call.
        """
        if cursor is self._deferred_cursor:
            return self._position_before_error
        return self.position(cursor)

    def load(self, now: float) -> bool:
        """Set `records` to those of the next batch. Returns False if there is none. Raises the errors of
        `take`.
        """
        batch = self.take(now, is_lazy=False)
        if batch is None:
            return False
        self.records = batch.records()
        return True

    def take(self, now: float, *, is_lazy: bool = True) -> RecordBatch[K, V] | None:
        """Return the next batch, or the rest of the current one. None if no batch is ready.

        Errors are raised at their place among the records. After a DeserializationError, the position is past
        the bad record. `is_lazy`: see `open_batch`.
        """
        if self._deferred_error is not None:
            error = self._deferred_error
            self._deferred_error = None
            self._deferred_cursor = None
            raise error
        if self._batch is not None and self.at < len(self.records):
            self._batch = self._batch.slice(self.at, len(self.records))
            self.records = []
            self.at = 0
            return self._batch
        self._finish_batch()
        while not self._parts:
            if not self._unpack_next(now, is_lazy=is_lazy):
                return None
        part = self._parts.popleft()
        assert self._cursor is not None, "every part belongs to a partition"
        if isinstance(part, Refused):
            self._error_cursor = self._cursor
            self._position_before_error = self._cursor.next_offset
            self._cursor.next_offset = part.next_offset
            raise part.error
        self._batch = part
        return part

    def defer(self, error: MillpondError) -> None:
        """Keep the error that was just raised for the next `take`, so that the caller can first return the
        records before it.
        """
        self._deferred_error = error
        self._deferred_cursor = self._error_cursor

    def position(self, cursor: Cursor) -> int:
        """The offset of the next record."""
        if cursor is self._cursor:
            if self.at < len(self.records):
                return self.records[self.at].offset
            if self._batch is not None:
                return self._batch.next_offset
        return cursor.next_offset

    def moved(self, cursor: Cursor) -> None:
        """Drop the remaining records of a partition after a seek."""
        if cursor is self._deferred_cursor:
            self._deferred_error = self._deferred_cursor = None
        if cursor is self._cursor:
            self._parts.clear()
            self.records = []
            self.at = 0
            self._batch = self._cursor = None

    def pause(self, cursor: Cursor) -> None:
        """Deliver no more records of a partition. Records that the program has received are not affected."""
        self._fetcher.pause(cursor.key, self.position(cursor))
        if cursor is self._cursor:
            self._parts.clear()
            self.records = self.records[: self.at]
            self._batch = None

    def _finish_batch(self) -> None:
        """Finish the current batch and update the partition's position."""
        if self._batch is not None and self._cursor is not None:
            self._cursor.next_offset = self._batch.next_offset
        self._batch = None
        self.records = []
        self.at = 0

    def _unpack_next(self, now: float, *, is_lazy: bool) -> bool:
        """Handle the fetcher's next item: decode a batch into `_parts`, pass a gap or a divergence, or raise
        an error. Returns False if the buffer is empty.
        """
        item: Any = self._fetcher.pop(now)
        if item is None:
            return False
        if isinstance(item, FetchedError):
            self._error_cursor = item.cursor
            self._position_before_error = 0 if item.cursor is None else item.cursor.next_offset
            raise item.error
        if isinstance(item, FetchedGap):
            item.cursor.next_offset = item.resumed_at
            if item.leader_epoch is not None:
                item.cursor.read_epoch = item.leader_epoch
            if item.skipped:
                self._on_gap(item)
            return True
        if isinstance(item, FetchedDivergence):
            item.cursor.next_offset = item.resumed_at
            item.cursor.lost = range(item.resumed_at, item.offset)
            self.losses += 1
            self._on_divergence(item)
            return True
        assert isinstance(item, FetchedBatch), "there are four kinds of items"
        self._cursor = item.cursor
        item.cursor.read_epoch = item.leader_epoch
        if self.passes_over is None or not self.passes_over(item):
            self._parts.extend(open_batch(item, self._reading, is_lazy=is_lazy))
        if item.cursor.times is not None:
            item.cursor.times = _widen_time_range(item.cursor.times, self._parts)
        if self.on_batch is not None:
            for part in self._parts:
                if isinstance(part, RecordBatch):
                    self.on_batch(part)
        # Nothing of this batch is for the user, as with a transaction's marker.
        if not self._parts:
            item.cursor.next_offset = item.next_offset
        return True


def _widen_time_range(times: range, parts: Iterable[RecordBatch[Any, Any] | Refused]) -> range:
    """The smallest range that covers `times` and the timestamps of the parts."""
    timestamps = [times[0], times[-1]] if times else []
    for part in parts:
        if isinstance(part, RecordBatch):
            timestamps += part.timestamps
        else:
            timestamps.append(part.error.record.timestamp)
    if not timestamps:
        return times
    return range(min(timestamps), max(timestamps) + 1)
