"""Makes an *excerpt* of a batch: a new batch with only some of its records, at their original offsets.

An excerpt has gaps in its offsets like a compacted batch, so clients of all versions can read it. The
broker's `queues/batches.py` and `queues/unpacked.py` use excerpts to send a worker only its leased records.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

from millpond.wire.records.batch import BODY_SIZE, Batch, offsets_of, seal, unpacked_body
from millpond.wire.records.columns import locate_columns
from millpond.wire.records.compression import Codec, compress
from millpond.wire.records.header import CODEC_MASK, HEADER_BYTES, LENGTH_END, Attributes, BatchHeader

RECORD_BYTES: Final = 100
BATCH_BYTES: Final = 500
"""The approximate memory that the objects of a decoded record, and of a decoded batch, take besides their
contents.
"""
PLAIN_BYTES_MAX: Final = 2 << 20
"""An excerpt up to this size is not compressed. A larger one gets its batch's codec, so that it still fits
into a response.
"""


def decoded_bytes(batch: Batch) -> int:
    """Estimate the memory that a batch takes once it is decoded."""
    body = int.from_bytes(batch.data[HEADER_BYTES : HEADER_BYTES + BODY_SIZE.size], "little")
    return BATCH_BYTES + body + RECORD_BYTES * batch.header.record_count


class Unpacked:
    """A batch that is decompressed and indexed once, so that each excerpt costs only as much as its own size.
    Raises CorruptBatch and UnsupportedFormat.
    """

    def __init__(self, batch: Batch) -> None:
        self.header: Final = batch.header
        count = self.header.record_count
        self._body = unpacked_body(batch)
        layout = locate_columns(self.header.attributes, count, self._body)
        self._layout = layout._replace(
            null_keys=array("I", layout.null_keys), null_values=array("I", layout.null_values)
        )
        # Called only to check the offsets.
        offsets_of(self.header, layout.offset_deltas or None)
        self._deltas: Sequence[int] = layout.offset_deltas or range(count)
        self._keys = _starts(layout.key_lengths, layout.keys_at)
        self._values = _starts(layout.value_lengths, layout.values_at)
        self._pairs = _starts(layout.header_counts, 0)
        self._names = _starts(layout.name_lengths, layout.names_at)
        self._contents = _starts(layout.content_lengths, layout.contents_at)
        self.size_bytes: Final = len(self._body) + 2 * layout.keys_at + 4 * BATCH_BYTES
        """About the memory of this object."""

    def _position(self, offset: int) -> int:
        """Return the position of the first record at or after an offset."""
        return bisect_left(self._deltas, offset - self.header.base_offset)

    def _bytes_at(self, position: int) -> int:
        """A running total of decoded bytes at a record. Only differences between two positions have a
        meaning.
        """
        size = RECORD_BYTES * position + self._values[position] + (self._keys[position] if self._keys else 0)
        if self._names:
            pair = self._pairs[position]
            size += 8 * pair + self._names[pair] + self._contents[pair]
        return size

    def decoded_bytes(self, start: int, end: int) -> int:
        """Estimate the memory that the records between two offsets take once they are decoded."""
        return self._bytes_at(self._position(end)) - self._bytes_at(self._position(start))

    def block(self, offset: int, block_bytes: int) -> Batch:
        """Return the block of records that contains an offset, as a batch of about `block_bytes` decoded
        bytes. For one `block_bytes`, the blocks cover all offsets of the batch, and never overlap.
        """
        base = self.header.base_offset
        positions = range(len(self._deltas))
        at = self._bytes_at(max(0, bisect_right(self._deltas, offset - base) - 1))
        at -= (at - self._bytes_at(0)) % block_bytes
        first, last = (bisect_left(positions, edge, key=self._bytes_at) for edge in (at, at + block_bytes))
        start = self._deltas[first] if first else 0
        end = self._deltas[last] if last in positions else self.header.last_offset_delta + 1
        header = self.header._replace(base_offset=base + start, last_offset_delta=end - start - 1)
        return self._cut(header, [(first, last)])

    def excerpt(self, ranges: Iterable[tuple[int, int]]) -> Batch:
        """Return a batch with the records in these ranges of offsets, which ascend and do not overlap."""
        return self._cut(self.header, [(self._position(start), self._position(end)) for start, end in ranges])

    def _cut(self, header: BatchHeader, parts: Sequence[tuple[int, int]]) -> Batch:
        """Encode the records in these ranges of positions as a batch with the offsets that `header`
        covers.
        """
        layout = self._layout
        shift = header.base_offset - self.header.base_offset
        deltas = [delta - shift for first, last in parts for delta in self._deltas[first:last]]
        pairs = [(self._pairs[first], self._pairs[last]) for first, last in parts] if self._pairs else []
        null_keys = _bitmap(layout.null_keys, parts)
        null_values = _bitmap(layout.null_values, parts)
        pieces = [
            _column("I", layout.value_lengths, parts),
            _column("I", layout.key_lengths, parts),
            null_keys,
            null_values,
            _column("I", layout.header_counts, parts),
            _column("I", layout.name_lengths, pairs),
            _column("I", layout.content_lengths, pairs),
            _column("q", layout.timestamp_deltas, parts),
            struct.pack(f"<{len(deltas)}I", *deltas),
        ]
        blobs = (self._keys, parts), (self._values, parts), (self._names, pairs), (self._contents, pairs)
        for starts, wanted in blobs:
            if starts:
                pieces += [self._body[starts[first] : starts[last]] for first, last in wanted]
        body = b"".join(pieces)
        codec = self.header.codec if len(body) > PLAIN_BYTES_MAX else Codec.NONE
        block = compress(codec, body)
        flags = self.header.attributes & ~(CODEC_MASK | Attributes.NULL_KEYS | Attributes.NULL_VALUES)
        flags |= Attributes.NULL_KEYS * bool(null_keys) | Attributes.NULL_VALUES * bool(null_values)
        header = header._replace(
            batch_length=HEADER_BYTES - LENGTH_END + BODY_SIZE.size + len(block),
            attributes=flags | Attributes.OFFSET_DELTAS | codec,
            record_count=len(deltas),
        )
        return seal(header, BODY_SIZE.pack(len(body)), block)


def _starts(lengths: Sequence[int], at: int) -> array[int]:
    """Where each item of a column begins, and the last one ends. Empty if there is no such column."""
    return array("I", accumulate(lengths, initial=at) if lengths else ())


def _column(code: str, column: Sequence[int], parts: Iterable[tuple[int, int]]) -> bytes:
    if not column:
        return b""
    items: list[int] = []
    for first, last in parts:
        items += column[first:last]
    return struct.pack(f"<{len(items)}{code}", *items)


def _bitmap(nulls: Sequence[int], parts: Sequence[tuple[int, int]]) -> bytes:
    """The null bitmap of the records at these positions. Empty if it would mark none."""
    if not nulls:
        return b""
    bits = bytearray((sum([last - first for first, last in parts]) + 7) // 8)
    at = 0
    for first, last in parts:
        for position in nulls[bisect_left(nulls, first) : bisect_left(nulls, last)]:
            index = at + position - first
            bits[index >> 3] |= 1 << (index & 7)
        at += last - first
    return bytes(bits) if any(bits) else b""
