"""The idempotency keys that a partition remembers (rule 71).

A key is known here by the producer id that was made from it. Keys are kept in *blocks* of sorted arrays.
Nothing is hashed, so no table is ever rebuilt: a stored block is ready as soon as it is read.

Keys are forgotten in the order of their offsets. The *window* is how far back every key is still remembered.
It is a day, unless keys were *lost*: dropped early to make room, or never seen by this replica.

`producer_state` adds and finds keys, `replication.idempotency` expires them, and `storage.producer_files`
stores them.
"""

from __future__ import annotations

import heapq
import struct
import sys
from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from copy import copy
from typing import Any, Final, NamedTuple

WINDOW_MS: Final = 24 * 3600 * 1000
"""How long a key is promised to last."""
KEYS_MIN: Final = 1000
"""No setting leaves a partition fewer keys, since a client's own retries depend on them as well."""
KEYS_KEPT: Final = 20_000
"""This many of the latest keys do not expire: an MQTT client may repeat a message after weeks."""
KEYS_MAX: Final = 10_000_000
"""The most that a topic can ask for. It also bounds a log that is opened before its topic is known."""
BLOCK_KEYS_MIN: Final = 1 << 10
BLOCK_KEYS_MAX: Final = 1 << 15
"""Blocks must be few, since a look-up searches each, and small, since a snapshot copies the last one. Between
the two limits, a block is full with a third of all keys, since memory is freed in whole blocks.
"""
KEY_BYTES: Final = 36
"""What a key takes in the columns of a block."""
MARK_MS: Final = 600_000
"""How often `expire` notes the time for new keys. Keys outlast their day by up to this much."""
_EXPORT_HEAD: Final = struct.Struct("<qq")
"""The offset below which the fetching replica still lacks keys, and the time of the latest key that the
source has lost, or -1.
"""


class KeyedBatch(NamedTuple):
    """A batch that was written with an idempotency key."""

    epoch: int
    first_sequence: int
    last_sequence: int
    base_offset: int
    timestamp: int


class _Mark(NamedTuple):
    """Says that all keys below an offset were here at a time."""

    offset: int
    time_ms: int


class KeyBlock:
    """Consecutive keyed batches, in columns.

    `ids` is sorted. The other columns are in the order of the log, and `places` has the index in them for
    each of the `ids`.
    """

    def __init__(self) -> None:
        self.ids = array("q")
        self.places = array("H")
        self.offsets = array("q")
        self.times = array("q")
        self._fields = (array("h"), array("i"), array("i"), self.offsets, self.times)  # of `KeyedBatch`
        self.checksum: int | None = None
        """The checksum of `to_bytes`, once whoever stores the block has computed it."""

    def __len__(self) -> int:
        return len(self.ids)

    def add(self, producer_id: int, batch: KeyedBatch) -> None:
        """Add the next batch of the log. Among the batches with one id, the latest comes first in `ids`."""
        at = bisect_left(self.ids, producer_id)
        self.places.insert(at, len(self.ids))
        self.ids.insert(at, producer_id)
        for column, value in zip(self._fields, batch, strict=True):
            column.append(value)
        self.checksum = None

    def batch(self, place: int) -> KeyedBatch:
        """Return the batch that was added after `place` others."""
        return KeyedBatch._make([column[place] for column in self._fields])

    def part(self, first: int, end: int) -> KeyBlock:
        """Return a new block with the batches from place `first` up to `end`. No batch may be added
        meanwhile.
        """
        block = KeyBlock()
        for producer_id, place in zip(self.ids, self.places, strict=True):
            if first <= place < end:
                block.ids.append(producer_id)
                block.places.append(place - first)
        for column, whole in zip(block._fields, self._fields, strict=True):
            column.extend(whole[first:end])
        return block

    def to_bytes(self) -> bytes:
        """Return the columns one after the other, little-endian."""
        return b"".join(map(_little_endian, (self.ids, self.places, *self._fields)))

    @classmethod
    def from_bytes(cls, data: bytes) -> KeyBlock:
        """Return the block of `to_bytes`."""
        block = cls()
        count = len(data) // KEY_BYTES
        at = 0
        for column in (block.ids, block.places, *block._fields):
            end = at + count * column.itemsize
            column.extend(_little_endian(array(column.typecode, data[at:end])))
            at = end
        return block


def _little_endian(column: array[int]) -> array[int]:
    if sys.byteorder == "big":
        column = column[:]
        column.byteswap()
    return column


class IdempotencyKeys:
    """The keyed batches of a log from some offset on. They must be added in the order of their offsets."""

    def __init__(self) -> None:
        self.blocks: list[KeyBlock] = []
        """Oldest first. Each block has at least one key that is remembered, and only the last block
        changes.
        """
        self.count = 0
        """How many keys are remembered."""
        self.clock_ms = 0
        """The present time, while batches are added as they are sent. 0 while older ones are copied or
        replayed.
        """
        self.lacks_below = 0
        """This replica has not seen the batches below this offset. They may have had keys."""
        self.is_owed = False
        """Whether those batches are known to have had keys."""
        self.begins_ms: int | None = None
        """While batches are lacking: the time since which this replica has seen all batches."""
        # The latest `clock_ms`. No further batch is dated earlier.
        self._floor_ms = 0
        # Without the clock, the time of a key is guessed from timestamps, which may lie in the future. This
        # mark is an upper bound for such guesses.
        self._ceiling = _Mark(0, 0)
        # Whether any time was guessed since `_ceiling` was set.
        self._has_guessed = True
        # How many keys at the start of the first block are forgotten.
        self._forgotten = 0
        # The time of the latest key that was lost, or None.
        self._displaced_ms: int | None = None
        # The marks by which keys expire, oldest first. They span a day at most.
        self._marks: list[_Mark] = []

    @property
    def size_bytes(self) -> int:
        """The memory that the blocks take."""
        return (self.count + self._forgotten) * KEY_BYTES

    @property
    def first_offset(self) -> int | None:
        """The offset from which all keys are remembered, or None if there are none."""
        if not self.blocks:
            return None
        return self.blocks[0].offsets[self._forgotten]

    def add(self, producer_id: int, batch: KeyedBatch) -> None:
        """Remember a batch."""
        block_keys_max = min(max(self.count // 3, BLOCK_KEYS_MIN), BLOCK_KEYS_MAX)
        if not self.blocks or len(self.blocks[-1]) >= block_keys_max:
            self.keep_latest(KEYS_MAX)
            self.blocks.append(KeyBlock())
        self.blocks[-1].add(producer_id, batch)
        self.count += 1

    def time_for(self, timestamp: int) -> int:
        """Return the time to note for the next batch. The `timestamp` counts only while there is no
        `clock_ms`.
        """
        self._has_guessed |= not self.clock_ms
        return self.clock_ms or max(timestamp, self._floor_ms)

    def note_time(self, now_ms: int, *, is_current: bool) -> None:
        """Take the present time, and correct times that lie in the future. `is_current` means that batches
        now come as they are sent, so that the clock can date them.
        """
        self.clock_ms = now_ms if is_current else 0
        self._floor_ms = self.clock_ms or self._floor_ms
        if self._has_guessed and self.blocks:
            self._ceiling = _Mark(self.blocks[-1].offsets[-1] + 1, now_ms)
            self._has_guessed = False
        if self._displaced_ms:
            self._displaced_ms = min(self._displaced_ms, now_ms)
        if self.is_owed or self.begins_ms:
            self.begins_ms = min(self.begins_ms or now_ms, now_ms)

    def note_lost(self, at_ms: int) -> None:
        """Note that a key of this time is no longer known."""
        self._displaced_ms = max(self._displaced_ms or 0, at_ms)

    @property
    def is_blank(self) -> bool:
        """Whether there is nothing to store."""
        if self.blocks or self.lacks_below:
            return False
        return self._displaced_ms is None

    @property
    def is_incomplete(self) -> bool:
        """Whether the log uses keys, and those of its first batches are lacking."""
        uses_keys = self.is_owed or self.count > 0
        return uses_keys and self.lacks_below > 0

    def matter_below(self, offset: int) -> bool:
        """Whether a replica that lacks the keys below an offset would miss any, or overrate its window."""
        if offset <= 0:
            return False
        first = self.first_offset
        if first is not None and first < offset:
            return True
        return self.is_incomplete or self._displaced_ms is not None

    def lack_nothing(self) -> None:
        """Note that there are no earlier keys to get."""
        self.lacks_below = 0
        self.is_owed = False
        self.begins_ms = None

    def export_below(self, below: int) -> bytes:
        """Return the latest block of keys below an offset, for `merge_fetched`. It takes some
        milliseconds.
        """
        part = KeyBlock()
        still_lacking = min(self.lacks_below, below)
        first = self.first_offset
        if first is not None and first < below:
            block = next(candidate for candidate in reversed(self.blocks) if candidate.offsets[0] < below)
            part = block.part(bisect_left(block.offsets, first), bisect_left(block.offsets, below))
            if block is not self.blocks[0]:
                still_lacking = part.offsets[0]
        lost_ms = -1 if self._displaced_ms is None else self._displaced_ms
        return _EXPORT_HEAD.pack(still_lacking, lost_ms) + part.to_bytes()

    def merge_fetched(self, exported: bytes) -> bool:
        """Take what another replica has exported below `lacks_below`. Return whether less is lacking now.
        Raises ValueError if it does not fit.
        """
        if len(exported) % KEY_BYTES != _EXPORT_HEAD.size:
            raise ValueError(f"fetched keys cannot have {len(exported)} bytes")
        still_lacking, lost_ms = _EXPORT_HEAD.unpack_from(exported)
        block = KeyBlock.from_bytes(exported[_EXPORT_HEAD.size :])
        is_in_range = not block or still_lacking <= block.offsets[0] <= block.offsets[-1] < self.lacks_below
        if still_lacking < 0 or not is_in_range:
            raise ValueError(f"the fetched keys are not between {still_lacking} and {self.lacks_below}")
        if still_lacking >= self.lacks_below:
            return False
        if block:
            self.blocks.insert(0, block)
            self.count += len(block)
        if lost_ms >= 0:
            self.note_lost(lost_ms)
        self.lacks_below = still_lacking
        self._has_guessed = True
        if not still_lacking:
            self.lack_nothing()
        return True

    def find(self, producer_id: int) -> Iterator[KeyedBatch]:
        """Yield the batches of a key, the latest first."""
        for block in reversed(self.blocks):
            ids = block.ids
            at = bisect_left(ids, producer_id)
            while at < len(ids) and ids[at] == producer_id:
                if block is self.blocks[0] and block.places[at] < self._forgotten:
                    return
                yield block.batch(block.places[at])
                at += 1

    def latest(self, count: int) -> Iterator[tuple[int, KeyedBatch]]:
        """Yield the last `count` batches with their ids. Among the batches with one id, the latest comes
        first.
        """
        remaining = min(count, self.count)
        for block in reversed(self.blocks):
            if remaining <= 0:
                return
            first = len(block) - remaining
            for producer_id, place in zip(block.ids, block.places, strict=True):
                if place >= first:
                    yield producer_id, block.batch(place)
            remaining -= len(block)

    def window_ms(self, now_ms: int) -> int:
        """Return how far back every key is remembered, up to a day."""
        lost_times_ms = []
        if self._displaced_ms is not None:
            lost_times_ms.append(self._displaced_ms)
        if self.is_incomplete:
            lost_times_ms.append(self.begins_ms or now_ms)
        if not lost_times_ms:
            return WINDOW_MS
        return min(max(now_ms - max(lost_times_ms), 0), WINDOW_MS)

    def keep_latest(self, count: int) -> None:
        """Forget the oldest keys beyond this number. They count as lost."""
        if self.count > count:
            self._forget(self.count - count - 1)  # all but the latest of them, whose time is needed
            latest_lost = self.blocks[0].batch(self._forgotten)
            lost_ms = latest_lost.timestamp
            if latest_lost.base_offset < self._ceiling.offset:
                lost_ms = min(lost_ms, self._ceiling.time_ms)
            self.note_lost(lost_ms)
            self._forget(1)

    def free_block(self) -> bool:
        """Forget the oldest block, unless fewer than KEYS_MIN would be left. Return whether it is gone."""
        remaining = 0
        if self.blocks:
            remaining = self.count + self._forgotten - len(self.blocks[0])
        if remaining < KEYS_MIN:
            return False
        self.keep_latest(remaining)
        return True

    def expire(self, now_ms: int) -> None:
        """Forget the keys that were already here when this was called more than a day ago, down to KEYS_KEPT.
        Call it regularly, since it also notes the time for new keys.
        """
        marks = self._marks
        while marks and marks[-1].time_ms > now_ms:  # the clock was put back
            marks.pop()
        while marks and now_ms - marks[0].time_ms > WINDOW_MS:
            self._forget_before(marks.pop(0).offset, KEYS_KEPT)
        if not self.blocks:
            return
        end = self.blocks[-1].offsets[-1] + 1
        if marks:
            has_new_keys = end > marks[-1].offset
            if not has_new_keys or now_ms - marks[-1].time_ms < MARK_MS:
                return
        marks.append(_Mark(end, now_ms))

    def _forget_before(self, offset: int, keep: int = 0) -> None:
        """Forget the keys below an offset, but leave at least `keep` keys."""
        below = sum(bisect_left(block.offsets, offset) for block in self.blocks)
        self._forget(max(min(below - self._forgotten, self.count - keep), 0))

    def _forget(self, count: int) -> None:
        """Forget the oldest `count` keys, and drop the blocks that have no others."""
        if count and self.lacks_below:
            self.lack_nothing()  # the keys that are lacking are older, and would have gone first
        self.count -= count
        self._forgotten += count
        while self.blocks and self._forgotten >= len(self.blocks[0]):
            self._forgotten -= len(self.blocks.pop(0))

    def frozen(self) -> IdempotencyKeys:
        """Return a copy for another thread to read. It shares the blocks that no longer change."""
        frozen = copy(self)
        frozen.blocks = self.blocks[:-1] + [KeyBlock.from_bytes(last.to_bytes()) for last in self.blocks[-1:]]
        frozen._marks = self._marks.copy()  # noqa: SLF001 - of this class
        return frozen

    def snapshot(self) -> dict[str, Any]:
        """Return all but the blocks as plain values."""
        return {
            "start": self.first_offset or 0,
            "displaced_ms": self._displaced_ms,
            "marks": self._marks,
            "begins_ms": self.begins_ms,
            "lacks_below": self.lacks_below,
            "is_owed": self.is_owed,
            "floor_ms": self._floor_ms,
        }

    @classmethod
    def restore(cls, snapshot: dict[str, Any], blocks: Sequence[KeyBlock]) -> IdempotencyKeys:
        """Return the keys of a snapshot and its blocks, which may have lost some."""
        keys = cls()
        keys.blocks = list(filter(None, blocks))
        keys.count = sum(map(len, blocks))
        keys._displaced_ms = snapshot["displaced_ms"]
        keys._marks = list(map(_Mark._make, snapshot["marks"]))
        keys.begins_ms = snapshot.get("begins_ms")
        keys._floor_ms = snapshot.get("floor_ms", 0)
        keys.lacks_below = snapshot.get("lacks_below", 0)
        keys.is_owed = snapshot.get("is_owed", False)
        keys._forget_before(snapshot["start"])
        return keys


def share_memory(tables: Sequence[IdempotencyKeys], bytes_max: int) -> None:
    """Take blocks from the largest tables until all fit into `bytes_max`, or none has any to spare."""
    excess = sum(table.size_bytes for table in tables) - bytes_max
    if excess <= 0:
        return
    # A sorted list is a heap. The sizes are negated, so that the largest comes first.
    largest = sorted((-table.size_bytes, number) for number, table in enumerate(tables))
    while excess > 0 and largest:
        _, number = heapq.heappop(largest)
        before = tables[number].size_bytes
        if tables[number].free_block():
            excess -= before - tables[number].size_bytes
            heapq.heappush(largest, (-tables[number].size_bytes, number))
