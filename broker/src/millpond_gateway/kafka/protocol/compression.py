"""Compresses and decompresses records with Kafka's codecs. Decompression is limited in size.

`records` is the only caller.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from io import BytesIO
from types import MappingProxyType
from typing import Final

import cramjam
import zstandard

from millpond.gateways import measure_lz4
from millpond_gateway.kafka.protocol.batch_limits import check_count

GZIP = 1
SNAPPY = 2
LZ4 = 3
ZSTD = 4
"""Kafka's numbers for the codecs."""
_GZIP_WBITS: Final = 31
_XERIAL: Final = b"\x82SNAPPY\x00"
"""The first bytes of snappy as Java's library writes it, in blocks that each have their size before them.
Other clients write plain snappy.
"""
_XERIAL_HEAD_BYTES: Final = 16
BLOCKS_MAX: Final = 4096
"""The limit for the gzip members, LZ4 frames or blocks, or snappy blocks of one batch. Each costs time, even
if it is empty. Clients write one member or frame, or blocks of 32 KiB."""
_STEP_BYTES: Final = 64 << 10
"""How much input a decompressor gets at once. It copies all input beyond the end of its gzip member, so
larger steps would make many small members slow.
"""
_LZ4_HEAD: Final = bytes.fromhex("04224d18 60 40 82")
"""The header of an LZ4 frame as Kafka writes it: independent blocks of up to 64 KiB, without checksums."""
_LZ4_BLOCK_BYTES: Final = 64 << 10
_LZ4_IS_UNCOMPRESSED: Final = 1 << 31
_BUFFER_FULL: Final = "failed to write whole buffer"
"""The text with which cramjam says that the output does not fit. It has only one class for all errors."""


class DecompressionFailed(Exception):
    """The compressed data is invalid."""


def unpack(codec: int, block: bytes, bytes_max: int) -> bytes:
    """Decompress a block of a known codec. Raises DecompressionFailed, and BatchTooLarge over `bytes_max`."""
    read = _UNPACK[codec]
    try:
        data = read(block, bytes_max)
    except (zlib.error, ValueError, zstandard.ZstdError, cramjam.DecompressionError) as error:
        raise DecompressionFailed(str(error)) from None
    check_count(len(data), bytes_max, "unpacked bytes")
    return data


def pack(codec: int, data: bytes | memoryview) -> bytes:
    """Compress data with gzip, LZ4 or zstd: the codecs that the cluster's logs use."""
    return _PACK[codec](data)


def _from_gzip(block: bytes, bytes_max: int) -> bytes:
    """Decompress gzip members, of which several may follow each other."""
    data = BytesIO()
    at = 0
    members = 0
    while at < len(block):
        members += 1
        check_count(members, BLOCKS_MAX, "compressed pieces")
        unpacker = zlib.decompressobj(wbits=_GZIP_WBITS)
        while not unpacker.eof:
            if not (step := block[at : at + _STEP_BYTES]):
                raise DecompressionFailed("the end is missing")
            data.write(unpacker.decompress(step, bytes_max + 1 - data.tell()))
            check_count(data.tell(), bytes_max, "unpacked bytes")
            at += len(step)
        at -= len(unpacker.unused_data)
    return data.getvalue()


def _from_lz4(block: bytes, bytes_max: int) -> bytes:
    extent = measure_lz4(block, BLOCKS_MAX)
    check_count(max(extent.frames, extent.blocks), BLOCKS_MAX, "compressed pieces")
    data = bytearray(min(extent.bytes_max, bytes_max))
    try:
        return bytes(memoryview(data)[: cramjam.lz4.decompress_into(block, data)])
    except cramjam.DecompressionError as error:
        if _BUFFER_FULL in str(error):
            check_count(len(data) + 1, bytes_max, "unpacked bytes")
        raise


def _from_zstd(block: bytes, bytes_max: int) -> bytes:
    with zstandard.ZstdDecompressor().stream_reader(block, read_across_frames=True) as reader:
        return bytes(reader.read(bytes_max + 1))


def _from_snappy(block: bytes, bytes_max: int) -> bytes:
    if not block.startswith(_XERIAL):
        return _from_plain_snappy(block, bytes_max, bytes_max)
    parts = []
    at = _XERIAL_HEAD_BYTES
    left = bytes_max
    while at < len(block):
        size = int.from_bytes(block[at : at + 4])
        at += 4
        if at + size > len(block):
            raise DecompressionFailed("snappy without its end")
        parts.append(_from_plain_snappy(block[at : at + size], bytes_max, left))
        check_count(len(parts), BLOCKS_MAX, "compressed pieces")
        left -= len(parts[-1])
        at += size
    return b"".join(parts)


def _from_plain_snappy(block: bytes, bytes_max: int, left: int) -> bytes:
    """Decompress one block of snappy. `left`: how much of `bytes_max` the batch's earlier
    blocks have left.
    """
    size = shift = 0
    for byte in block[:5]:
        size |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            break
    # Check the size that the block announces, since the library would allocate it at once.
    check_count(bytes_max - left + size, bytes_max, "unpacked bytes")
    return bytes(cramjam.snappy.decompress_raw(block))


def _to_gzip(data: bytes | memoryview) -> bytes:
    packer = zlib.compressobj(level=1, wbits=_GZIP_WBITS)
    return packer.compress(data) + packer.flush()


def _to_lz4(data: bytes | memoryview) -> bytes:
    """Write an LZ4 frame as Kafka does. cramjam's own frames will not do: Java's clients refuse blocks that
    depend on each other, and kafka-go refuses the checksums of blocks, which cramjam always writes.
    """
    parts = [_LZ4_HEAD]
    for at in range(0, len(data), _LZ4_BLOCK_BYTES):
        plain = bytes(data[at : at + _LZ4_BLOCK_BYTES])
        block = bytes(cramjam.lz4.compress_block(plain, store_size=False))
        if len(block) < len(plain):
            parts += len(block).to_bytes(4, "little"), block
        else:
            parts += (len(plain) | _LZ4_IS_UNCOMPRESSED).to_bytes(4, "little"), plain
    return b"".join((*parts, bytes(4)))


def _to_zstd(data: bytes | memoryview) -> bytes:
    return zstandard.ZstdCompressor(level=1).compress(data)


_UNPACK: Final[Mapping[int, Callable[[bytes, int], bytes]]] = MappingProxyType(
    {
        GZIP: _from_gzip,
        SNAPPY: _from_snappy,
        LZ4: _from_lz4,
        ZSTD: _from_zstd,
    }
)
_PACK: Final[Mapping[int, Callable[[bytes | memoryview], bytes]]] = MappingProxyType(
    {GZIP: _to_gzip, LZ4: _to_lz4, ZSTD: _to_zstd}
)
