"""The buffer of fetched batches, gaps, divergences and errors, in the order of their arrival."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from millpond._core.consumer.cursor import Cursor
from millpond.wire.batch import Batch
from millpond.wire.errors import MillpondError


class FetchedBatch(NamedTuple):
    """A batch with a valid checksum. Its records from `start` on, and before `stop`, are for the user."""

    cursor: Cursor
    generation: int
    session: int
    batch: Batch
    start: int
    stop: int | None
    unreadable: MillpondError | None = None
    """Why the batch cannot be decoded, if that is already known."""
    is_aborted: bool = False
    """Only readers of batches as they are stored are told."""

    @property
    def next_offset(self) -> int:
        """The offset after the batch, at which reading continues."""
        end = self.batch.header.next_offset
        return end if self.stop is None else min(end, self.stop)

    @property
    def leader_epoch(self) -> int | None:
        """The epoch of the leader that appended the batch, if known."""
        epoch = self.batch.header.leader_epoch
        return epoch if epoch >= 0 else None


class FetchedGap(NamedTuple):
    """The log begins at `resumed_at`, and `skipped` unread records are gone (0: only markers are)."""

    cursor: Cursor
    generation: int
    skipped: int
    resumed_at: int
    is_lost: bool = False
    """The log begins earlier, and only these records were given up (rule 52)."""
    leader_epoch: int | None = None
    """The epoch that belongs to `resumed_at`, if the broker has told it."""


class FetchedDivergence(NamedTuple):
    """The log has lost the records from `resumed_at` to `offset`, which were already read. It may have other
    records there now.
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
            self.bytes += len(item.batch.data)

    def pop(self) -> Fetched | None:
        """Remove and return the oldest item, even if its partition was moved by a seek since."""
        if not self._items:
            return None
        item = self._items.popleft()
        if isinstance(item, FetchedBatch):
            self.bytes -= len(item.batch.data)
            assert self.bytes >= 0, "every batch was counted when it was added"
        return item
