"""Splits messages into pieces with a sequence number and a MAC, and joins them again. Does no I/O.

Pieces that were altered, repeated, dropped or reordered are refused, which ends the link: `FrameSplitter` and
`FrameJoiner` count all pieces of a stream in step.

On links between voters, a message consists of bytes. On streams it is an envelope: a message and a body,
which is sent in separate pieces after the message, so that it does not have to be copied into the message and
out of it.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Iterator
from typing import Final

from google.protobuf.message import DecodeError

from millpond.wire.fields import varint
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason
from millpond_broker.v1 import peer_pb2 as pb

MESSAGE_BYTES_MAX: Final = 64 << 20
"""The limit for one message, which may be a snapshot of the metadata. It also bounds the memory for joining
pieces."""
FRAME_PAYLOAD_BYTES_MAX: Final = 1 << 20
"""The limit for the payload of a frame, so that a large message does not block the flow control of its
stream."""
FRAME_PIECES_MAX: Final = 1024
"""The limit for pieces in a frame, since even empty messages take memory."""
_PIECE_OVERHEAD_BYTES: Final = 64
FRAME_BYTES_MAX: Final = FRAME_PAYLOAD_BYTES_MAX + FRAME_PIECES_MAX * _PIECE_OVERHEAD_BYTES + 4096
"""The limit for gRPC messages on a link: a frame with its overhead, or a message of the handshake."""
STREAM_PAYLOAD_BYTES_MAX: Final = FRAME_PAYLOAD_BYTES_MAX + (64 << 10)
"""The payload limit on streams: a push of 1 MiB fits into one frame, together with its message and others."""
STREAM_FRAME_BYTES_MAX: Final = FRAME_BYTES_MAX + STREAM_PAYLOAD_BYTES_MAX - FRAME_PAYLOAD_BYTES_MAX
PIECE_MAC_BYTES: Final = 16
LAST: Final = 1
"""The flag of the last piece of a message."""
BODY: Final = 2
"""The flag of pieces that belong to the body of an envelope. They follow the message, and occur only on
streams."""
_ONE_SHOT_BYTES_MAX: Final = 2047
"""Up to this size, a MAC is computed in one call, on a copy of the data. Larger data are not copied, and
hashlib releases the GIL for them."""

_WIRE_BYTES: Final = 2
"""The protobuf wire type of messages and bytes: a tag, the length, and the data."""
_PIECES_TAG: Final = bytes([pb.PeerFrame.PIECES_FIELD_NUMBER << 3 | _WIRE_BYTES])
_PIECE_TAG: Final = bytes([pb.PeerPieces.PIECES_FIELD_NUMBER << 3 | _WIRE_BYTES])
_PAYLOAD_TAG: Final = bytes([pb.PeerPiece.PAYLOAD_FIELD_NUMBER << 3 | _WIRE_BYTES])

PeerEnvelope = tuple[bytes, bytes]
"""A message and its body. A message with a body is never empty."""


def parse_frame(data: bytes) -> pb.PeerFrame:
    """Parse a frame. Raises LinkRefused."""
    try:
        return pb.PeerFrame.FromString(data)
    except DecodeError:
        raise LinkRefused(Reason.MALFORMED, "not a valid PeerFrame") from None


class FrameSplitter:
    """Splits the messages of one stream into frames."""

    def __init__(self, key: bytes, payload_bytes_max: int = FRAME_PAYLOAD_BYTES_MAX) -> None:
        self._key = key
        self._payload_bytes_max = payload_bytes_max
        """The limit for each frame."""
        self._sequence = 0
        # The parts of the unfinished frame, without its tag and length.
        self._parts: list[bytes] = []
        self._bytes = 0
        self._pieces = 0
        self._room = payload_bytes_max
        """The remaining payload of the unfinished frame."""

    def cut(self, messages: Iterable[bytes]) -> Iterator[bytes]:
        """Yield encoded frames with these messages. Frames are as full as possible; none is held back."""
        for message in messages:
            assert len(message) <= MESSAGE_BYTES_MAX, "larger messages are refused before"
            yield from self._cut(message, 0, LAST)
        yield from self._flush_frame()

    def cut_envelopes(self, envelopes: Iterable[PeerEnvelope]) -> Iterator[bytes]:
        """Like `cut`, for the envelopes of a stream."""
        for message, body in envelopes:
            assert len(message) + len(body) <= MESSAGE_BYTES_MAX, "larger messages are refused before"
            assert message or not body, "a message with a body is not empty"
            if self._room < len(message) + len(body) <= self._payload_bytes_max:
                yield from self._flush_frame()  # avoids splitting the envelope, which would copy it
            yield from self._cut(message, 0, 0 if body else LAST)
            if body:
                yield from self._cut(body, BODY, LAST)
        yield from self._flush_frame()

    def _cut(self, data: bytes, flags: int, last: int) -> Iterator[bytes]:
        """Add the data as pieces with these `flags`, and yield the frames that fill up. The last piece also
        gets the flags `last`.
        """
        start = 0
        while True:
            if not self._room or self._pieces == FRAME_PIECES_MAX:
                yield from self._flush_frame()
            end = min(start + self._room, len(data))
            self._add_piece(data[start:end], flags | last if end == len(data) else flags)
            start = end
            if end == len(data):
                return

    def _flush_frame(self) -> Iterator[bytes]:
        """Yield the unfinished frame, if any."""
        if self._pieces:
            frame = b"".join((_PIECES_TAG, varint(self._bytes), *self._parts))
            self._parts = []
            self._bytes = 0
            self._pieces = 0
            self._room = self._payload_bytes_max
            yield frame

    def _add_piece(self, payload: bytes, flags: int) -> None:
        """Encode a piece like protobuf, but with one copy of the payload. Protobuf's own encoder copies it
        three or four times, which takes 2.7 ms for 1 MiB.
        """
        mac = _mac(self._key, self._sequence, flags, payload)
        fields = pb.PeerPiece(sequence=self._sequence, flags=flags, mac=mac).SerializeToString()
        before = _PAYLOAD_TAG + varint(len(payload))
        size = len(fields) + len(before) + len(payload)
        head = b"".join((_PIECE_TAG, varint(size), fields, before))
        self._parts += (head, payload)
        self._bytes += len(head) + len(payload)
        self._pieces += 1
        self._room -= len(payload)
        self._sequence += 1


class FrameJoiner:
    """Joins the frames of one stream to messages."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._sequence = 0
        self._parts: list[bytes] = []
        self._body: list[bytes] = []
        self._bytes = 0
        """The size of `_parts` and `_body`, which have the pieces of an unfinished message and of its
        body.
        """

    def join(self, frame: pb.PeerFrame) -> Iterator[bytes]:
        """Yield the messages that this frame completes. Raises LinkRefused, after which the object cannot be
        used; the messages before that are valid.
        """
        return (message for message, _ in self._join(frame, LAST))

    def join_envelopes(self, frame: pb.PeerFrame) -> Iterator[PeerEnvelope]:
        """Like `join`, for the envelopes of a stream."""
        return self._join(frame, LAST | BODY)

    def _join(self, frame: pb.PeerFrame, known_flags: int) -> Iterator[PeerEnvelope]:
        if frame.WhichOneof("kind") != "pieces":
            raise LinkRefused(Reason.MALFORMED, "an unexpected frame after the handshake")
        if len(frame.pieces.pieces) > FRAME_PIECES_MAX:
            raise LinkRefused(Reason.MALFORMED, f"{len(frame.pieces.pieces)} pieces in a frame")
        for piece in frame.pieces.pieces:
            payload = self._verify_piece(piece, known_flags)
            self._bytes += len(payload)
            if self._bytes > MESSAGE_BYTES_MAX:
                raise LinkRefused(Reason.TOO_LARGE, f"a message of more than {MESSAGE_BYTES_MAX} bytes")
            (self._body if piece.flags & BODY else self._parts).append(payload)
            if piece.flags & LAST:
                envelope = _concatenate(self._parts), _concatenate(self._body)
                self._parts = []
                self._body = []
                self._bytes = 0
                yield envelope

    def _verify_piece(self, piece: pb.PeerPiece, known_flags: int) -> bytes:
        payload = piece.payload
        if not hmac.compare_digest(piece.mac, _mac(self._key, piece.sequence, piece.flags, payload)):
            raise LinkRefused(Reason.ALTERED, "a piece with a wrong MAC")
        if piece.sequence != self._sequence:
            raise LinkRefused(Reason.ALTERED, f"piece {piece.sequence} instead of {self._sequence}")
        if piece.flags & ~known_flags:
            raise LinkRefused(Reason.MALFORMED, f"unknown flags {piece.flags}")
        if not payload and (piece.flags & ~LAST or not piece.flags & LAST):
            # Otherwise a peer could send such pieces without end, and never exceed the size limit.
            raise LinkRefused(Reason.MALFORMED, "an empty piece that is not the last")
        if piece.flags & BODY and not self._parts:
            raise LinkRefused(Reason.MALFORMED, "a body without a message")
        if self._body and not piece.flags & BODY:
            raise LinkRefused(Reason.MALFORMED, "a message continues after its body")
        self._sequence += 1
        return payload


def _concatenate(parts: list[bytes]) -> bytes:
    return parts[0] if len(parts) == 1 else b"".join(parts)


def _mac(key: bytes, sequence: int, flags: int, payload: bytes) -> bytes:
    head = sequence.to_bytes(8, "big") + flags.to_bytes(4, "big")
    if len(payload) <= _ONE_SHOT_BYTES_MAX:
        return hmac.digest(key, head + payload, "sha256")[:PIECE_MAC_BYTES]
    whole = hmac.new(key, head, "sha256")
    whole.update(payload)
    return whole.digest()[:PIECE_MAC_BYTES]
