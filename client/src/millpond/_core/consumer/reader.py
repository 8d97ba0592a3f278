"""Hands out the records of decoded batches in order, and keeps the consumer's positions.

The position of a partition is the first record that the user has not got yet, whether records are read one by
one, polled, or as batches. The *current batch* is the one from which the user took a record last.

For iteration, `load_ready` decodes the buffered batches in one loop, straight to one list of records, so that
small batches share the cost of a request. These batches stay queued, and change no position, until the user
takes their first record. Iteration deserializes each record only when it is taken: a model that is freed
before the next one is created costs half as much, in garbage collection and cache misses.

`millpond.consumer` takes the records. In a group, `assignment` reads the positions to decide what to commit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetch_buffer import FetchedBatch, FetchedDivergence, FetchedError, FetchedGap
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.record_batch import (
    Form,
    Reading,
    RecordBatch,
    Records,
    Refused,
    as_batch,
    decode_fetched,
    deserialize_batch,
    deserialize_record,
    stamped_in,
    without_skipped,
)
from millpond._serde.serdes import is_stateless
from millpond.wire.errors import DeserializationError, MillpondError
from millpond.wire.records.batch import declared_body_bytes
from millpond.wire.records.header import Attributes
from millpond.wire.records.record import BadRecord, Record

K = TypeVar("K")
V = TypeVar("V")

READY_RECORDS: Final = 256
READY_BYTES: Final = 256 << 10
"""`load_ready` adds no batch once it has this many records, or uncompressed bytes. More would delay the first
record, and save little.
"""
SMALL_RECORDS: Final = 256
SMALL_BYTES: Final = 64 << 10
"""`take` joins consecutive batches that are below both sizes, since each batch has a fixed cost."""
JOINED_RECORDS: Final = 1000
JOINED_BYTES: Final = 1 << 20
"""A joined batch grows no further once it has this many records, or uncompressed bytes."""


@dataclass(slots=True)
class _Part:
    """A decoded batch, or a piece of one that bad records divide."""

    source: FetchedBatch
    content: Records | Refused
    """Empty if nothing of the batch is for the user, as with a transaction's marker."""
    next_offset: int
    is_raw: bool
    """Whether the deserializers have yet to be applied."""

    @property
    def record_count(self) -> int:
        """The number of records that the user will get from this part."""
        is_current = self.source.generation == self.source.cursor.generation
        return len(self.content) if is_current and not isinstance(self.content, Refused) else 0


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
        self._has_deserializers = reading.decode_key is not None or reading.decode_value is not None
        self._iterates_raw = True
        self._on_gap = on_gap
        self._on_divergence = on_divergence
        self.on_batch: Callable[[Records], None] | None = None
        """Called once with each batch that is reached. For appended batches, `catch_up` calls it."""
        self.passes_over: Callable[[FetchedBatch], bool] | None = None
        """If set, a batch for which this returns True is skipped (rule 61)."""
        self._current: _Part | None = None
        """The current batch. Its cursor's `next_offset` moves only when the reader leaves it."""
        self._source: FetchedBatch | None = None
        """The batch that was reported to `on_batch` last."""
        self._batch_end = 0
        """The index in `records` after the current batch. Later records are those of the first `_parts`."""
        self._cursor: Cursor | None = None
        """The cursor of the part that was reached last."""
        self._parts: deque[_Part] = deque()
        """The decoded parts after the current batch. Those from before a seek are dropped when reached."""
        self.loaded_cursors: list[Cursor] = []
        """The cursors of the batches that `load_ready` has appended to `records`."""
        self.past_deleted: dict[Cursor, None] = {}
        """In a group: the cursors that have passed deleted records, until `assignment` has finished those.
        The group may have failed on one, and that lasts until a commit passes it (rule G15).
        """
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
            self._batch_end += len(self._advance(self._parts.popleft()))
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
        form: Form = "columns" if self._has_deserializers and not keeps_raw else "list"
        batch = self._next_batch(now, form, keeps_raw=keeps_raw)
        if batch is None:
            return False
        self.records = batch if isinstance(batch, list) else batch.records()
        self._batch_end = len(self.records)
        return True

    def load_ready(self, now: float) -> bool:
        """As `load`, and append the batches that follow, up to anything else, such as an error or a gap."""
        if not self.load(now, keeps_raw=self._iterates_raw):
            return False
        if self.is_raw != self._has_deserializers:
            return True  # the following batches are not deserialized yet
        records, parts, loaded = self.records, self._parts, self.loaded_cursors
        size_bytes = 0
        while len(records) < READY_RECORDS and size_bytes < READY_BYTES:
            if len(loaded) == len(parts):
                if (item := self._fetcher.pop_batch()) is None:
                    break
                self._decode(item, "list")
            part = parts[len(loaded)]
            source = part.source
            is_current = source.generation == source.cursor.generation
            if not (is_current and isinstance(part.content, list) and part.content):
                break
            records += part.content
            loaded.append(source.cursor)
            size_bytes += declared_body_bytes(source.batch)
        return True

    def read_ahead(self, records_min: int, missing: int) -> int:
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
            if (item := self._fetcher.pop_batch()) is None:
                break
            self._decode(item, "columns" if self._has_deserializers else "list")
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
        """Return the next batch, or the rest of the current one. None if no batch is ready. Small batches
        that follow each other in the buffer are returned as one.

        Errors are raised at their place among the records. After a DeserializationError, the position is past
        the bad record.
        """
        form: Form = "columns" if self._has_deserializers else "packed"
        batch = self._next_batch(now, form, keeps_raw=False, joins=True)
        if batch is None or (part := self._current) is None:
            return None
        part.source.cursor.loaded_to = part.next_offset
        return as_batch(batch, part.next_offset)

    def _next_batch(self, now: float, form: Form, *, keeps_raw: bool, joins: bool = False) -> Records | None:
        if self._deferred_error is not None:
            error = self._deferred_error
            self._deferred_error = None
            self._deferred_cursor = None
            raise error
        if self.records or self._current is not None:
            self._unload()
        parts = self._parts
        while parts or self._unpack_next(now, form, joins=joins):
            if not parts:
                continue  # it was a gap or a divergence
            part = parts[0]
            source = part.source
            if source.generation != source.cursor.generation:
                parts.popleft()
            elif part.is_raw and not keeps_raw:
                assert not isinstance(part.content, Refused), "only records are raw"
                self._reach(source, part.content)
                pieces = deserialize_batch(as_batch(part.content, part.next_offset), self._reading)
                parts.popleft()
                parts.extendleft(
                    _Part(source, each, each.next_offset, is_raw=False) for each in reversed(pieces)
                )
            elif batch := self._advance(parts.popleft()):
                return batch
        return None

    def _unload(self) -> None:
        """Empty `records`. The rest of the current batch becomes the next part."""
        self.unload_later_batches()
        if (part := self._current) is not None:
            self._current = None
            part.content = rest = self.records[self.at :]
            part.source.cursor.next_offset = rest[0].offset if rest else part.next_offset
            if rest:
                self._parts.appendleft(part)
        self.records = []
        self.at = self._batch_end = 0

    def _advance(self, part: _Part) -> Records:
        """Make a part the current batch, and return its records. Raises the error of a bad record."""
        if (finished := self._current) is not None:
            finished.source.cursor.next_offset = finished.next_offset
            self._current = None
        source, content = part.source, part.content
        self.is_raw = part.is_raw
        cursor = self._cursor = source.cursor
        cursor.read_epoch = source.leader_epoch
        if isinstance(content, Refused):
            self._error_cursor = cursor
            self._position_before_error = cursor.next_offset
            cursor.next_offset = cursor.loaded_to = part.next_offset
            raise content.error
        if content:
            self._reach(source, content)
            cursor.loaded_to = (content[-1].offset if isinstance(content, list) else content.offsets[-1]) + 1
            self._current = part
        else:
            cursor.next_offset = part.next_offset
            if not source.batch.header.attributes & Attributes.CONTROL:
                self._note_deleted(cursor)
        return content

    def _note_deleted(self, cursor: Cursor) -> None:
        if self._fetcher.group is not None:
            self.past_deleted[cursor] = None

    def _reach(self, source: FetchedBatch, batch: Records) -> None:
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
            if self._current is not None:
                return self._current.next_offset
        return cursor.next_offset

    def moved(self, cursor: Cursor) -> None:
        """Drop the remaining records of a partition after a seek."""
        assert not self.loaded_cursors, "later batches were unloaded before the cursor moved"
        if cursor is self._deferred_cursor:
            self._deferred_error = self._deferred_cursor = None
        if cursor is self._cursor:
            self.records = []
            self.at = self._batch_end = 0
            self._current = self._cursor = None

    def pause(self, cursor: Cursor) -> None:
        """Deliver no more records of a partition. Records that the program has received are not affected."""
        self.unload_later_batches()
        self._fetcher.pause(cursor.key, self.position(cursor))
        if cursor is self._cursor:
            self.records = self.records[: self.at]
            self._batch_end = len(self.records)
            self._current = None

    def _unpack_next(self, now: float, form: Form, *, joins: bool) -> bool:
        """Handle the fetcher's next item: decode a batch into `_parts`, pass a gap or a divergence, or raise
        an error. Returns False if the buffer is empty.
        """
        item: Any = self._fetcher.pop(now)
        if item is None:
            return False
        if isinstance(item, FetchedBatch):
            if joins and _is_small(item) and self._is_joinable_with(item):
                self._decode_joined(item)
            else:
                self._decode(item, form)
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
                self._note_deleted(item.cursor)
                self._on_gap(item)
            return True
        assert isinstance(item, FetchedDivergence), "there are four kinds of items"
        item.cursor.next_offset = item.resumed_at
        item.cursor.lost = range(item.resumed_at, item.offset)
        self.losses += 1
        self._on_divergence(item)
        return True

    def _is_joinable_with(self, first: FetchedBatch) -> bool:
        """Whether the buffer's next item is a small batch from the same partition and leader."""
        item = self._fetcher.buffer.peek()
        if not isinstance(item, FetchedBatch) or item.cursor is not first.cursor:
            return False
        return item.leader_epoch == first.leader_epoch and _is_small(item)

    def _decode_joined(self, first: FetchedBatch) -> None:
        """Add one part with the records of this batch and of the joinable ones after it. A batch that cannot
        be decoded ends the part, and gets its own.
        """
        joined = _Part(first, records := list[Record[Any, Any]](), first.next_offset, is_raw=False)
        item: FetchedBatch | None = first
        size_bytes = 0
        while item is not None:
            self._decode(item, "list")
            if not isinstance(content := self._parts[-1].content, list):
                break
            joined.is_raw |= self._parts.pop().is_raw
            joined.next_offset = item.next_offset
            records += content
            size_bytes += declared_body_bytes(item.batch) if content else item.size_bytes
            has_room = len(records) < JOINED_RECORDS and size_bytes < JOINED_BYTES
            item = self._fetcher.pop_batch() if has_room and self._is_joinable_with(first) else None
        if item is not first:
            self._parts.appendleft(joined)

    def _decode(self, item: FetchedBatch, form: Form) -> None:
        """Add one part to `_parts`."""
        is_skipped = self.passes_over is not None and self.passes_over(item)
        content = [] if is_skipped else decode_fetched(item, self._reading, form)
        if item.cursor.wanted_times is not None:
            content = stamped_in(item.cursor.wanted_times, content)
        if item.cursor.skips:
            content = without_skipped(item.cursor.skips, item, content)
        if item.cursor.times is not None:
            item.cursor.times = _widen_time_range(item.cursor.times, content)
        is_raw = self._has_deserializers and _has_good_records(content)
        self._parts.append(_Part(item, content, item.next_offset, is_raw))


def _is_small(item: FetchedBatch) -> bool:
    return item.batch.header.record_count < SMALL_RECORDS and item.size_bytes < SMALL_BYTES


def _has_good_records(content: Records | Refused) -> bool:
    if isinstance(content, list):
        return bool(content)
    return isinstance(content, RecordBatch) and not content.errors


def _widen_time_range(times: range, content: Records | Refused) -> range:
    """The smallest range that covers `times` and the timestamps of the content."""
    timestamps = [times[0], times[-1]] if times else []
    if isinstance(content, RecordBatch):
        timestamps += content.timestamps
    elif isinstance(content, Refused):
        timestamps.append(content.error.record.timestamp)
    else:
        timestamps += [record.timestamp for record in content]
    if not timestamps:
        return times
    return range(min(timestamps), max(timestamps) + 1)
