"""The buffer of fetched batches, gaps, divergences and errors, in the order of their arrival.

Gaps and errors wait in line with the batches, so that the user learns of each at its place among the records.
Each item has its cursor's `generation`, by which `Fetcher.pop` drops items from before a seek. `fetcher`
fills the buffer, and `reader` handles the items.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from millpond._core.consumer.cursor import Cursor
from millpond.wire.errors import MillpondError
from millpond.wire.records.batch import Batch
from millpond.wire.records.header import Attributes


class FetchedBatch:
    """A batch with a valid checksum. Its records from `start` on, and before `stop`, are for the user."""

    def __init__(  # noqa: PLR0917 - called for each batch, and keywords are slower
        self, cursor: Cursor, generation: int, session: int, batch: Batch, start: int, stop: int | None
    ) -> None:
        self.cursor = cursor
        self.generation = generation
        self.session = session
        """The id of the session that delivered the batch."""
        self.batch = batch
        self.size_bytes = len(batch.data)
        self.start = start
        header = batch.header
        end = header.base_offset + header.last_offset_delta + 1
        self.next_offset = end if stop is None or stop > end else stop
        """The offset at which reading continues after the batch, or stops inside it."""
        self.is_whole = start <= header.base_offset and self.next_offset == end
        """Whether all records of the batch are for the user."""
        self.leader_epoch = header.leader_epoch if header.leader_epoch >= 0 else None
        """The epoch of the leader that appended the batch, if known."""
        self.unreadable: MillpondError | None = None
        """Why the batch cannot be decoded, if that is already known."""
        self.is_aborted = False
        """Whether the batch's transaction was aborted. Only set for readers of batches as they are stored."""


class FetchedGap(NamedTuple):
    """Reading continues at `resumed_at`, and `skipped` unread records before it are gone.

    `skipped` is 0 if the missing offsets held no visible records, only markers and aborted batches.
    """

    cursor: Cursor
    generation: int
    skipped: int
    resumed_at: int
    is_lost: bool = False
    """False if the log begins at `resumed_at`. True if it begins earlier, and an administrator has given up
    only these records (rule 52).
    """
    leader_epoch: int | None = None
    """The leader epoch that belongs to `resumed_at`, if the broker has reported it."""


class FetchedDivergence(NamedTuple):
    """The log has lost the records from `resumed_at` up to `offset`, which were already fetched. It may have
    other records at those offsets now (rule 3).
    """

    cursor: Cursor
    generation: int
    offset: int
    resumed_at: int


class FetchedError(NamedTuple):
    """An error to be raised after all earlier items. Without a cursor it does not belong to a partition."""

    cursor: Cursor | None
    generation: int
    error: MillpondError


Fetched = FetchedBatch | FetchedGap | FetchedDivergence | FetchedError


class FetchBuffer:
    """A first-in, first-out queue. The credit that `fetcher` grants to brokers bounds its size."""

    def __init__(self) -> None:
        self._items: deque[Fetched] = deque()
        self.bytes = 0
        """The encoded size of all batches."""

    def __len__(self) -> int:
        return len(self._items)

    def push(self, item: Fetched) -> None:
        """Add an item at the end."""
        self._items.append(item)
        if isinstance(item, FetchedBatch):
            self.bytes += item.size_bytes

    def peek(self) -> Fetched | None:
        """Return the oldest item, without removing it."""
        return self._items[0] if self._items else None

    def pop_batch(self) -> FetchedBatch | None:
        """Remove and return the oldest item if it is a batch whose partition was not moved since."""
        item = self._items[0] if self._items else None
        if not isinstance(item, FetchedBatch) or item.generation != item.cursor.generation:
            return None
        self._items.popleft()
        self.bytes -= item.size_bytes
        return item

    def bring_forward(self, cursor: Cursor, records: int) -> None:
        """Move a partition's next items to the front, until they have this many records."""
        moved: list[Fetched] = []
        passed: list[Fetched] = []
        while self._items and records > 0:
            item = self._items.popleft()
            (moved if item.cursor is cursor else passed).append(item)
            if (
                item.cursor is cursor
                and isinstance(item, FetchedBatch)
                and item.generation == cursor.generation
            ):
                is_marker = item.batch.header.attributes & Attributes.CONTROL
                records -= 0 if is_marker else item.batch.header.record_count
        self._items.extendleft(reversed(moved + passed))

    def has_stale_next(self) -> bool:
        """Whether the oldest item's partition was moved or removed since the item was fetched."""
        item = self._items[0] if self._items else None
        return item is not None and item.cursor is not None and item.generation != item.cursor.generation

    def pop(self) -> Fetched | None:
        """Remove and return the oldest item, even if its partition was moved by a seek since."""
        if not self._items:
            return None
        item = self._items.popleft()
        if isinstance(item, FetchedBatch):
            self.bytes -= item.size_bytes
            assert self.bytes >= 0, "every batch was counted when it was added"
        return item
