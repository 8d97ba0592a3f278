"""Encodes and checks the *frame*: 8 bytes that a replica writes before each stored batch.

The first field is a checksum over bytes 0 to 20 of the batch header, which the batch's own checksum does not
cover. A wrong epoch there would lead to wrong truncation, and a wrong magic to wrong decoding.

The second field says how many offsets the replica's durable end lay behind the batch when it was written.
Recovery uses it to tell damage from an unfinished write: if a later intact frame shows that a bad batch was
once durable, the batch was damaged afterwards.

The broker's `storage` and the embedded queue's spool use frames. `frame_buffer` is about another kind.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Final

from crc32c import crc32c

from millpond.wire.errors import CorruptBatch
from millpond.wire.records.header import CRC_START

_LAYOUT: Final = struct.Struct(">II")
_FIELD: Final = struct.Struct(">I")
FRAME_BYTES: Final = _LAYOUT.size
PREFIX_BYTES: Final = FRAME_BYTES + CRC_START
"""The frame and the header bytes that its checksum covers, which include the batch's offset and length."""
SATURATED: Final = 0xFFFF_FFFF
"""Stored for a distance that does not fit in the field. It gives no information."""


@dataclass(slots=True)
class Frame:
    """The fields of a frame. `behind` is base_offset - durable_end at the time of the write, or SATURATED."""

    crc: int
    behind: int

    def durable_end(self, base_offset: int) -> int:
        """The durable end when the batch at `base_offset` was written, or 0 if it was not stored."""
        return 0 if self.behind == SATURATED else max(0, base_offset - self.behind)


def pack_frame(header_bytes: bytes | memoryview, durable_end: int, base_offset: int) -> bytes:
    """Encode the frame of a batch. `header_bytes` begins with the batch's first 21 bytes, as stored."""
    assert durable_end <= base_offset, "a batch is appended at or after the durable end"
    distance = base_offset - durable_end
    behind = _FIELD.pack(distance if distance < SATURATED else SATURATED)
    return _FIELD.pack(crc32c(behind + header_bytes[:CRC_START])) + behind


def check_frame(data: bytes | memoryview, at: int) -> Frame:
    """Parse the frame at `at`. Raises CorruptBatch if its checksum does not match the 25 bytes after it."""
    if len(data) - at < PREFIX_BYTES:
        raise CorruptBatch(reason=f"{len(data) - at} bytes are too few for a frame and its header")
    frame = Frame(*_LAYOUT.unpack_from(data, at))
    if crc32c(data[at + 4 : at + PREFIX_BYTES]) != frame.crc:
        raise CorruptBatch(reason="frame checksum")
    return frame
