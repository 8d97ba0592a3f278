"""Takes whole frames out of received bytes. A frame is a length in four bytes, and then as many bytes."""

from __future__ import annotations

import struct
from typing import Final

LENGTH_BYTES: Final = 4
BUFFER_BYTES_MIN: Final = 4 << 10
"""The room for received bytes at first. It grows while data fill it."""
BUFFER_BYTES: Final = 64 << 10
"""The room as long as frames are small."""
BUFFER_KEPT_BYTES_MAX: Final = (1 << 20) + (64 << 10)
"""A larger buffer is given back after the frame that needed it. Pushes and fetched parts have up to 1 MiB."""

_LENGTH: Final = struct.Struct(">I").unpack_from


class FrameBuffer:
    """Received bytes that were not taken yet. `frame_bytes_max` may be changed at any time."""

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._buffer = memoryview(bytearray(BUFFER_BYTES_MIN))
        self._size_bytes = BUFFER_BYTES_MIN
        # What was received and not taken is between these two.
        self._start = self._end = 0

    def room(self) -> memoryview:
        """Where the next bytes belong; never empty."""
        return self._buffer[self._end :]

    def received(self, count: int) -> list[memoryview]:
        """This many bytes were written to `room`: return the frames that they complete, without their
        lengths. Each is valid until `room` is called. Raises ValueError for a frame that is too long.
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
                if end - start < BUFFER_KEPT_BYTES_MAX < needed:  # a mere length reserves no more than this
                    needed = BUFFER_KEPT_BYTES_MAX
                break
            start = begin + length
            frames += (buffer[begin:start],)
        if start == end < self._size_bytes <= BUFFER_KEPT_BYTES_MAX:
            self._start = self._end = 0
        else:
            self._start = start
            self._end = end
            self._make_room(needed, is_full=end == self._size_bytes)
        return frames

    def _make_room(self, needed: int, *, is_full: bool) -> None:
        """Make the next frame fit. Always in a new buffer, because callers may still hold `room`."""
        size = self._size_bytes
        wanted = size
        if is_full and size < BUFFER_BYTES:
            wanted = min(4 * size, BUFFER_BYTES)
        elif needed <= BUFFER_KEPT_BYTES_MAX < size:
            wanted = BUFFER_BYTES
        if wanted == size and self._start == self._end:
            self._start = self._end = 0
        elif wanted != size or self._start + needed > size:
            left = self._buffer[self._start : self._end]
            self._size_bytes = max(needed, wanted)
            self._buffer = memoryview(bytearray(self._size_bytes))
            self._buffer[: len(left)] = left
            self._start, self._end = 0, len(left)
