"""Compresses and decompresses records with Kafka's codecs. Decompression is limited in size."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

import cramjam
import lz4.frame
import zstandard

GZIP, SNAPPY, LZ4, ZSTD = 1, 2, 3, 4
"""Kafka's numbers for the codecs."""
_GZIP_WBITS: Final = 31
_XERIAL: Final = b"\x82SNAPPY\x00"
"""What Java's library puts before snappy, in blocks with their sizes. Others write plain snappy."""
_XERIAL_HEAD_BYTES: Final = 16


class DecompressionFailed(Exception):
    """The compressed data is invalid, or unpacks to more than the limit."""


def unpack(codec: int, block: bytes, bytes_max: int) -> bytes:
    """Decompress a block to at most `bytes_max` bytes. Raises Damaged, and KeyError for an unknown codec."""
    read = _UNPACK[codec]
    try:
        data = read(block, bytes_max)
    except (zlib.error, RuntimeError, EOFError, zstandard.ZstdError, cramjam.DecompressionError) as error:
        raise DecompressionFailed(str(error)) from None
    if len(data) > bytes_max:
        raise DecompressionFailed(f"more than {bytes_max} bytes")
    return data


def pack(codec: int, data: bytes) -> bytes:
    """Compress data with gzip, LZ4 or zstd: the codecs that the cluster's logs use."""
    return _PACK[codec](data)


def _from_gzip(block: bytes, bytes_max: int) -> bytes:
    unpacker = zlib.decompressobj(wbits=_GZIP_WBITS)
    data = unpacker.decompress(block, bytes_max + 1)
    if not unpacker.eof and len(data) <= bytes_max:
        raise DecompressionFailed("gzip without its end")
    return data


def _from_lz4(block: bytes, bytes_max: int) -> bytes:
    unpacker = lz4.frame.LZ4FrameDecompressor()
    data = bytes(unpacker.decompress(block, bytes_max + 1))
    if not unpacker.eof and len(data) <= bytes_max:
        raise DecompressionFailed("lz4 without its end")
    return data


def _from_zstd(block: bytes, bytes_max: int) -> bytes:
    with zstandard.ZstdDecompressor().stream_reader(block, read_across_frames=True) as reader:
        return bytes(reader.read(bytes_max + 1))


def _from_snappy(block: bytes, bytes_max: int) -> bytes:
    if not block.startswith(_XERIAL):
        return _from_plain_snappy(block, bytes_max)
    parts, at = [], _XERIAL_HEAD_BYTES
    while at < len(block):
        size = int.from_bytes(block[at : at + 4])
        at += 4
        if at + size > len(block):
            raise DecompressionFailed("snappy without its end")
        parts.append(_from_plain_snappy(block[at : at + size], bytes_max))
        bytes_max -= len(parts[-1])
        at += size
    return b"".join(parts)


def _from_plain_snappy(block: bytes, bytes_max: int) -> bytes:
    size = shift = 0
    for byte in block[:5]:
        size |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            break
    if size > bytes_max:  # it would be allocated at once
        raise DecompressionFailed(f"snappy of {size} bytes")
    return bytes(cramjam.snappy.decompress_raw(block))


def _to_gzip(data: bytes) -> bytes:
    packer = zlib.compressobj(level=1, wbits=_GZIP_WBITS)
    return packer.compress(data) + packer.flush()


def _to_lz4(data: bytes) -> bytes:
    # Java's clients read only blocks that do not depend on each other.
    return bytes(lz4.frame.compress(data, block_linked=False, store_size=False))


def _to_zstd(data: bytes) -> bytes:
    return zstandard.ZstdCompressor(level=1).compress(data)


_UNPACK: Final[Mapping[int, Callable[[bytes, int], bytes]]] = MappingProxyType(
    {GZIP: _from_gzip, SNAPPY: _from_snappy, LZ4: _from_lz4, ZSTD: _from_zstd}
)
_PACK: Final[Mapping[int, Callable[[bytes], bytes]]] = MappingProxyType(
    {GZIP: _to_gzip, LZ4: _to_lz4, ZSTD: _to_zstd}
)
