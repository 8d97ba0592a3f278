"""The format of the journal's files (rule 72).

A *record* is a marker, a checksum, a length, and pieces. A *piece* is the path of a segment below the
directory of logs, a position, and the bytes that belong there.

After a damaged record, the next one is found by its marker. A user's bytes could look like a record there, so
the checksum also covers the id of the data directory.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from crc32c import crc32c

_MARKER: Final = b"\xa7mpj"
_RECORD: Final = struct.Struct("<4sII")  # marker, checksum, size of the pieces
_PIECE: Final = struct.Struct("<HQI")  # size of the path, position, size of the data


class Piece(NamedTuple):
    """A copy of some bytes of a segment."""

    segment: str
    position: int
    data: bytes | memoryview


def pack(pieces: Iterable[tuple[str, int, bytes | memoryview]], directory_id: str) -> bytes:
    """Return one record. Each piece has the fields of `Piece`."""
    parts: list[bytes | memoryview] = []
    for segment, position, data in pieces:
        name = segment.encode()
        parts += (_PIECE.pack(len(name), position, len(data)), name, data)
    body = b"".join(parts)
    return _RECORD.pack(_MARKER, _checksum(body, directory_id), len(body)) + body


def unpack(content: bytes, directory_id: str, synced_bytes: int = 0) -> Iterator[Piece | None]:
    """Yield the pieces of a file, and None where records are damaged.

    An invalid end of the file is no damage if a crash may have interrupted its write. Each record is synced
    before the next is written, so that can only be the last one, and only if it ends after the `synced_bytes`
    that are known to have been durable.
    """
    view = memoryview(content)
    at = 0
    valid_to = 0  # where the last valid record ends
    while True:
        at = content.find(_MARKER, at)
        if at < 0 or at + _RECORD.size > len(content):
            break
        _, checksum, size_bytes = _RECORD.unpack_from(content, at)
        end = at + _RECORD.size + size_bytes
        if end > len(content) or _checksum(view[end - size_bytes : end], directory_id) != checksum:
            at += 1
            continue
        if at != valid_to:
            yield None
        at = end - size_bytes
        valid_to = end
        while at < end:
            name_bytes, position, data_bytes = _PIECE.unpack_from(content, at)
            start = at + _PIECE.size + name_bytes
            segment = content[at + _PIECE.size : start].decode()
            yield Piece(segment, position, view[start : start + data_bytes])
            at = start + data_bytes
    if valid_to < synced_bytes:
        yield None


def _checksum(body: bytes | memoryview, directory_id: str) -> int:
    return crc32c(body, crc32c(b"%s %d" % (directory_id.encode(), len(body))))
