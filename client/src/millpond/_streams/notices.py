"""What the ends of a stream say about it. Notices begin with a zero byte, as no protobuf message does."""

from __future__ import annotations

import struct
from typing import Final, NamedTuple, Self

WISH_KEY: Final = "millpond-direct"
"""The key of the wish in the metadata of a call."""
NOTICE: Final = b"\0"
MOVED: Final = b"\0moved"
END: Final = b"\0end"
END_FRAME: Final = memoryview(END)
TICKET_BYTES: Final = 16

SIGNS_KEY: Final = "millpond-signs"
"""In the metadata of a call: the client knows the notices below. It sends none before it has got one."""
PIECE: Final = b"\0part"
LAST_PIECE: Final = b"\0last"
"""Each is followed by bytes of a message."""
FAST: Final = b"\0fast"
"""The link is fast enough for whole messages."""
RECEIVING: Final = b"\0receiving"
"""More bytes of a message have arrived."""
PROBE: Final = b"\0probe"
"""Asks for ALIVE."""
ALIVE: Final = b"\0alive"
GREETING_METHODS: Final = frozenset({"Produce", "Use"})
"""A broker that begins a metadata watch with ALIVE also begins these streams so."""

_OFFER: Final = struct.Struct(f">6sH{TICKET_BYTES}s{TICKET_BYTES}s")


def wish(port: int | str, *, is_encrypted: bool) -> str:
    """Return the wish of a client that has dialled this port.

    A broker grants only the wish that describes its own port. Any other has passed a proxy or a mapped port,
    which a direct connection must not bypass, and usually cannot.
    """
    return f"{port},tls" if is_encrypted else str(port)


class Offer(NamedTuple):
    """Where a stream may move. Ticket and receipt are random, and valid once."""

    port: int
    ticket: bytes
    receipt: bytes

    def pack(self) -> bytes:
        """Return the offer as a message."""
        return _OFFER.pack(b"\0offer", *self)

    @classmethod
    def unpack(cls, message: bytes) -> Self:
        """Return the offer in a message."""
        return cls(*_OFFER.unpack_from(message)[1:])
