"""The records of a Raft log file, which allow an interrupted write to be distinguished from damage.

A record is a header of 32 bytes and a payload. It is padded to a multiple of 32 bytes, so that no header
spans two sectors of the disk:

    crc32c over the rest of the header and the record's position
    kind, flags, length of the payload, crc32c of payload and padding
    durable_end: everything before this position was durable when the record was written
    index

Records are only appended, and what a start removes is gone durably before anything is written in its place.
Therefore a crash leaves an unsynced write complete, shortened, or with sectors of zeros. A shortened or
partly zero write is *torn*, and is removed.

Any other invalid record was durable once, and so was everything below the `durable_end` of a valid record. If
that is invalid or missing, the file is *damaged*, and the Raft log does not open.

`raft_log` gives the records their meaning.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from crc32c import crc32c

SECTOR_BYTES: Final = 512
"""The unit that a disk writes completely or not at all."""
HEADER: Final = struct.Struct(">IBBHIIQQ")
UNIT_BYTES: Final = HEADER.size
PAYLOAD_BYTES_MAX: Final = (1 << 20) + 4096
"""Larger than any encoded command with its overhead. A header with a greater length is damaged."""
_POSITION: Final = struct.Struct(">Q")
_PADDING: Final = b"\xa5" * UNIT_BYTES
"""Not zeros, which mean that nothing was written."""
_ZEROS: Final = bytes(SECTOR_BYTES)

assert SECTOR_BYTES % UNIT_BYTES == 0, "no header spans two sectors"


class RaftLogDamaged(Exception):
    """The Raft log differs from what was durable, or is missing. Nothing in the directory was changed."""


class Kind(enum.IntEnum):
    """The type of a Raft log record. It is never 0, which means that nothing was written."""

    BASE = 1
    """The first record of a file, which describes what came before."""
    ENTRY = 2
    TRUNCATE = 3
    """Entries from this index on are deleted."""
    TERM = 4
    """The current term, and this voter's vote in it."""
    COMMIT = 5
    """Entries up to this index are committed."""
    CLOSED = 6
    """Everything before was synced, and the file was closed."""


@dataclass(frozen=True, slots=True)
class Record:
    """A record read from a Raft log file. `position` is its byte offset in the file."""

    kind: Kind
    flags: int
    index: int
    payload: bytes
    position: int
    durable_end: int


@dataclass(frozen=True, slots=True)
class UnplacedRecord:
    """A Raft log record that is yet to be written, and so has no file position."""

    kind: Kind
    index: int = 0
    payload: bytes = b""
    flags: int = 0


class Scan(NamedTuple):
    """The valid records of a Raft log file, and where they end. `torn` describes the interrupted write that
    follows them, or is None.
    """

    records: list[Record]
    end: int
    torn: str | None


def pack(draft: UnplacedRecord, position: int, durable_end: int) -> bytes:
    """Encode a record to be written at `position`. Positions and record lengths are multiples of 32."""
    payload = draft.payload
    assert position % UNIT_BYTES == 0, "records are aligned"
    assert len(payload) <= PAYLOAD_BYTES_MAX, "the size of commands is limited when they are encoded"
    body = payload + _PADDING[: -len(payload) % UNIT_BYTES]
    header = HEADER.pack(0, draft.kind, draft.flags, 0, len(payload), crc32c(body), durable_end, draft.index)
    return _header_crc(header, position).to_bytes(4, "big") + header[4:] + body


def _header_crc(header: bytes, position: int) -> int:
    return crc32c(header[4:] + _POSITION.pack(position))


class _InvalidRecord(Exception):
    """The bytes at a position are not a valid record. `is_torn`: they could be an interrupted write."""

    def __init__(self, reason: str, *, is_torn: bool) -> None:
        super().__init__(reason)
        self.is_torn = is_torn


def scan(data: bytes) -> Scan:
    """Parse a Raft log file up to its end, or to the first interrupted write. Raises RaftLogDamaged."""
    records: list[Record] = []
    position = 0
    durable_end = 0  # the greatest that any valid record shows
    torn = None
    while position < len(data):
        try:
            record = _read_record(data, position)
        except _InvalidRecord as bad:
            if not bad.is_torn:
                raise RaftLogDamaged(f"{bad} at byte {position}") from None
            durable_end = max(durable_end, *_later_durable_ends(data, position), 0)
            torn = str(bad)
            break
        records.append(record)
        durable_end = max(durable_end, record.durable_end)
        position += _record_size(len(record.payload))
    if position < durable_end:
        raise RaftLogDamaged(
            f"{torn or 'the file ends'} at byte {position}; it was durable up to {durable_end}"
        )
    return Scan(records, position, torn)


def _record_size(payload_bytes: int) -> int:
    return UNIT_BYTES + payload_bytes + -payload_bytes % UNIT_BYTES


def _read_record(data: bytes, position: int) -> Record:
    header = data[position : position + UNIT_BYTES]
    if len(header) < UNIT_BYTES:
        raise _InvalidRecord("half a header", is_torn=True)
    crc, kind, flags, _, size, body_crc, durable_end, index = HEADER.unpack(header)
    if crc != _header_crc(header, position):
        if header == _ZEROS[:UNIT_BYTES]:  # it was never written
            raise _InvalidRecord("zeros", is_torn=True)
        raise _InvalidRecord("a header with a wrong checksum", is_torn=False)
    end = position + _record_size(size)
    body = data[position + UNIT_BYTES : end]
    if end > len(data):
        raise _InvalidRecord("half a record", is_torn=True)
    if crc32c(body) != body_crc:
        is_torn = _has_empty_sector(data, position + UNIT_BYTES, end)
        raise _InvalidRecord("a record with a wrong checksum", is_torn=is_torn)
    return Record(Kind(kind), flags, index, body[:size], position, durable_end)


def _has_empty_sector(data: bytes, start: int, end: int) -> bool:
    """Whether a sector in this range has only zeros, as if it was never written."""
    while start < end:
        stop = min(end, start - start % SECTOR_BYTES + SECTOR_BYTES)
        if data[start:stop] == _ZEROS[: stop - start]:
            return True
        start = stop
    return False


def _later_durable_ends(data: bytes, position: int) -> Iterator[int]:
    """Yield the durable ends in valid records after an invalid one. Payloads that contain parts of a Raft log
    do not count, since the checksum of a record includes its position.
    """
    for later in range(position + UNIT_BYTES, len(data) - UNIT_BYTES + 1, UNIT_BYTES):
        if data[later] | data[later + 1] | data[later + 2] | data[later + 3] == 0:
            continue  # for speed: nothing was written here, except for one in 2**32 checksums
        try:
            yield _read_record(data, later).durable_end
        except (_InvalidRecord, ValueError):
            continue
