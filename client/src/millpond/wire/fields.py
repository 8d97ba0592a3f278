"""Writes large fields of protobuf messages by hand, since protobuf's own encoder copies them three times.

Protobuf parses concatenated messages as one message with the fields of all. So the small fields are still
encoded by the library, the large ones are appended, and the reader sees no difference. The SDK's producer
stream, and the broker's fetch and replication streams, write batches in this way.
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
    """Return the bytes that go before a payload of `size_bytes`, which is a field of a nested message.

    `outer` is the field number of the nested message, and `inner` that of the payload within it. `others` are
    the nested message's other fields, already encoded.
    """
    assert max(outer, inner) < 16, "a tag has one byte"
    head = b"%b%c%b" % (others, inner << 3 | _WITH_LENGTH, varint(size_bytes))
    return b"%c%b%b" % (outer << 3 | _WITH_LENGTH, varint(len(head) + size_bytes), head)
