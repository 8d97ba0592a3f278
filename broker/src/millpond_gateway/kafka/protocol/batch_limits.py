"""How much a produced batch may hold once it is unpacked. It does no I/O.

A few hundred compressed bytes can describe millions of records or headers, and each of those becomes an
object of some hundred bytes. So `records` and `compression` have them counted here, before a library builds
the objects.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond.errors import InvalidRecord

HEADER_BYTES_MIN: Final = 2
"""The size of a record's header with an empty name and value."""
UNCOUNTED_BYTES_MAX: Final = 1 << 20
"""Headers are not counted in records of up to this many bytes in total. The library builds those headers
faster than they could be counted, in at most 40 MiB.
"""


class BatchTooLarge(Exception):
    """A batch is valid, but holds more than a limit allows. Clients split such a batch, or give it up."""


class BatchLimits(NamedTuple):
    """The most that a batch may hold."""

    unpacked_bytes: int
    records: int
    headers: int
    """The number of headers in all records together."""


SMALL: Final = BatchLimits(unpacked_bytes=1 << 20, records=1 << 15, headers=1 << 15)
"""The limits of a batch that is converted on the event loop, which takes some milliseconds. Clients' default
batch sizes are within these limits.
"""
LARGEST: Final = BatchLimits(unpacked_bytes=32 << 20, records=1 << 18, headers=1 << 17)
"""The limits of any batch. Converting a batch of this size takes about 200 MiB, and its columns fit into what
our decoders accept.
"""


def check_count(count: int, limit: int, what: str) -> None:
    """Raise BatchTooLarge if a count is over its limit."""
    if count > limit:
        raise BatchTooLarge(f"the batch has more than {limit} {what}")


def check_headers(data: bytes | memoryview, at: int, records: int) -> None:
    """Count the headers of the uncompressed records that begin at `at`, unless the records have at most
    UNCOUNTED_BYTES_MAX.

    Raises BatchTooLarge and InvalidRecord.
    """
    if len(data) - at <= UNCOUNTED_BYTES_MAX:
        return
    total = 0
    try:
        for _ in range(records):
            length, at = _varint(data, at)
            end = at + length
            for _ in ("attributes", "timestamp", "offset"):
                _, at = _varint(data, at)
            for _ in ("key", "value"):
                length, at = _varint(data, at)
                at += max(length, 0)
            count, at = _varint(data, at)
            if not 0 <= count * HEADER_BYTES_MIN <= end - at:
                raise InvalidRecord(reason="a record is longer than it says")
            total = total + count
            at = end
    except IndexError:
        raise InvalidRecord(reason="the batch ends within a record") from None
    check_count(total, LARGEST.headers, "headers")


def _varint(data: bytes | memoryview, at: int) -> tuple[int, int]:
    """Return the signed number at a position, and the position after it."""
    byte = number = data[at]
    shift = 7
    while byte > 0x7F:
        if shift > 63:
            raise InvalidRecord(reason="a number in a record has more than ten bytes")
        at += 1
        byte = data[at]
        number = number & ((1 << shift) - 1) | byte << shift
        shift += 7
    return (number >> 1) ^ -(number & 1), at + 1
