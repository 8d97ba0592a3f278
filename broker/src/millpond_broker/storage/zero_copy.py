"""Finds large batches that can go from the page cache to a socket without being read (rule 15).

Only their headers are read, and those are sent from memory. A header has the checksum of the rest. So a
reader that verifies it accepts only the exact batch that was found here, even if the file is truncated and
written again while the kernel still holds its pages.
"""

from __future__ import annotations

import errno
import socket
import struct
from contextlib import suppress
from typing import Final

from crc32c import crc32c

from millpond.wire.fields import LARGE_BYTES
from millpond.wire.ranges import OffsetSet
from millpond.wire.records.frame import FRAME_BYTES, PREFIX_BYTES
from millpond.wire.records.header import HEADER_BYTES, LENGTH_END, MAGIC_COLUMNS, Attributes
from millpond_broker.platforms import MORE_FOLLOWS
from millpond_broker.storage.files import File
from millpond_broker.storage.segment import Segment

_FRONT_BYTES: Final = FRAME_BYTES + HEADER_BYTES
_FIELDS: Final = struct.Struct(">I4xqi4xb4xHi").unpack_from
"""Unpacks the few fields of a frame and a header that are needed. Parsing both fully would cost as much as
sending the batch.
"""


class NotResident(Exception):
    """Some of the batches would have to come from the disk."""


class ZeroCopyBatches:
    """Consecutive batches without their frames, of which only the frames were verified. They must be sent or
    read before the event loop continues: later their file may be closed, and its pages evicted.
    """

    __slots__ = ("_file", "batches", "next_offset", "size_bytes")

    def __init__(
        self, file: File, batches: list[tuple[bytes, int, int]], size_bytes: int, next_offset: int
    ) -> None:
        self._file = file
        self.batches: Final = batches
        """For each batch: its header, and the position and size of its body in the file."""
        self.size_bytes: Final = size_bytes
        self.next_offset: Final = next_offset

    def __len__(self) -> int:
        return self.size_bytes

    def send(self, connection: socket.socket) -> int:
        """Send as much as the socket takes now, and return how much."""
        sent = 0
        descriptor = connection.fileno()
        send_to = self._file.send_to
        # A full socket raises, and so does a file system without `sendfile`. A real error recurs when
        # the caller reads and sends the rest.
        with suppress(OSError):
            for header, position, size in self.batches:
                taken = connection.send(header, MORE_FOLLOWS)
                sent += taken
                if taken < HEADER_BYTES:
                    break
                taken = send_to(descriptor, position, size)
                sent += taken
                if taken < size:
                    break
        return sent

    def read(self, start: int) -> list[bytes]:
        """Return what `send` would send from byte `start` on, in pieces. Raises OSError."""
        pieces: list[bytes] = []
        for header, position, size in self.batches:
            if start < HEADER_BYTES + size:
                skipped = max(0, start - HEADER_BYTES)
                pieces += (header[start:], self._file.read_at(position + skipped, size - skipped))
                if skipped + len(pieces[-1]) < size:
                    raise OSError(errno.EIO, "the file ends within a batch")
            start = max(0, start - HEADER_BYTES - size)
        return pieces


def find_zero_copy(
    segment: Segment, offsets: range, bytes_max: int, aborted: OffsetSet
) -> ZeroCopyBatches | None:
    """Return consecutive batches that begin exactly at the first of `offsets`: up to `bytes_max` but at least
    one, and only while they are large on average. None if they have less than LARGE_BYTES together.

    An aborted batch or anything unusual ends the result, and is left to a verified read. The indexes must be
    loaded. Raises NotResident, OSError.
    """
    batches: list[tuple[bytes, int, int]] = []
    file = segment.file
    offset = offsets.start
    batches_bytes = 0
    position, first_end = segment.positions_around(offset)
    end = min(segment.size_bytes, max(first_end, position + bytes_max + LARGE_BYTES))
    if not file.is_resident(position, end - position):
        raise NotResident
    while position + _FRONT_BYTES <= end:
        if batches_bytes < (len(batches) - 1) * LARGE_BYTES:
            break  # the batches are too small on average
        front = file.read_at(position, _FRONT_BYTES)
        if len(front) < _FRONT_BYTES:
            break
        crc, base_offset, length, magic, attributes, last_offset_delta = _FIELDS(front)
        size = LENGTH_END + length
        body_at = position + _FRONT_BYTES
        position += FRAME_BYTES + size
        is_frame_intact = crc32c(front[4:PREFIX_BYTES]) == crc
        is_known_format = magic == MAGIC_COLUMNS and size >= HEADER_BYTES
        if not is_frame_intact or not is_known_format:
            break
        if base_offset < offset and not batches:
            continue  # between the index entry and the first batch
        if position > end:
            break
        if batches and batches_bytes + size > bytes_max:
            break
        last_offset = offset + last_offset_delta
        if base_offset != offset or not offset <= last_offset < offsets.stop:
            break
        if attributes & Attributes.TRANSACTIONAL and base_offset in aborted:
            break
        batches.append((front[FRAME_BYTES:], body_at, size - HEADER_BYTES))
        offset = last_offset + 1
        batches_bytes += size
        if batches_bytes + size > bytes_max:
            break  # the next one is probably as large
    if batches_bytes < LARGE_BYTES:
        return None
    return ZeroCopyBatches(file, batches, batches_bytes, offset)
