"""Shortens a Produce request that exceeds the size limit, while it arrives. It does no I/O.

If its connection were closed instead, the client would resend the request until its delivery timeout. So each
batch that does not fit is cut down to its header, for which `handlers.produce` responds MESSAGE_TOO_LARGE.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final, TypeVar

from millpond_gateway.kafka.protocol.reading import Cursor, Malformed
from millpond_gateway.kafka.protocol.records import HEADER, LENGTH_END

PRODUCE_KEY: Final = b"\0\0"
"""How the frame of a Produce request begins."""
FLEXIBLE_VERSION: Final = 9
IDS_VERSION: Final = 13
FIELDS_BYTES: Final = 1 << 20
"""The part of the limit that batches leave to the other fields."""
_CUT: Final = b"\x7f\xff\xff\xff"
"""The length in the header of a batch that was cut."""
_LENGTH: Final = slice(LENGTH_END - len(_CUT), LENGTH_END)

T = TypeVar("T")
Steps = Generator[None, None, T]
"""Yields whenever it needs more bytes."""


def was_cut(batch: bytes | memoryview) -> bool:
    """Whether this is what `OversizedProduce` has left of a batch."""
    return len(batch) == HEADER.size and batch[_LENGTH] == _CUT


class OversizedProduce:
    """Copies a request of `size` bytes to `kept`, which stays within `limit` bytes."""

    def __init__(self, size: int, limit: int) -> None:
        self.kept: Final = bytearray()
        self.missing = size
        """How many bytes of the request have not arrived."""
        self._limit = limit
        self._unread = memoryview(b"")
        self._is_flexible = False
        self._steps = self._request()

    def feed(self, data: bytes) -> bytes:
        """Take the next bytes, and return those that follow the request. Raises Malformed."""
        self._unread = memoryview(data)[: self.missing]
        size = len(self._unread)
        self.missing -= size
        next(self._steps, None)
        return data[size:]

    def _request(self) -> Steps[None]:
        version = int.from_bytes((yield from self._copy(8))[2:4])
        yield from self._copy((yield from self._length(2)))  # the client id, which is never compact
        self._is_flexible = version >= FLEXIBLE_VERSION
        yield from self._tagged_fields()
        yield from self._copy((yield from self._length(2)))  # the transactional id
        yield from self._copy(6)  # acks and the timeout
        for _ in range((yield from self._length(4))):
            yield from self._copy(16 if version >= IDS_VERSION else (yield from self._length(2)))
            for _ in range((yield from self._length(4))):
                yield from self._copy(4)  # the partition
                yield from self._batch()
                yield from self._tagged_fields()
            yield from self._tagged_fields()
        yield from self._tagged_fields()

    def _batch(self) -> Steps[None]:
        length_at = len(self.kept)
        size = yield from self._length(4)
        if size <= max(HEADER.size, self._limit - FIELDS_BYTES - len(self.kept)):
            yield from self._copy(size)
            return
        self.kept[length_at:] = bytes([HEADER.size + 1]) if self._is_flexible else HEADER.size.to_bytes(4)
        header = yield from self._copy(HEADER.size)
        header[_LENGTH] = _CUT
        self.kept[-HEADER.size :] = header
        yield from self._advance(size - HEADER.size, is_kept=False)

    def _tagged_fields(self) -> Steps[None]:
        for _ in range((yield from self._varint()) if self._is_flexible else 0):
            yield from self._varint()
            yield from self._copy((yield from self._varint()))

    def _length(self, fixed_size: int) -> Steps[int]:
        """Copy the length of a string, a list or a batch, and return it. That of null is 0."""
        if self._is_flexible:
            return max((yield from self._varint()) - 1, 0)
        return max(int.from_bytes((yield from self._copy(fixed_size)), signed=True), 0)

    def _varint(self) -> Steps[int]:
        encoded = yield from self._copy(1)
        while encoded[-1] >= 0x80 and len(encoded) < 5:
            encoded += yield from self._copy(1)
        return Cursor(bytes(encoded), 0, 0).varint()

    def _copy(self, size: int) -> Steps[bytearray]:
        start = len(self.kept)
        if start + size > self._limit:
            raise Malformed(f"its request has more than {self._limit} bytes without its batches")
        yield from self._advance(size, is_kept=True)
        return self.kept[start:]

    def _advance(self, size: int, *, is_kept: bool) -> Steps[None]:
        while size:
            while not self._unread:
                yield
            piece, self._unread = self._unread[:size], self._unread[size:]
            size -= len(piece)
            if is_kept:
                self.kept.extend(piece)
