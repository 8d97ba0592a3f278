"""Measures LZ4 frames from their headers, without decompressing them.

The library cramjam decompresses any number of frames into the caller's buffer. It tells neither how many
frames there were, nor how large the buffer has to be. `compression` and the SDK's `gateways` ask here first.
"""

from __future__ import annotations

from typing import Final, NamedTuple

_MAGIC: Final = 0x184D2204
_SKIPPABLE_MAGICS: Final = range(0x184D2A50, 0x184D2A60)
_BLOCK_CHECKSUMS = 0x10
_CONTENT_SIZE = 0x08
_CONTENT_CHECKSUM = 0x04
_DICTIONARY = 0x01
_IS_UNCOMPRESSED: Final = 1 << 31
_RATIO_MAX: Final = 255
"""One byte of a compressed block expands to at most this many bytes."""


class Lz4Extent(NamedTuple):
    """How many frames and blocks some LZ4 data have, and the most bytes that they can hold."""

    frames: int
    blocks: int
    bytes_max: int


def measure_lz4(data: bytes | memoryview, pieces_max: int) -> Lz4Extent:
    """Measure LZ4 frames that follow each other. Counting stops once there are more than `pieces_max` frames
    or blocks. Raises ValueError unless the data consist of whole frames.
    """
    at = frames = blocks = bytes_max = 0
    while at < len(data) and frames <= pieces_max:
        frames += 1
        magic = _number_at(data, at)
        descriptor = _number_at(data, at + 4)
        if magic in _SKIPPABLE_MAGICS:
            at += 8 + descriptor
            continue
        if magic != _MAGIC:
            raise ValueError("a frame has no magic number")
        block_bytes_max = 1 << (8 + 2 * (descriptor >> 12 & 7))
        at += 7 + 8 * bool(descriptor & _CONTENT_SIZE) + 4 * bool(descriptor & _DICTIONARY)
        while head := _number_at(data, at):
            blocks += 1
            if blocks > pieces_max:
                return Lz4Extent(frames, blocks, bytes_max)
            size = head & ~_IS_UNCOMPRESSED
            bytes_max += size if head & _IS_UNCOMPRESSED else min(size * _RATIO_MAX, block_bytes_max)
            at += 4 + size + 4 * bool(descriptor & _BLOCK_CHECKSUMS)
        at += 4 + 4 * bool(descriptor & _CONTENT_CHECKSUM)
    if at > len(data):
        raise ValueError("the end is missing")
    return Lz4Extent(frames, blocks, bytes_max)


def _number_at(data: bytes | memoryview, at: int) -> int:
    if at + 4 > len(data):
        raise ValueError("the end is missing")
    return int.from_bytes(data[at : at + 4], "little")
