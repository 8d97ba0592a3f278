"""Frames of direct connections between brokers: messages with a number and a MAC. Does no I/O.

    frame     the length of the rest (4 bytes), a MAC of what follows (16), the frame's number (8), envelopes
    envelope  the length of the message (4), the length of its body (4), the message, the body

Both ends count the frames of each direction. One that was altered, repeated, dropped or reordered is refused,
which ends the connection. `FrameSocket` adds and removes the length.

The MAC is HMAC-SHA256. A large frame has AES-GMAC instead, which takes a fraction of the time. Its nonce
is the frame's number, so a key must serve only one direction of one connection.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Sequence
from hashlib import sha256
from typing import Final

from millpond_broker.rpc.peers.frames import MESSAGE_BYTES_MAX, PIECE_MAC_BYTES, PeerEnvelope
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason

SMALL_BYTES_MAX: Final = 64 << 10
"""A frame takes further envelopes until it has this size."""
GMAC_BYTES_MIN: Final = 2048
"""A frame is large if its MAC covers this much."""

_BLOCK_BYTES: Final = sha256().block_size
_NUMBER: Final = struct.Struct(">Q")
_LENGTHS: Final = struct.Struct(">II")
_ENVELOPES_AT: Final = PIECE_MAC_BYTES + _NUMBER.size
FRAME_BYTES_MAX: Final = MESSAGE_BYTES_MAX + SMALL_BYTES_MAX + 1024
"""The largest length that a frame may declare."""


class Direction:
    """Packs or verifies the numbered, authenticated frames of one direction of a connection."""

    def __init__(self, key: bytes) -> None:
        # A broker loads this module with `cryptography` hidden, so that PySyncObj does not load all of that.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415 - see above

        # HMAC from its two hashes with the key already in them (RFC 2104, section 4). Copying an `hmac`
        # object takes twice as long. `hmac.digest` releases the GIL, which can take many times as long.
        block = (key if len(key) <= _BLOCK_BYTES else sha256(key).digest()).ljust(_BLOCK_BYTES, b"\0")
        self._new_inner = sha256(bytes(byte ^ 0x36 for byte in block)).copy
        self._new_outer = sha256(bytes(byte ^ 0x5C for byte in block)).copy
        self._gmac = AESGCM(hmac.digest(key, b"GMAC", "sha256"))
        self._number = 0

    def _mac_of(self, data: bytes | memoryview) -> bytes:
        if len(data) >= GMAC_BYTES_MIN:
            return self._gmac.encrypt(self._number.to_bytes(12), b"", data)
        inner, outer = self._new_inner(), self._new_outer()
        inner.update(data)
        outer.update(inner.digest())
        return outer.digest()[:PIECE_MAC_BYTES]

    def pack(self, envelopes: Sequence[PeerEnvelope]) -> list[bytes]:
        """Return the parts of the next frame, with these envelopes."""
        self._number += 1
        start = _NUMBER.pack(self._number)
        parts = [b""]  # the place of the MAC
        for message, body in envelopes:
            message_bytes = len(message)
            body_bytes = len(body)
            assert message_bytes + body_bytes <= MESSAGE_BYTES_MAX, "larger messages are refused before"
            start += _LENGTHS.pack(message_bytes, body_bytes) + message
            parts += (start, body)
            start = b""
        parts[0] = self._mac_of(b"".join(parts))
        return parts

    def unpack(self, frame: memoryview) -> list[PeerEnvelope]:
        """Return the envelopes of the next frame. Raises LinkRefused, after which the object is unusable."""
        at = _ENVELOPES_AT
        size = len(frame)
        if size < at:
            raise LinkRefused(Reason.MALFORMED, f"a frame of {size} bytes")
        self._number += 1
        if not hmac.compare_digest(self._mac_of(frame[PIECE_MAC_BYTES:]), frame[:PIECE_MAC_BYTES]):
            raise LinkRefused(Reason.ALTERED, "a frame with a wrong MAC")
        (number,) = _NUMBER.unpack_from(frame, PIECE_MAC_BYTES)
        if number != self._number:
            raise LinkRefused(Reason.ALTERED, f"frame {number} instead of {self._number}")
        envelopes: list[PeerEnvelope] = []
        while at < size:
            message_at = at + _LENGTHS.size
            if message_at > size:
                raise LinkRefused(Reason.MALFORMED, "a frame that ends within a message")
            message_bytes, body_bytes = _LENGTHS.unpack_from(frame, at)
            body_at = message_at + message_bytes
            at = body_at + body_bytes
            if at > size:
                raise LinkRefused(Reason.MALFORMED, "a frame that ends within a message")
            envelopes += ((bytes(frame[message_at:body_at]), bytes(frame[body_at:at])),)
        return envelopes
