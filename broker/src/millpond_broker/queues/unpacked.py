"""A cache of the large batches from which a broker has lately leased single messages.

With it, such a batch is read and decoded only once. A lease gets a *block*: a part of the batch around its
message. `batches.py` fills and reads the cache, which all dispatchers of a broker share.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from typing import Final

from millpond.wire.records.excerpts import Unpacked

BLOCK_BYTES: Final = 16 << 10
"""The decoded size of a block."""
BYTES_MAX: Final = 16 << 20
"""The size of the cached batches of all queues of a broker, and again that of the cached blocks. The latest
one is kept whatever its size.
"""
IDLE_SECONDS: Final = 2.0
"""A batch that nobody has needed for this long is dropped."""


class Recent:
    """A cache of batches, by leadership and offset, which drops the least recently used.

    The leadership is part of the key because committed records change only when the leader does.
    """

    def __init__(self) -> None:
        self._batches: OrderedDict[tuple[object, int], tuple[Unpacked, float]] = OrderedDict()
        """Each batch with the time of its last use, by leadership and base offset. The oldest comes first."""
        self._offsets: dict[object, list[int]] = {}
        """The sorted base offsets of each leadership's batches."""
        self.size_bytes = 0

    def find(self, leader: object, offset: int, now: float) -> Unpacked | None:
        """Return the batch with this offset, if it is here."""
        offsets = self._offsets.get(leader, ())
        at = bisect_right(offsets, offset)
        if not at:
            return None
        key = leader, offsets[at - 1]
        batch, _ = self._batches[key]
        if offset >= batch.header.next_offset:
            return None
        self._batches[key] = batch, now
        self._batches.move_to_end(key)
        return batch

    def add(self, leader: object, batch: Unpacked, now: float) -> None:
        """Keep a batch, and drop others to make room."""
        base_offset = batch.header.base_offset
        if (leader, base_offset) not in self._batches:
            self._batches[leader, base_offset] = batch, now
            insort(self._offsets.setdefault(leader, []), base_offset)
            self.size_bytes += batch.size_bytes
        self.trim(now)

    def trim(self, now: float) -> None:
        """Drop the batches that are idle, or beyond the bound."""
        while self._batches:
            (leader, offset), (batch, used_at) = next(iter(self._batches.items()))
            fits = self.size_bytes <= BYTES_MAX or len(self._batches) == 1
            if fits and now - used_at < IDLE_SECONDS:
                return
            del self._batches[leader, offset]
            self.size_bytes -= batch.size_bytes
            offsets = self._offsets[leader]
            del offsets[bisect_left(offsets, offset)]
            if not offsets:
                del self._offsets[leader]


class UnpackedBatches:
    """Hands out blocks of large batches.

    Blocks are cached apart from their batches, and can outlast them. That matters when hundreds of keys take
    turns, each in a batch of its own: all their blocks fit, but not all their batches.
    """

    def __init__(self) -> None:
        self._batches = Recent()
        self._blocks = Recent()

    def find(self, leader: object, offset: int, now: float) -> Unpacked | None:
        """Return the block with this offset, if that needs no read."""
        block = self._blocks.find(leader, offset, now)
        if block is not None:
            return block
        batch = self._batches.find(leader, offset, now)
        if batch is None:
            return None
        return self._cut(leader, batch, offset, now)

    def add(self, leader: object, batch: Unpacked, offset: int, now: float) -> Unpacked:
        """Keep a batch, and return its block with this offset."""
        self._batches.add(leader, batch, now)
        return self._cut(leader, batch, offset, now)

    def _cut(self, leader: object, batch: Unpacked, offset: int, now: float) -> Unpacked:
        """Cut the block with this offset out of a batch, and cache it. A small batch is one block."""
        block = batch
        if batch.size_bytes > BLOCK_BYTES:
            block = Unpacked(batch.block(offset, BLOCK_BYTES))
        self._blocks.add(leader, block, now)
        return block

    def trim(self, now: float) -> None:
        """Drop what is idle."""
        self._batches.trim(now)
        self._blocks.trim(now)
