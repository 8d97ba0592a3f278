"""Reads single keys, values and headers from a batch, without the cost of decoding all its records."""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, repeat
from typing import Final

from millpond.wire.records.batch import Batch, offsets_of, unpacked_body
from millpond.wire.records.columns import COLUMNS_BESIDES_VALUES, locate_columns, stream_at
from millpond.wire.records.header import Attributes

_FEW_RECORDS: Final = 8
_KEYS_AND_HEADERS: Final = Attributes.KEYS | Attributes.HEADERS


class Slices:
    """The records of one batch by position. Raises CorruptBatch, and UnsupportedFormat for its codec."""

    def __init__(self, batch: Batch) -> None:
        self._header = header = batch.header
        self._body = unpacked_body(batch)
        self._layout = layout = locate_columns(header.attributes, header.record_count, self._body)
        self.valueless = frozenset(layout.null_values)
        """The positions of tombstones."""
        self._key_ends: list[int] = []
        self._value_ends: list[int] = []

    def offsets(self) -> Sequence[int]:
        """Return the offsets of all records. Raises CorruptBatch."""
        return offsets_of(self._header, self._layout.offset_deltas or None)

    def position_of(self, offset: int) -> int | None:
        """Return the position of the record with this offset, or None if the batch has none."""
        deltas = self._layout.offset_deltas or range(self._header.record_count)
        delta = offset - self._header.base_offset
        position = bisect_left(deltas, delta)
        return position if position < len(deltas) and deltas[position] == delta else None

    def keys(self) -> list[bytes | None]:
        """Return all keys, with None for records that have none."""
        layout = self._layout
        if not layout.key_lengths:
            return [None] * self._header.record_count
        keys: list[bytes | None] = [*self._split(layout.key_lengths, layout.keys_at)]
        for position in layout.null_keys:
            keys[position] = None
        return keys

    def key(self, position: int) -> bytes:
        """Return the key of a record that has one."""
        if not self._key_ends:
            self._key_ends += accumulate(self._layout.key_lengths, initial=self._layout.keys_at)
        return self._body[self._key_ends[position] : self._key_ends[position + 1]]

    def value(self, position: int) -> bytes:
        """Return the value of a record that has one."""
        if not self._value_ends:
            self._value_ends += accumulate(self._layout.value_lengths, initial=self._layout.values_at)
        return self._body[self._value_ends[position] : self._value_ends[position + 1]]

    def header(self, name: bytes) -> dict[int, bytes]:
        """Return the last value of the header with this name, by the position of each record that has it."""
        layout = self._layout
        if not (found_count := self._body.count(name, layout.names_at, layout.contents_at)):
            return {}
        counts = layout.header_counts
        positions: Iterable[int] = range(len(counts))
        if counts.count(1) < len(counts):
            positions = chain.from_iterable(map(repeat, positions, counts))
        contents = self._split(layout.content_lengths, layout.contents_at)
        if found_count == len(layout.name_lengths) == layout.name_lengths.count(len(name)):  # no other name
            return dict(zip(positions, contents, strict=True))
        names = self._split(layout.name_lengths, layout.names_at)
        pairs = zip(positions, names, contents, strict=True)
        return {position: content for position, found, content in pairs if found == name}

    def _split(self, lengths: Iterable[int], at: int) -> Iterator[bytes]:
        return map(stream_at(self._body, at).read, lengths)


def few_keys_with_headers(batch: Batch) -> list[tuple[bytes, dict[bytes, bytes]]] | None:
    """Return each record's key and last headers, in a third of the time that `Slices` takes.

    This is for what jobs write: a few records in a row with keys, values and headers. Returns None for any
    other batch, and for wrong lengths. Raises as `Slices`.
    """
    count = batch.header.record_count
    if count > _FEW_RECORDS or batch.header.attributes & COLUMNS_BESIDES_VALUES != _KEYS_AND_HEADERS:
        return None
    body = unpacked_body(batch)
    try:
        lengths = struct.unpack_from(f"<{3 * count}I", body)  # of values, of keys, and the counts of headers
        pairs = sum(lengths[2 * count :])
        header_lengths = struct.unpack_from(f"<{2 * pairs}I", body, 12 * count)  # of names, and of contents
    except struct.error:
        return None
    key_at = 12 * count + 8 * pairs
    name_at = key_at + sum(lengths) - pairs
    if name_at + sum(header_lengths) != len(body):
        return None
    content_at = name_at + sum(header_lengths[:pairs])
    records = []
    pair = 0
    for position in range(count):
        headers = {}
        for _ in range(lengths[2 * count + position]):
            name = body[name_at : (name_at := name_at + header_lengths[pair])]
            headers[name] = body[content_at : (content_at := content_at + header_lengths[pairs + pair])]
            pair += 1
        records.append((body[key_at : (key_at := key_at + lengths[count + position])], headers))
    return records
