"""Receipts: the lease of one message, encoded as text, with which any client can settle the message."""

from __future__ import annotations

import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Final, NamedTuple

from millpond.wire.errors import InvalidRequest

FORMAT: Final = 1
_HEAD: Final = struct.Struct(">B16sIQQ")
CHARACTERS_MAX: Final = 1000


class Receipt(NamedTuple):
    """Identifies one message and its lease. `str` encodes the receipt, and `parse` decodes it."""

    group: str
    topic_id: bytes
    partition: int
    offset: int
    ticket: int

    def __str__(self) -> str:
        head = _HEAD.pack(FORMAT, self.topic_id, self.partition, self.offset, self.ticket)
        return urlsafe_b64encode(head + self.group.encode()).rstrip(b"=").decode()

    @classmethod
    def parse(cls, text: str) -> Receipt:
        """Decode a receipt. Raises InvalidRequest."""
        try:
            if len(text) > CHARACTERS_MAX:
                raise ValueError("it is too long")
            data = urlsafe_b64decode(text.encode("ascii") + b"=" * (-len(text) % 4))
            version, *fields = _HEAD.unpack_from(data)
            receipt = cls(data[_HEAD.size :].decode(), *fields)
            if version != FORMAT or str(receipt) != text:
                raise ValueError("it is another format")
        except (ValueError, struct.error):
            raise InvalidRequest(reason=f"{text[:40]!r} is not a receipt") from None
        return receipt
