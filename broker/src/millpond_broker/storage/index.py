"""The sparse index of one segment: sorted keys with values, in memory and in an append-only file of blocks.

Each segment has two: one from offsets (relative to the segment) to positions, and one for timestamps, in
which an entry (T, O) means that T is the greatest timestamp before offset O (rule 36). An index is a cache.
Each block has a checksum, which includes the base offset of the segment, and the position that it covers.
Invalid parts are rebuilt from the segment. The files are synced only on request, because losing an index
costs only a scan.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from typing import Final

from crc32c import crc32c

from millpond_broker.storage.files import File

OFFSET_KEY: Final = "I"
"""The `array` type code for the keys of an offset index. TIME_KEY is that of a time index."""
TIME_KEY: Final = "q"
_VALUE: Final = "I"
_BLOCK: Final = struct.Struct("<IQ")  # entries, position covered
_CHECKSUM: Final = struct.Struct("<I")
_SWAP: Final = sys.byteorder == "big"
"""Whether bytes have to be swapped: the files are little-endian."""


class SparseIndex:
    """Strictly increasing keys with increasing values.

    `covered` is the position in the segment up to which all batches were passed to this index. Only
    `keep_values_up_to` lowers it. `_flushed` is the number of entries that are in the file.
    """

    def __init__(self, key_code: str, base_offset: int) -> None:
        self._keys = array(key_code)
        self.values = array(_VALUE)
        self._seed = crc32c(b"%s%d" % (key_code.encode(), base_offset))
        self._flushed = 0
        self._file_size = 0
        self._file_covered = 0
        self.covered = 0

    def __len__(self) -> int:
        return len(self._keys)

    def add(self, key: int, value: int) -> None:
        """Append an entry, unless its key is not greater than the last one."""
        if not self._keys or key > self._keys[-1]:
            self._keys.append(key)
            self.values.append(value)

    def floor(self, key: int) -> tuple[int, int]:
        """Return the last entry whose key is at most `key`, as (key, value), or (0, 0)."""
        at = bisect_right(self._keys, key)
        if not at:
            return 0, 0
        return self._keys[at - 1], self.values[at - 1]

    def above(self, key: int) -> tuple[int, int] | None:
        """Return the first entry whose key is greater than `key`, or None."""
        at = bisect_right(self._keys, key)
        if at == len(self._keys):
            return None
        return self._keys[at], self.values[at]

    @property
    def is_stored(self) -> bool:
        """Whether the file has all entries."""
        return self._flushed == len(self._keys) and self._file_covered == self.covered

    def below(self, key: int) -> int:
        """Return the value of the last entry whose key is less than `key`, or 0."""
        at = bisect_left(self._keys, key)
        return self.values[at - 1] if at else 0

    def last_key(self) -> int | None:
        """Return the greatest key, or None."""
        return self._keys[-1] if self._keys else None

    def last_value(self) -> int:
        """Return the value of the greatest key, or 0."""
        return self.values[-1] if self.values else 0

    def forget_file(self) -> None:
        """The index file was deleted, so the next flush writes all entries."""
        self._flushed = self._file_size = self._file_covered = 0

    def keep_values_up_to(self, value: int, covered: int) -> None:
        """Remove entries whose value is above `value`. The next batch is at position `covered`. The next
        flush replaces the file.
        """
        kept = bisect_right(self.values, value)
        del self._keys[kept:], self.values[kept:]
        self.covered = covered
        self.forget_file()

    def flush(self, file: File) -> None:
        """Append the entries that are missing in the file as one block. Durable after `sync` of the file.
        Raises OSError.
        """
        if self.is_stored:
            return
        keys = self._keys[self._flushed :]
        values = self.values[self._flushed :]
        if _SWAP:
            keys.byteswap()
            values.byteswap()
        if not self._file_size:
            file.truncate(0)  # blocks from an earlier state of this segment must not follow
        block = _BLOCK.pack(len(keys), self.covered) + keys.tobytes() + values.tobytes()
        block += _CHECKSUM.pack(crc32c(block, self._seed))
        written = file.write_at(self._file_size, (block,))
        if written == len(block):
            self._file_size += written
            self._flushed = len(self._keys)
            self._file_covered = self.covered

    def load(self, file: File) -> None:
        """Load the blocks of `file` up to the first invalid one. The index must be empty."""
        assert not self._keys, "an index is loaded once"
        data = file.read_at(0, file.size())
        at = 0
        while (end := self._load_block(data, at)) is not None:
            at = end
        self._file_size = at
        self._flushed = len(self._keys)
        self._file_covered = self.covered

    def _load_block(self, data: bytes, at: int) -> int | None:
        """Add the block at `at`. Return the position after it, or None if there is no valid block."""
        if at + _BLOCK.size + _CHECKSUM.size > len(data):
            return None
        count, covered = _BLOCK.unpack_from(data, at)
        keys_at = at + _BLOCK.size
        values_at = keys_at + count * self._keys.itemsize
        end: int = values_at + count * self.values.itemsize
        if end + _CHECKSUM.size > len(data):
            return None
        (checksum,) = _CHECKSUM.unpack_from(data, end)
        if checksum != crc32c(data[at:end], self._seed):
            return None
        keys = array(self._keys.typecode)
        values = array(_VALUE)
        keys.frombytes(data[keys_at:values_at])
        values.frombytes(data[values_at:end])
        if _SWAP:
            keys.byteswap()
            values.byteswap()
        follows_entries = bool(keys and self._keys)
        if follows_entries and keys[0] <= self._keys[-1]:
            return None  # a block from an earlier state of this segment
        self._keys.extend(keys)
        self.values.extend(values)
        self.covered = covered
        return end + _CHECKSUM.size
