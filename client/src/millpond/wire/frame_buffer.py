"""Takes whole frames out of received bytes. A frame is a length in four bytes, and then as many bytes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

LENGTH_BYTES: Final = 4
BUFFER_BYTES_MIN: Final = 4 << 10
"""The room for received bytes at first. It grows while data fill it."""
BUFFER_BYTES: Final = 64 << 10
"""The room as long as frames are small."""
BUFFER_KEPT_BYTES_MAX: Final = (1 << 20) + (64 << 10)
"""A larger buffer is given back after the frame that needed it. Pushes and fetched parts have up to 1 MiB."""


class FrameBuffer:
    """Received bytes that were not taken yet. `frame_bytes_max` may be changed at any time."""

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._buffer = bytearray(BUFFER_BYTES_MIN)
        # What was received and not taken is between these two.
        self._start = self._end = 0

    def room(self) -> memoryview:
        """Where the next bytes belong; never empty."""
        return memoryview(self._buffer)[self._end :]

    def received(self, count: int) -> Iterator[memoryview]:
        """This many bytes were written to `room`: yield the frames that they complete, without their lengths.
        Each is valid until `room` is called. Raises ValueError for a frame that is too long.
        """
        self._end += count
        is_full = self._end == len(self._buffer)
        needed = LENGTH_BYTES
        while self._end - self._start >= LENGTH_BYTES:
            begin = self._start + LENGTH_BYTES
            length = int.from_bytes(self._buffer[self._start : begin], "big")
            if length > self.frame_bytes_max:
                raise ValueError(f"a frame of {length} bytes")
            if self._end - begin < length:
                needed = LENGTH_BYTES + length
                break
            self._start = begin + length
            yield memoryview(self._buffer)[begin : self._start]
        self._make_room(needed, is_full=is_full)

    def _make_room(self, needed: int, *, is_full: bool) -> None:
        """Make the next frame fit. Always in a new buffer, because callers may still hold `room`."""
        size = len(self._buffer)
        wanted = size
        if is_full and size < BUFFER_BYTES:
            wanted = min(4 * size, BUFFER_BYTES)
        elif needed <= BUFFER_KEPT_BYTES_MAX < size:
            wanted = BUFFER_BYTES
        if wanted == size and self._start == self._end:
            self._start = self._end = 0
        elif wanted != size or self._start + needed > size:
            left = memoryview(self._buffer)[self._start : self._end]
            self._buffer = bytearray(max(needed, wanted))
            self._buffer[: len(left)] = left
            self._start, self._end = 0, len(left)
