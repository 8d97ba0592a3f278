"""Reads stored batches in order and verifies each of them.

Reads, recovery, index rebuilds and look-ups by time all use the same generator, so there is only one place
where bytes from the disk become batches.

The module also searches for valid batches after damage, for `recovery` and `salvage`.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from crc32c import crc32c

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.records.batch import Batch, decode_times
from millpond.wire.records.frame import FRAME_BYTES, PREFIX_BYTES, Frame, check_frame
from millpond.wire.records.header import (
    CRC_START,
    HEADER_BYTES,
    LENGTH_END,
    MAGIC_COLUMNS,
    BatchHeader,
    check_header,
    parse_header,
)
from millpond_broker.storage.files import File

CHUNK_BYTES: Final = 1 << 20
"""How much is read at a time: enough to make system calls cheap, and little enough for memory."""
UNCOUNTED_BYTES: Final = FRAME_BYTES + LENGTH_END
"""What a stored batch takes besides the `batch_length` in its header."""
_STORED_MIN: Final = FRAME_BYTES + HEADER_BYTES


class StoredBatch(NamedTuple):
    """A valid batch and its position. `framed` is the batch with its frame as it is stored, a view of the
    chunk that was read; `batch.data` is a view of `framed`.
    """

    position: int
    batch: Batch
    framed: memoryview

    @property
    def frame(self) -> Frame:
        """The frame before this batch."""
        return check_frame(self.framed, 0)

    @property
    def end_position(self) -> int:
        """The position after this batch."""
        return self.position + FRAME_BYTES + self.batch.header.size_bytes


class BadBatch(Exception):
    """There is no valid batch at `position`."""

    def __init__(self, position: int, reason: str) -> None:
        super().__init__(f"at byte {position}: {reason}")
        self.position = position
        self.reason = reason


class LogDamaged(Exception):
    """A log is damaged from `offset` on, but valid before it. If files are missing, the log continues at
    `resumes_at`; None means that bytes are damaged.
    """

    def __init__(self, offset: int, reason: str, resumes_at: int | None = None) -> None:
        super().__init__(f"at offset {offset}: {reason}")
        self.offset = offset
        self.reason = reason
        self.resumes_at = resumes_at


class ScanStopped(Exception):
    """A scan has stopped before a batch that its caller does not want."""


Wants = Callable[[BatchHeader], bool]
"""Says by its header whether the caller of `scan` wants a batch. It is asked only if the batch would take
another read.
"""


def scan(
    file: File, position: int, end: int, chunk_bytes: int = CHUNK_BYTES, wants: Wants | None = None
) -> Iterator[StoredBatch]:
    """Yield the batches from `position` to `end`, verified by both checksums.

    Raises BadBatch at the first invalid batch, UnsupportedFormat at a valid one of a later version, and
    OSError if the disk fails. The file is read in chunks; a larger batch is read as a whole, after its frame
    has confirmed its length. Raises ScanStopped instead of reading more for a batch that `wants` declines.
    """
    chunk = b""
    chunk_position = position  # where the chunk lies in the file
    while position < end:
        at = position - chunk_position
        if len(chunk) - at < _STORED_MIN:
            read_bytes = min(max(chunk_bytes, _STORED_MIN), end - position)
            chunk = file.read_at(position, read_bytes)
            chunk_position = position
            at = 0
        try:
            check_frame(chunk, at)
            header = parse_header(chunk, at + FRAME_BYTES)
        except CorruptBatch as error:
            raise BadBatch(position, error.reason) from None
        if header.magic == MAGIC_COLUMNS and header.batch_length < HEADER_BYTES - LENGTH_END:
            raise BadBatch(position, f"length {header.batch_length}")
        stored_bytes = UNCOUNTED_BYTES + header.batch_length
        if position + stored_bytes > end:
            raise BadBatch(position, f"{stored_bytes} bytes run past the end")
        if at + stored_bytes > len(chunk):
            if wants is not None and not wants(header):
                raise ScanStopped
            read_bytes = min(max(chunk_bytes, stored_bytes), end - position)
            chunk = file.read_at(position, read_bytes)
            chunk_position = position
            at = 0
        framed = memoryview(chunk)[at : at + stored_bytes]
        data = framed[FRAME_BYTES:]
        if crc32c(data[CRC_START:]) != header.crc:
            raise BadBatch(position, "checksum")
        try:
            check_header(header)
        except CorruptBatch as error:
            raise BadBatch(position, error.reason) from None
        yield StoredBatch(position, Batch(header, data), framed)
        position += stored_bytes


_MAGIC_AT: Final = PREFIX_BYTES - 5  # the magic byte precedes the 4-byte checksum of the batch
_MAGIC: Final = re.compile(b"[%c]" % MAGIC_COLUMNS)


def position_after_invalid(file: File, position: int) -> int:
    """Return the position after the invalid batch at `position` if its frame confirms its length; otherwise
    the position of the next byte.
    """
    chunk = file.read_at(position, _STORED_MIN)
    if not _is_frame(chunk, 0) or len(chunk) < _STORED_MIN:
        return position + 1
    return position + FRAME_BYTES + parse_header(chunk, FRAME_BYTES).size_bytes


def is_recorded_as_durable(file: File, position: int, end: int, offset: int) -> bool:
    """Whether a valid batch in [position, end) records a durable end above `offset`.

    If so, the invalid batch at `offset` was durable before. If the frame of that batch is damaged as well,
    its end is unknown, and the search tries every byte. A payload that contains part of a log can then
    mislead the search, with the effect that bytes are kept unnecessarily.
    """
    for stored in find_valid_batches(file, position, end):
        base_offset = stored.batch.header.base_offset
        if base_offset > offset and stored.frame.durable_end(base_offset) > offset:
            return True
    return False


def find_valid_batches(file: File, position: int, end: int) -> Iterator[StoredBatch]:
    """Yield the valid batches that begin at any byte in [position, end)."""
    while position < end:
        chunk = file.read_at(position, min(CHUNK_BYTES, end - position))
        if len(chunk) < PREFIX_BYTES:
            return
        for match in _MAGIC.finditer(chunk, _MAGIC_AT):
            start = match.start() - _MAGIC_AT
            if start + PREFIX_BYTES > len(chunk):
                break
            if _is_frame(chunk, start):
                stored = _batch_at(file, position + start, end)
                if stored is not None:
                    yield stored
        position += len(chunk) - PREFIX_BYTES + 1  # chunks overlap, so that no frame is split between two


def _is_frame(chunk: bytes, start: int) -> bool:
    try:
        check_frame(chunk, start)
    except CorruptBatch:
        return False
    return True


def _batch_at(file: File, position: int, end: int) -> StoredBatch | None:
    try:
        return next(scan(file, position, end))
    except (BadBatch, UnsupportedFormat):
        return None


def first_at(batch: Batch, timestamp: int, from_offset: int) -> tuple[int, int] | None:
    """Return (offset, timestamp) of the first record at or after both values. Raises as `decode_times`."""
    try:
        timestamps, offsets = decode_times(batch)
    except CorruptBatch as error:
        raise CorruptBatch(reason=error.reason, offset=batch.header.base_offset) from None
    first = bisect_left(offsets, from_offset)
    for offset, record_ms in zip(offsets[first:], timestamps[first:], strict=True):
        if record_ms >= timestamp:
            return offset, record_ms
    return None
