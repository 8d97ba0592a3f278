"""Writes large fields of protobuf messages by hand, since protobuf's own encoder copies them three times.

Encoded messages that follow each other parse as one, with the fields of all. So protobuf still encodes all
that is small, and the reader sees no difference.
"""

from __future__ import annotations

from typing import Final

LARGE_BYTES: Final = 32 << 10
"""Below this size, copying bytes costs less than handling them apart."""

_WITH_LENGTH: Final = 2
"""The wire type of messages and bytes: a tag, the length, and the data."""


def varint(number: int) -> bytes:
    """Encode a number like protobuf: seven bits in each byte, the lowest first."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def before_bytes(outer: int, others: bytes, inner: int, size_bytes: int) -> bytes:
    """Encode the field number `outer`, up to where the bytes of its own field number `inner` follow. `others`
    are its other fields, encoded.
    """
    assert max(outer, inner) < 16, "a tag has one byte"
    head = b"%b%c%b" % (others, inner << 3 | _WITH_LENGTH, varint(size_bytes))
    return b"%c%b%b" % (outer << 3 | _WITH_LENGTH, varint(len(head) + size_bytes), head)
