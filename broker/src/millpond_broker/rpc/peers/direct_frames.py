"""Frames of direct connections between brokers: messages with a number and a MAC. Does no I/O.

    frame    the length of the rest (4 bytes), a MAC of what follows it (16), the frame's number (8), parcels
    parcel   the length of the message (4), the length of its body (4), the message, the body

Both ends count the frames of each direction. One that was altered, repeated, dropped or reordered is refused,
which ends the connection.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Iterator, Sequence
from typing import Final

from millpond.wire.frame_buffer import FrameBuffer
from millpond_broker.rpc.peers.frames import MESSAGE_BYTES_MAX, PIECE_MAC_BYTES, Parcel
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason

SMALL_BYTES_MAX: Final = 64 << 10
"""Parcels up to this size share a frame, and are copied into it. A larger one has a frame of its own."""

_HEAD: Final = struct.Struct(f">I{PIECE_MAC_BYTES}s")
_NUMBER: Final = struct.Struct(">Q")
_LENGTHS: Final = struct.Struct(">II")
FRAME_BYTES_MAX: Final = MESSAGE_BYTES_MAX + SMALL_BYTES_MAX + 1024
"""The largest length that a frame may declare."""


class Macs:
    """Computes the MACs of one direction. `hmac.digest` would prepare the key each time, and release the GIL,
    which can take many times as long.
    """

    def __init__(self, key: bytes) -> None:
        self._keyed = hmac.new(key, digestmod="sha256")

    def of(self, *parts: bytes | memoryview) -> bytes:
        """Return the MAC of the concatenated parts."""
        mac = self._keyed.copy()
        for part in parts:
            mac.update(part)
        return mac.digest()[:PIECE_MAC_BYTES]


class Packer:
    """Makes the frames of one direction."""

    def __init__(self, key: bytes) -> None:
        self._macs = Macs(key)
        self._number = 0

    def pack(self, parcels: Sequence[Parcel]) -> Iterator[bytes]:
        """Yield the bytes of frames with these parcels, to be sent one after another."""
        parts: list[bytes] = []
        size = 0
        for message, body in parcels:
            assert len(message) + len(body) <= MESSAGE_BYTES_MAX, "larger messages are refused before"
            lengths = _LENGTHS.pack(len(message), len(body))
            if len(body) > SMALL_BYTES_MAX:
                if parts:
                    yield self._small(parts)
                    parts, size = [], 0
                yield from self._large(lengths + message, body)
                continue
            parts += (lengths, message, body)
            size += len(message) + len(body)
            if size > SMALL_BYTES_MAX:
                yield self._small(parts)
                parts, size = [], 0
        if parts:
            yield self._small(parts)

    def _next_number(self) -> bytes:
        self._number += 1
        return _NUMBER.pack(self._number)

    def _small(self, parts: Sequence[bytes]) -> bytes:
        counted = b"".join((self._next_number(), *parts))
        return _HEAD.pack(PIECE_MAC_BYTES + len(counted), self._macs.of(counted)) + counted

    def _large(self, start: bytes, body: bytes) -> tuple[bytes, bytes]:
        """Return the start of a frame and its body separately, to avoid copying the body."""
        start = self._next_number() + start
        size = PIECE_MAC_BYTES + len(start) + len(body)
        return _HEAD.pack(size, self._macs.of(start, body)) + start, body


class Unpacker:
    """Collects the received bytes of one direction, and takes the parcels out of whole frames."""

    def __init__(self, key: bytes) -> None:
        self._macs = Macs(key)
        self._number = 0
        self._buffer = FrameBuffer(FRAME_BYTES_MAX)

    def room(self) -> memoryview:
        """Return the buffer to receive the next bytes into; never empty."""
        return self._buffer.room()

    def received(self, count: int) -> Iterator[Parcel]:
        """Account for `count` bytes written to `room`, and yield the parcels of the frames that they
        complete. Raises LinkRefused, after which the object cannot be used; the parcels before that are
        valid.
        """
        try:
            for frame in self._buffer.received(count):
                yield from self._parcels(frame)
        except ValueError as error:
            raise LinkRefused(Reason.MALFORMED, str(error)) from None

    def _parcels(self, frame: memoryview) -> Iterator[Parcel]:
        at = PIECE_MAC_BYTES + _NUMBER.size
        if len(frame) < at:
            raise LinkRefused(Reason.MALFORMED, f"a frame of {len(frame)} bytes")
        if not hmac.compare_digest(self._macs.of(frame[PIECE_MAC_BYTES:]), frame[:PIECE_MAC_BYTES]):
            raise LinkRefused(Reason.ALTERED, "a frame with a wrong MAC")
        self._number += 1
        (number,) = _NUMBER.unpack_from(frame, PIECE_MAC_BYTES)
        if number != self._number:
            raise LinkRefused(Reason.ALTERED, f"frame {number} instead of {self._number}")
        while at < len(frame):
            if len(frame) - at < _LENGTHS.size:
                raise LinkRefused(Reason.MALFORMED, "a frame that ends within a message")
            message_bytes, body_bytes = _LENGTHS.unpack_from(frame, at)
            body_at = at + _LENGTHS.size + message_bytes
            end = body_at + body_bytes
            if end > len(frame):
                raise LinkRefused(Reason.MALFORMED, "a frame that ends within a message")
            yield bytes(frame[at + _LENGTHS.size : body_at]), bytes(frame[body_at:end])
            at = end
