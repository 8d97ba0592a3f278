"""The 61-byte batch header. It has the layout of Kafka's RecordBatch v2, with its own magic and attributes.

The checksum covers the batch from byte 21. The base offset and the leader epoch are before that, so a leader
can set them without reading the batch again.
"""

from __future__ import annotations

import struct
from functools import partial
from typing import Final, NamedTuple

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.records.compression import Codec

LAYOUT: Final = struct.Struct(">qiibIHiqqqhii")
FRONT_LAYOUT: Final = struct.Struct(">qiibI")
"""The fields that the checksum does not cover."""
CHECKED_LAYOUT: Final = struct.Struct(">Hiqqqhii")
"""The fields that the checksum covers."""

HEADER_BYTES: Final = LAYOUT.size
LENGTH_END: Final = 12
"""The bytes that `batch_length` does not include: the base offset and batch_length itself."""
CRC_START: Final = 21
"""The first byte that the checksum covers. The leader sets fields before it."""
MAGIC_COLUMNS: Final = 3
NO_PRODUCER_ID: Final = -1
KEYED_ID_MIN: Final = 1 << 62
"""Producer ids from this number on are derived from idempotency keys. Producers draw random ids below it."""
RECORDS_MAX: Final = 1 << 20
"""The limit of records in a batch. The smallest record takes 4 bytes encoded, and about a hundred decoded."""

assert HEADER_BYTES == 61, "the header has the layout of Kafka's"


class Attributes:
    """Bits of the attributes field. Bits 0 to 6 are Kafka's (0 to 2 are the codec); the others are
    millpond's.

    These are plain integers, because an operation on an enum.IntFlag takes longer than parsing the header.
    """

    LOG_APPEND_TIME: Final = 1 << 3
    TRANSACTIONAL: Final = 1 << 4
    CONTROL: Final = 1 << 5
    DELETE_HORIZON: Final = 1 << 6
    COLUMNS: Final = 1 << 7
    """Set in every batch of magic 3. The checksum does not cover the magic byte, but it covers this bit."""
    KEYS: Final = 1 << 8
    NULL_KEYS: Final = 1 << 9
    NULL_VALUES: Final = 1 << 10
    HEADERS: Final = 1 << 11
    TIMESTAMP_DELTAS: Final = 1 << 12
    """The body has an i64 column of timestamp deltas. Otherwise every record has the base_timestamp."""
    OFFSET_DELTAS: Final = 1 << 13
    """The body has a u32 column of offset deltas. Otherwise offsets are consecutive. Producers never set
    this; compacted batches and excerpts have it.
    """


CODEC_MASK: Final = 0b111
_KNOWN_BITS: Final = (1 << 14) - 1
_CODECS: Final = {int(codec): codec for codec in Codec}


class BatchHeader(NamedTuple):
    """The fields of one batch header, in wire order. End offsets derived from it are exclusive."""

    base_offset: int
    batch_length: int
    leader_epoch: int
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    base_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int

    @property
    def size_bytes(self) -> int:
        """The size of the whole batch, header included."""
        return LENGTH_END + self.batch_length

    @property
    def next_offset(self) -> int:
        """The offset after the last one of the batch."""
        return self.base_offset + self.last_offset_delta + 1

    @property
    def codec(self) -> Codec:
        """The codec of the body. `check_header` must have checked that it is known."""
        return _CODECS[self.attributes & CODEC_MASK]

    def pack(self) -> bytes:
        """Encode the header to its 61 bytes."""
        return LAYOUT.pack(*self)


new_header: Final[partial[BatchHeader]] = partial(tuple.__new__, BatchHeader)
"""Makes a header from a tuple of its fields, in half the time of calling the class."""


def parse_header(data: bytes | memoryview, at: int = 0) -> BatchHeader:
    """Unpack the header at `at` without checking it. Raises CorruptBatch if there are fewer than 61 bytes."""
    try:
        return new_header(LAYOUT.unpack_from(data, at))
    except struct.error:
        reason = f"{len(data) - at} bytes are too few for a batch header of {HEADER_BYTES}"
        raise CorruptBatch(reason=reason) from None


def check_header(header: BatchHeader) -> None:
    """Check that a header is valid and that this version supports it.

    Raises UnsupportedFormat for an unknown magic, attribute or codec, which a later version may have written,
    and CorruptBatch for lengths and counts that contradict each other.
    """
    _, length, _, magic, _, attributes, last_offset_delta, base_ms, max_ms, _, _, _, count = header
    if magic != MAGIC_COLUMNS:
        raise UnsupportedFormat(what=f"record batch of magic {magic}; this version reads {MAGIC_COLUMNS}")
    if attributes & ~_KNOWN_BITS:
        raise UnsupportedFormat(
            what=f"record batch with unknown attribute bits {attributes & ~_KNOWN_BITS:#06x}"
        )
    if not attributes & Attributes.COLUMNS:
        raise CorruptBatch(reason="the attributes contradict the magic")
    if attributes & CODEC_MASK not in _CODECS:
        raise UnsupportedFormat(what=f"record batch with unknown compression {attributes & CODEC_MASK}")
    if length < HEADER_BYTES - LENGTH_END:
        raise CorruptBatch(reason=f"length {length} is shorter than a header")
    if count < 0 or last_offset_delta < 0:
        counts = f"{count} records, last offset delta {last_offset_delta}"
        raise CorruptBatch(reason=f"{counts}: one is negative")
    if count > RECORDS_MAX:
        raise CorruptBatch(reason=f"{count} records; {RECORDS_MAX} are allowed")
    if count > last_offset_delta + 1:
        raise CorruptBatch(reason=f"{count} records in {last_offset_delta + 1} offsets")
    if not attributes & Attributes.OFFSET_DELTAS and count != last_offset_delta + 1:
        raise CorruptBatch(reason=f"{count} records, last offset delta {last_offset_delta}")
    if max_ms < base_ms and not attributes & Attributes.TIMESTAMP_DELTAS:
        raise CorruptBatch(reason="the greatest timestamp lies before the first")
