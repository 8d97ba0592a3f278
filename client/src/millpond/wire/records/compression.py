"""Compresses the body of a batch as one block. Decompression allocates no more than the size it is given."""

from __future__ import annotations

import enum
import zlib
from collections.abc import Callable
from types import MappingProxyType
from typing import Final

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.records.lz4_frames import measure_lz4


class Codec(enum.IntEnum):
    """The codec numbers of Kafka, which are stored in bits 0 to 2 of the batch attributes."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


_GZIP_WBITS: Final = 31  # the gzip format with the largest window
_LZ4_BLOCKS_MIN: Final = 16
_LZ4_BLOCK_BYTES_MIN: Final = 1024
"""A body may have _LZ4_BLOCKS_MIN blocks, plus one for every _LZ4_BLOCK_BYTES_MIN of its size. The limit
exists because each block costs time, even if it is empty. Encoders fill blocks of 64 KiB, far below it.
"""


def codec_named(name: str | None) -> Codec:
    """Return the codec with this name: none, gzip, lz4 or zstd. None means none.

    Raises UnsupportedFormat for snappy, which brokers do not store, and ValueError for anything
    else.
    """
    if name is None:
        return Codec.NONE
    try:
        codec = Codec[name.upper()]
    except KeyError:
        raise ValueError(f"unknown compression {name!r}; choose none, gzip, lz4 or zstd") from None
    _codec_functions(codec)  # raises for snappy
    return codec


def compress(codec: Codec, data: bytes) -> bytes:
    """Compress `data` to one block. Raises UnsupportedFormat for snappy."""
    return _codec_functions(codec)[0](data)


def decompress(codec: Codec, block: bytes | memoryview, size_bytes: int) -> bytes:
    """Decompress a block that has `size_bytes` bytes uncompressed, allocating at most twice that size.

    The caller must have limited `size_bytes`. Raises CorruptBatch if the block is damaged or has another
    size, and UnsupportedFormat for snappy.
    """
    data = _codec_functions(codec)[1](block, size_bytes)
    if len(data) != size_bytes:
        raise CorruptBatch(reason=f"the body declares {size_bytes} bytes and holds {len(data)}")
    return data


def _none_decompress(block: bytes | memoryview, size_bytes: int) -> bytes:
    if len(block) != size_bytes:
        raise CorruptBatch(reason=f"the body declares {size_bytes} bytes and holds {len(block)}")
    return bytes(block)


def _gzip_compress(data: bytes) -> bytes:
    # The output has no file name and no time, so equal input gives equal output.
    compressor = zlib.compressobj(wbits=_GZIP_WBITS)
    return compressor.compress(data) + compressor.flush()


def _gzip_decompress(block: bytes | memoryview, size_bytes: int) -> bytes:
    decompressor = zlib.decompressobj(wbits=_GZIP_WBITS)
    try:
        # One byte more than declared detects an oversized block without decompressing all of it.
        data = decompressor.decompress(block, size_bytes + 1)
        if len(data) <= size_bytes:
            data += decompressor.decompress(decompressor.unconsumed_tail, 1)
    except zlib.error as error:
        raise CorruptBatch(reason=f"gzip: {error}") from None
    if not decompressor.eof or decompressor.unused_data:
        raise CorruptBatch(reason="gzip: the block does not end where the body does")
    return data


def _lz4_compress(data: bytes) -> bytes:
    import cramjam  # noqa: PLC0415 - the SDK imports a codec's library when it is first used

    # Level 0 is LZ4's fast mode. The library's default takes nine times as long.
    compressor = cramjam.lz4.Compressor(level=0, content_checksum=False, block_linked=False)
    compressor.compress(data)
    return bytes(compressor.finish())


def _lz4_decompress(block: bytes | memoryview, size_bytes: int) -> bytes:
    import cramjam  # noqa: PLC0415 - the SDK imports a codec's library when it is first used

    blocks_max = _LZ4_BLOCKS_MIN + size_bytes // _LZ4_BLOCK_BYTES_MIN
    try:
        extent = measure_lz4(block, blocks_max)
        # Released clients read only one frame.
        if extent.frames != 1:
            raise CorruptBatch(reason="lz4: the block does not end where the body does")
        if extent.blocks > blocks_max:
            raise CorruptBatch(reason=f"lz4: more than {blocks_max} blocks for {size_bytes} bytes")
        data = bytearray(min(size_bytes, extent.bytes_max))
        return bytes(memoryview(data)[: cramjam.lz4.decompress_into(block, data)])
    except (ValueError, cramjam.DecompressionError) as error:
        raise CorruptBatch(reason=f"lz4: {error}") from None


def _zstd_compress(data: bytes) -> bytes:
    import zstandard  # noqa: PLC0415 - the SDK imports a codec's library when it is first used

    return bytes(zstandard.ZstdCompressor(level=1).compress(data))


def _zstd_decompress(block: bytes | memoryview, size_bytes: int) -> bytes:
    import zstandard  # noqa: PLC0415 - the SDK imports a codec's library when it is first used

    try:
        # The library allocates the size that the frame declares, regardless of any limit, so check it first.
        # Our encoder always writes the size, so a frame without one (-1) is invalid.
        if zstandard.frame_content_size(block) != size_bytes:
            raise CorruptBatch(reason="zstd: the frame's size is not the body's")
        # The library ignores data after an empty frame, and the contents of skippable frames.
        if not size_bytes and bytes(block) != _zstd_compress(b""):
            raise CorruptBatch(reason="zstd: the block does not end where the body does")
        decompressor = zstandard.ZstdDecompressor()
        return bytes(decompressor.decompress(block, size_bytes, allow_extra_data=False))
    except zstandard.ZstdError as error:
        raise CorruptBatch(reason=f"zstd: {error}") from None


_Compress = Callable[[bytes], bytes]
_Decompress = Callable[[bytes | memoryview, int], bytes]

_CODECS: Final = MappingProxyType[Codec, tuple[_Compress, _Decompress]](
    {
        Codec.NONE: (bytes, _none_decompress),
        Codec.GZIP: (_gzip_compress, _gzip_decompress),
        Codec.LZ4: (_lz4_compress, _lz4_decompress),
        Codec.ZSTD: (_zstd_compress, _zstd_decompress),
    }
)


def _codec_functions(codec: Codec) -> tuple[_Compress, _Decompress]:
    if codec not in _CODECS:
        raise UnsupportedFormat(what=f"millpond does not store {codec.name.lower()} batches; use lz4 or zstd")
    return _CODECS[codec]
