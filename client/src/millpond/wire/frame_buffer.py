"""Splits the bytes received on a socket into frames. A frame is a length in four bytes, and that many bytes.

These are not the stored frames of `frame`.
"""

from __future__ import annotations

import struct
from typing import Final

LENGTH_BYTES: Final = 4
BUFFER_BYTES_MIN: Final = 4 << 10
"""The initial size of the buffer. It grows, up to BUFFER_BYTES, whenever received data fill it."""
BUFFER_BYTES: Final = 64 << 10
"""The largest size of the buffer as long as frames are small."""
BUFFER_KEPT_BYTES_MAX: Final = (1 << 20) + (64 << 10)
"""A larger buffer is freed after the frame that needed it. Replication's pushes and the parts of a fetch have
up to 1 MiB, and so fit.
"""

_LENGTH: Final = struct.Struct(">I").unpack_from


class FrameBuffer:
    """The received bytes that are not a whole frame yet. Read from the socket into `room()`, and then call
    `received`. `frame_bytes_max` may be changed at any time.
    """

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._buffer = memoryview(bytearray(BUFFER_BYTES_MIN))
        self._size_bytes = BUFFER_BYTES_MIN
        # The bytes of the unfinished frame lie between these two positions.
        self._start = self._end = 0
        self.needed_bytes = LENGTH_BYTES
        """The room that the unfinished frame has asked for, if there is one."""

    def shrink(self) -> None:
        """Free the memory that the received bytes do not take. The buffer grows again with the next ones."""
        self._move_to(self._end - self._start + BUFFER_BYTES_MIN)

    def room(self) -> memoryview:
        """Return the part of the buffer into which to read the next bytes. It is never empty."""
        return self._buffer[self._end :]

    def received(self, count: int) -> list[memoryview]:
        """Note that `count` bytes were written to `room`, and return the frames that they complete, without
        their lengths. Each frame is valid until `room` is called. Raises ValueError for a frame that is too
        long.
        """
        buffer = self._buffer
        start = self._start
        end = self._end + count
        frames: list[memoryview] = []
        needed = LENGTH_BYTES
        while end - start >= LENGTH_BYTES:
            (length,) = _LENGTH(buffer, start)
            if length > self.frame_bytes_max:
                raise ValueError(f"a frame of {length} bytes")
            begin = start + LENGTH_BYTES
            if end - begin < length:
                needed = LENGTH_BYTES + length
                # A declared length alone reserves no more than this. The buffer grows further only once that
                # much has arrived.
                if end - start < BUFFER_KEPT_BYTES_MAX < needed:
                    needed = BUFFER_KEPT_BYTES_MAX
                break
            start = begin + length
            frames += (buffer[begin:start],)
        if start == end < self._size_bytes <= BUFFER_KEPT_BYTES_MAX:
            self._start = self._end = 0
        else:
            self._start = start
            self._end = end
            self.needed_bytes = needed
            self._make_room(needed, is_full=end == self._size_bytes)
        return frames

    def _make_room(self, needed: int, *, is_full: bool) -> None:
        """Resize or rewind the buffer so that the next frame, of `needed` bytes, fits. Bytes are never moved
        within a buffer, only copied to a new one, because callers may still hold views of the old one.
        """
        size = self._size_bytes
        wanted = size
        if is_full and size < BUFFER_BYTES:
            wanted = min(4 * size, BUFFER_BYTES)
        elif needed <= BUFFER_KEPT_BYTES_MAX < size:
            wanted = BUFFER_BYTES
        if wanted == size and self._start == self._end:
            self._start = self._end = 0
        elif wanted != size or self._start + needed > size:
            self._move_to(max(needed, wanted))

    def _move_to(self, size_bytes: int) -> None:
        left = self._buffer[self._start : self._end]
        self._size_bytes = size_bytes
        self._buffer = memoryview(bytearray(size_bytes))
        self._buffer[: len(left)] = left
        self._start, self._end = 0, len(left)
