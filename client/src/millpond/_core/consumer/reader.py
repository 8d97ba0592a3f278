"""Hands out the records of decoded batches in order, and keeps the consumer's positions.

The position of a partition is the first record that the user has not got yet, whether records are read one by
one, polled, or as batches. The *current batch* is the one from which the user took a record last.

For iteration, `load_ready` appends the records of further batches to those of the current one, so that small
batches share the cost of a request. These batches stay queued, and change no position, until the user takes
their first record. Iteration deserializes each record only when it is taken: a model that is freed before the
next one is created costs half as much, in garbage collection and cache misses.

`millpond.consumer` takes the records. In a group, `share` reads the positions to decide what to commit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, Generic, NamedTuple, TypeVar

from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetch_buffer import FetchedBatch, FetchedDivergence, FetchedError, FetchedGap
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.record_batch import (
    Reading,
    RecordBatch,
    Refused,
    deserialize_batch,
    deserialize_record,
    open_batch,
)
from millpond._core.serdes import is_stateless
from millpond.wire.batch import declared_body_bytes
from millpond.wire.errors import DeserializationError, MillpondError
from millpond.wire.record import BadRecord, Record

K = TypeVar("K")
V = TypeVar("V")

READY_RECORDS: Final = 256
READY_BYTES: Final = 256 << 10
"""`load_ready` adds no batch once it has this many records, or uncompressed bytes. More would delay the first
record, and save little.
"""


class _Part(NamedTuple):
    """A decoded batch, or a piece of one that bad records divide."""

    source: FetchedBatch
    content: RecordBatch[Any, Any] | Refused | None
    """None if nothing of the batch is for the user, as with a transaction's marker."""
    is_raw: bool
    """Whether the deserializers have yet to be applied."""

    @property
    def record_count(self) -> int:
        """The number of records that the user will get from this part."""
        is_current = self.source.generation == self.source.cursor.generation
        return len(self.content) if is_current and isinstance(self.content, RecordBatch) else 0


class RecordReader(Generic[K, V]):
    """Decodes fetched batches and tracks positions.

    The next records are `records[at:]`. The caller takes a record by incrementing `at` itself, which saves a
    call for each record; a synchronous consumer does so from its own thread. `on_gap` and `on_divergence` are
    called when reading reaches such an item.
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
        self.is_raw = False
        """Whether each of `records` has to pass through `deserialize`."""
        self.losses = 0
        """How often a log has turned out to lack records that were read."""
        self._fetcher = fetcher
        self._reading = reading
        self._raw_reading = Reading(deliver_bad=reading.deliver_bad)
        self._has_deserializers = reading != self._raw_reading
        self._iterates_raw = True
        self._on_gap = on_gap
        self._on_divergence = on_divergence
        self.on_batch: Callable[[RecordBatch[K, V]], None] | None = None
        """Called once with each batch that is reached. For appended batches, `catch_up` calls it."""
        self.passes_over: Callable[[FetchedBatch], bool] | None = None
        """If set, a batch for which this returns True is skipped (rule 61)."""
        self._batch: RecordBatch[K, V] | None = None
        """The current batch."""
        self._source: FetchedBatch | None = None
        """What the current batch was decoded from."""
        self._batch_end = 0
        """The index in `records` after the current batch. Later records are those of the first `_parts`."""
        self._cursor: Cursor | None = None
        """The cursor of the part that was reached last."""
        self._parts: deque[_Part] = deque()
        """The decoded parts after the current batch. Those from before a seek are dropped when reached."""
        self.loaded_cursors: list[Cursor] = []
        """The cursors of the batches that `load_ready` has appended to `records`."""
        self._error_cursor: Cursor | None = None
        """The cursor of the last raised error. None if the error does not belong to a partition."""
        self._position_before_error = 0
        """The position of that cursor before the error."""
        self._deferred_cursor: Cursor | None = None
        self._deferred_error: MillpondError | None = None
        """An error to raise at the next `take` (see `defer`). `_deferred_cursor` is its partition's
        cursor.
        """

    def share_with_thread(self) -> None:
        """Prepare for iteration in another thread, which may have to repeat `deserialize` after a signal or a
        revocation. The user's own deserializers may keep state, so they run when a batch is loaded instead.
        """
        decoders = filter(None, (self._reading.decode_key, self._reading.decode_value))
        self._iterates_raw = all(map(is_stateless, decoders))

    @property
    def finished(self) -> bool:
        """Whether all records up to the end of reading were handed out."""
        has_records = self.catch_up() < len(self.records) or bool(self._parts)
        if has_records or self._deferred_error is not None:
            return False
        return self._fetcher.finished

    @property
    def cursor(self) -> Cursor | None:
        """The cursor of the partition whose records were handed out last."""
        self.catch_up()
        return self._cursor

    def last_taken(self) -> tuple[Cursor | None, int | None]:
        """Return `cursor`, and the offset of the record that was taken last from `records`, if any."""
        at = self.catch_up()
        return self._cursor, self.records[at - 1].offset if 0 < at <= len(self.records) else None

    def catch_up(self) -> int:
        """Update the current batch and the cursors to the records taken so far. Returns the value of `at`
        that this used, since another thread may take the next record at any time.
        """
        at = self.at
        while self._batch_end < at <= len(self.records):
            self._advance(self._parts.popleft())
            assert self._batch is not None, "only batches are appended"
            self._batch_end += len(self._batch.offsets)
        return at

    def unload_later_batches(self) -> None:
        """Shorten `records` to the end of the current batch. Call this before moving a cursor."""
        if self.loaded_cursors:
            self.catch_up()
            self.records = self.records[: self._batch_end]
            self.loaded_cursors = []

    def handed_out_to(self, cursor: Cursor) -> int:
        """Return the offset after the records delivered so far. Unlike `position`, it is not past a record
        whose error is deferred until the next call.
        """
        if cursor is self._deferred_cursor:
            return self._position_before_error
        return self.position(cursor)

    def load(self, now: float, *, keeps_raw: bool = False) -> bool:
        """Set `records` to those of the next batch. Returns False if there is none. Raises the errors of
        `take`.
        """
        batch = self._next_batch(now, is_lazy=False, keeps_raw=keeps_raw)
        if batch is None:
            return False
        self.records = batch.records()
        self._batch_end = len(self.records)
        return True

    def load_ready(self, now: float) -> bool:
        """As `load`, and append the batches that follow, up to anything else, such as an error or a gap."""
        if not self.load(now, keeps_raw=self._iterates_raw):
            return False
        size_bytes = 0
        while len(self.records) < READY_RECORDS and size_bytes < READY_BYTES:
            index = len(self.loaded_cursors)
            if index == len(self._parts):
                if not self._fetcher.buffer.has_batch_next():
                    break
                self._unpack_next(now, is_lazy=False)
            source, batch, is_raw = self._parts[index]
            if not isinstance(batch, RecordBatch) or batch.errors:
                break
            if is_raw != self.is_raw or source.generation != source.cursor.generation:
                break
            self.records += batch.records()
            self.loaded_cursors.append(source.cursor)
            size_bytes += declared_body_bytes(source.batch)
        return True

    def read_ahead(self, records_min: int, missing: int, now: float) -> int:
        """Decode batches until `records_min` records are ready. This frees the buffer, and moves no position.

        Returns how many records are missing; 0 also if something else, such as an error, comes next.
        `missing` is the previous result, or 0 at first. It saves counting all parts for each new batch.
        """
        while self._deferred_error is None:
            if missing <= 0:  # count exactly, since a partition may have been revoked or moved meanwhile
                queued = sum(part.record_count for part in self._parts)
                missing = records_min - queued - (len(self.records) - self.at)
                if missing <= 0:
                    break
            self._fetcher.drop_stale()
            if not self._fetcher.buffer:
                return missing
            if not self._fetcher.buffer.has_batch_next():
                break
            self._unpack_next(now, is_lazy=False)
            missing -= self._parts[-1].record_count
        return 0

    def deserialize(self, raw: Record[Any, Any]) -> Record[K, V] | DeserializationError:
        """Return a raw record as the user gets it, or the error to raise once it is taken. Any thread may
        call this.
        """
        try:
            return deserialize_record(raw, self._reading)
        except DeserializationError as error:
            return BadRecord.of(raw, error) if self._reading.deliver_bad else error

    def take_raw(self) -> Record[K, V]:
        """Deserialize and take the next of the raw `records`. Raises DeserializationError."""
        record = self.deserialize(self.records[self.at])
        self.at += 1
        if isinstance(record, DeserializationError):
            raise record
        return record

    def take(self, now: float) -> RecordBatch[K, V] | None:
        """Return the next batch, or the rest of the current one. None if no batch is ready.

        Errors are raised at their place among the records. After a DeserializationError, the position is past
        the bad record.
        """
        batch = self._next_batch(now, is_lazy=not self._has_deserializers, keeps_raw=False)
        if batch is not None and self._cursor is not None:
            self._cursor.loaded_to = batch.next_offset
        return batch

    def _next_batch(self, now: float, *, is_lazy: bool, keeps_raw: bool) -> RecordBatch[K, V] | None:
        if self._deferred_error is not None:
            error = self._deferred_error
            self._deferred_error = None
            self._deferred_cursor = None
            raise error
        self._unload()
        while self._batch is None and (self._parts or self._unpack_next(now, is_lazy=is_lazy)):
            if not self._parts:
                continue  # it was a gap or a divergence
            source, content, is_raw = self._parts[0]
            if source.generation != source.cursor.generation:
                self._parts.popleft()
            elif is_raw and not keeps_raw:
                assert isinstance(content, RecordBatch), "only batches are raw"
                self._reach(source, content)
                pieces = deserialize_batch(content, self._reading)
                self._parts.popleft()
                self._parts.extendleft(_Part(source, piece, is_raw=False) for piece in reversed(pieces))
            else:
                self._advance(self._parts.popleft())
        return self._batch

    def _unload(self) -> None:
        """Empty `records`. The rest of the current batch becomes the next part."""
        self.unload_later_batches()
        unread = len(self.records) - self.at
        if self._batch is not None and self._source is not None and unread > 0:
            rest = self._batch.slice(len(self._batch) - unread, len(self._batch))
            self._parts.appendleft(_Part(self._source, rest, self.is_raw))
            self._source.cursor.next_offset = rest.offsets[0]
            self._batch = None
        self._finish_batch()
        self.records = []
        self.at = self._batch_end = 0

    def _advance(self, part: _Part) -> None:
        """Finish the current batch, and move to a part. Raises the error of a bad record."""
        self._finish_batch()
        source, content, self.is_raw = part
        cursor = self._cursor = source.cursor
        cursor.read_epoch = source.leader_epoch
        if isinstance(content, RecordBatch):
            self._reach(source, content)
            self._batch = content
            cursor.loaded_to = content.offsets[-1] + 1
        elif content is None:
            cursor.next_offset = source.next_offset
        else:
            self._error_cursor = cursor
            self._position_before_error = cursor.next_offset
            cursor.next_offset = cursor.loaded_to = content.next_offset
            raise content.error

    def _reach(self, source: FetchedBatch, batch: RecordBatch[K, V]) -> None:
        """Report a batch to `on_batch`, unless it is a piece of the one that was reported last."""
        if source is not self._source:
            self._source = source
            if self.on_batch is not None:
                self.on_batch(batch)

    def defer(self, error: MillpondError) -> None:
        """Keep the error that was just raised for the next `take`, so that the caller can first return the
        records before it.
        """
        self._deferred_error = error
        self._deferred_cursor = self._error_cursor

    def position(self, cursor: Cursor) -> int:
        """The offset of the next record."""
        at = self.catch_up()
        if cursor is self._cursor:
            if at < self._batch_end:
                return self.records[at].offset
            if self._batch is not None:
                return self._batch.next_offset
        return cursor.next_offset

    def moved(self, cursor: Cursor) -> None:
        """Drop the remaining records of a partition after a seek."""
        assert not self.loaded_cursors, "later batches were unloaded before the cursor moved"
        if cursor is self._deferred_cursor:
            self._deferred_error = self._deferred_cursor = None
        if cursor is self._cursor:
            self.records = []
            self.at = self._batch_end = 0
            self._batch = self._cursor = None

    def pause(self, cursor: Cursor) -> None:
        """Deliver no more records of a partition. Records that the program has received are not affected."""
        self.unload_later_batches()
        self._fetcher.pause(cursor.key, self.position(cursor))
        if cursor is self._cursor:
            self.records = self.records[: self.at]
            self._batch_end = len(self.records)
            self._batch = None

    def _finish_batch(self) -> None:
        """Finish the current batch and update the partition's position."""
        if self._batch is not None and self._cursor is not None:
            self._cursor.next_offset = self._batch.next_offset
        self._batch = None

    def _unpack_next(self, now: float, *, is_lazy: bool) -> bool:
        """Handle the fetcher's next item: decode a batch into `_parts`, pass a gap or a divergence, or raise
        an error. Returns False if the buffer is empty.
        """
        item: Any = self._fetcher.pop(now)
        if item is None:
            return False
        if isinstance(item, FetchedBatch):
            self._decode(item, is_lazy=is_lazy)
            return True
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
        assert isinstance(item, FetchedDivergence), "there are four kinds of items"
        item.cursor.next_offset = item.resumed_at
        item.cursor.lost = range(item.resumed_at, item.offset)
        self.losses += 1
        self._on_divergence(item)
        return True

    def _decode(self, item: FetchedBatch, *, is_lazy: bool) -> None:
        """Add one part to `_parts`. `is_lazy`: see `open_batch`."""
        is_skipped = self.passes_over is not None and self.passes_over(item)
        contents = [] if is_skipped else open_batch(item, self._raw_reading, is_lazy=is_lazy)
        if item.cursor.times is not None:
            item.cursor.times = _widen_time_range(item.cursor.times, contents)
        content = contents[0] if contents else None  # only deserializers divide a batch
        is_raw = self._has_deserializers and isinstance(content, RecordBatch) and not content.errors
        self._parts.append(tuple.__new__(_Part, (item, content, is_raw)))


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
