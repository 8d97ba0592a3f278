"""Notices: the control messages that the two ends of a stream put among its messages (rules N4 and N5).

A notice begins with a zero byte, as no protobuf message does. The SDK's
`_transport/connection/stream_pump.py` and the broker's `rpc/streams.py` exchange them.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple, Self

WISH_KEY: Final = "millpond-direct"
"""The key in a call's metadata with which a client asks for a direct connection; see `wish`."""
NOTICE: Final = b"\0"
"""The first byte of every notice."""
MOVED: Final = b"\0moved"
"""An end's last message on gRPC: its further messages are on the direct connection."""
END: Final = b"\0end"
"""An end's last frame on the direct connection."""
END_FRAME: Final = memoryview(END)
TICKET_BYTES: Final = 16

SIGNS_KEY: Final = "millpond-signs"
"""The key in a call's metadata with which a client says that it knows the notices below. The client sends
none of them before it has got one.
"""
PIECE: Final = b"\0part"
"""Followed by a piece of a large message."""
LAST_PIECE: Final = b"\0last"
"""Followed by the last piece of a large message. It has the same length as PIECE."""
FAST: Final = b"\0fast"
"""The link is fast enough for whole messages."""
RECEIVING: Final = b"\0receiving"
"""More bytes of a message have arrived."""
PROBE: Final = b"\0probe"
"""Asks for ALIVE."""
ALIVE: Final = b"\0alive"
"""A broker's sign of life. As a stream's first message it is a *greeting*: the broker knows these notices."""
GREETING_METHODS: Final = frozenset({"Produce", "Use"})
"""The bidirectional streams that a broker begins with a greeting."""

_OFFER: Final = struct.Struct(f">6sH{TICKET_BYTES}s{TICKET_BYTES}s")


def wish(port: int | str, *, is_encrypted: bool) -> str:
    """Return the value of WISH_KEY for a client that has dialled this port.

    A broker offers a direct connection only if the value describes its own port. Any other value shows that
    the call has passed a proxy or a mapped port, which a direct connection must not bypass, and usually
    cannot.
    """
    return f"{port},tls" if is_encrypted else str(port)


class Offer(NamedTuple):
    """A broker's offer of a direct connection, on `port` of the host that the client has dialled.

    The client sends the `ticket` there, and the broker proves itself with the `receipt`. Both are random, and
    valid once.
    """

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
