"""A fetcher that hands out encoded batches by partition, for gateways.

A gateway's clients request a few partitions at a time, at offsets of their choice. The next request usually
continues where the last one ended, so subscriptions are kept open, and fetch ahead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import Final

from millpond._core.consumer.cursor import Cursor, FetchedPart
from millpond._core.consumer.fetch_buffer import FetchBuffer, Fetched, FetchedBatch, FetchedError, FetchedGap
from millpond._core.consumer.fetcher import Fetcher
from millpond.wire.errors import MillpondError
from millpond.wire.records.batch import Batch
from millpond.wire.records.header import Attributes, BatchHeader
from millpond.wire.records.record import TopicPartition

EMPTY_BATCHES_MAX: Final = 1000
"""The most batches without records that are held back to be handed out with the records behind them. There is
a limit because they take room in the buffer.
"""


def is_hole(batch: Batch) -> bool:
    """Whether a batch only covers offsets: it has no records, and is not the marker of a transaction."""
    marker = Attributes.CONTROL | Attributes.TRANSACTIONAL
    return not batch.header.record_count and batch.header.attributes & marker != marker


class PartitionBuffer(FetchBuffer):
    """A fetch buffer with one queue per partition."""

    def __init__(self) -> None:
        super().__init__()
        self._by_cursor: dict[Cursor, deque[Fetched]] = {}
        self.failed: MillpondError | None = None
        """An error that belongs to no partition."""

    def __len__(self) -> int:
        return sum(map(len, self._by_cursor.values()))

    def push(self, item: Fetched) -> None:
        if item.cursor is None:
            assert isinstance(item, FetchedError), "all others belong to a partition"
            self.failed = item.error
            return
        if isinstance(item, FetchedGap):
            # Such a gap had only markers and aborted batches. A gap in the records arrives as an error,
            # because of `on_gap`.
            return
        self._by_cursor.setdefault(item.cursor, deque()).append(item)
        if isinstance(item, FetchedBatch):
            self.bytes += len(item.batch.data)

    def of(self, cursor: Cursor) -> Collection[Fetched]:
        """The buffered items of a partition."""
        return self._by_cursor.get(cursor, ())

    def take(self, cursor: Cursor) -> Fetched:
        """Remove and return the oldest item of a partition. There must be one."""
        items = self._by_cursor[cursor]
        item = items.popleft()
        if not items:
            del self._by_cursor[cursor]
        if isinstance(item, FetchedBatch):
            self.bytes -= len(item.batch.data)
        return item


class PartitionFetcher(Fetcher):
    """Fetches batches for a gateway. Call `want` for each partition, then `take`, and periodically
    `drop_unwanted`.
    """

    buffer: PartitionBuffer

    def __init__(
        self, *, buffer_bytes: int, jitter: Callable[[], float], skips_holes: bool = False, rack: str = ""
    ) -> None:
        """`skips_holes`: hand out batches without records together with what follows them. `rack`: as for
        `Fetcher`.
        """
        super().__init__(buffer_bytes=buffer_bytes, on_gap="raise", jitter=jitter, rack=rack)
        self.buffer = PartitionBuffer()
        self._skips_holes: Final = skips_holes
        self._buffer_limit: Final = buffer_bytes
        self._wanted_at: dict[TopicPartition, float] = {}
        self._client_epochs: dict[TopicPartition, int | None] = {}

    def want(
        self, key: TopicPartition, topic_id: bytes, offset: int, now: float, client_epoch: int | None = None
    ) -> bool:
        """Read a partition from an offset on. Returns whether that changes a subscription.

        `client_epoch`: the leader epoch that the gateway's client knows. When it changes, what was read ahead
        is dropped. The client has checked its position against the new epoch by then, so it would not notice
        if the buffer had records that the log has lost since.
        """
        cursor = self.cursors.get(key)
        if cursor is not None and (cursor.topic_id != topic_id or self._client_epochs[key] != client_epoch):
            self.remove(key)
            cursor = None
        self._wanted_at[key] = now
        self._client_epochs[key] = client_epoch
        if cursor is None:
            self.add(key, topic_id, offset)
            return True
        if cursor.next_offset == offset:
            return False
        self._drop_buffered(cursor)
        self.seek(key, offset)
        return True

    def remove(self, key: TopicPartition) -> None:
        self._drop_buffered(self.cursors[key])
        self._wanted_at.pop(key, None)
        self._client_epochs.pop(key, None)
        super().remove(key)

    def _drop_buffered(self, cursor: Cursor) -> None:
        while self.buffer.of(cursor):
            self._take_from_buffer(cursor)

    def _take_from_buffer(self, cursor: Cursor) -> Fetched:
        item = self.buffer.take(cursor)
        if isinstance(item, FetchedBatch):
            session = self.sessions.get(item.session)
            if session is not None:
                session.buffered_bytes -= len(item.batch.data)
        return item

    def ready_bytes(self, key: TopicPartition) -> int | None:
        """How many bytes `take` would return without a limit. None: it would raise an error."""
        cursor = self.cursors.get(key)
        size = 0
        for item in () if cursor is None else self.buffer.of(cursor):
            if not isinstance(item, FetchedBatch):
                return size or None
            size += len(item.batch.data)
        return 0 if cursor is not None and self._is_inside_hole(cursor) else size

    def _is_inside_hole(self, cursor: Cursor) -> bool:
        """Whether only batches without records have arrived, and more are on their way."""
        items = self.buffer.of(cursor)
        if (
            not self._skips_holes
            or cursor.fetch_offset >= cursor.high_watermark
            or len(items) > EMPTY_BATCHES_MAX
        ):
            return False
        return all(isinstance(item, FetchedBatch) and is_hole(item.batch) for item in items)

    def take(self, key: TopicPartition, bytes_max: int, aborted: set[int] | None = None) -> list[Batch]:
        """Return the next batches of a partition, up to `bytes_max` but at least one; none if nothing has
        arrived yet. The base offsets of aborted ones are added to `aborted`.

        Raises the error that prevents further reading.
        """
        cursor = self.cursors[key]
        batches: list[Batch] = []
        if self._is_inside_hole(cursor):
            return batches
        has_enough = False
        while items := self.buffer.of(cursor):
            item = next(iter(items))
            if not isinstance(item, FetchedBatch):
                if batches:
                    break  # the next call handles this item
                self._resubscribe(cursor)
                if isinstance(item, FetchedError):
                    raise item.error
                # The log has lost what was read, and now has other records there. The client detects that
                # from the leader epochs; here it just gets what it asks for.
                cursor.fetched_epoch = cursor.read_epoch = None
                break
            if item.unreadable is not None and not batches:
                self._resubscribe(cursor)
                raise item.unreadable
            size = len(item.batch.data)
            if item.unreadable is not None or (has_enough and size > bytes_max):
                break
            bytes_max -= size
            self._take_from_buffer(cursor)
            batches.append(item.batch)
            has_enough = has_enough or not (self._skips_holes and is_hole(item.batch))
            if item.is_aborted and aborted is not None:
                aborted.add(item.batch.header.base_offset)
            cursor.next_offset = item.next_offset
        return batches

    def _resubscribe(self, cursor: Cursor) -> None:
        """Subscribe to a partition again, at its current position."""
        self._drop_buffered(cursor)
        self.seek(cursor.key, cursor.next_offset)
        self.replan = True

    def drop_unwanted(self, wanted: Collection[TopicPartition], since: float) -> None:
        """Stop reading partitions that were last requested before `since`. If the buffer is half full, also
        stop those with buffered data, to make room. Partitions in `wanted` are always kept.
        """
        is_full = self.buffer.bytes >= self._buffer_limit // 2
        for key, at in list(self._wanted_at.items()):
            if key not in wanted and (at < since or (is_full and self.ready_bytes(key))):
                self.remove(key)

    def _skip_lost_records(self, cursor: Cursor, header: BatchHeader, part: FetchedPart) -> bool:
        """Hand out the empty batch that stands for lost records, instead of raising an error. An error would
        make Kafka's clients start over, or skip to the end.
        """
        return True
