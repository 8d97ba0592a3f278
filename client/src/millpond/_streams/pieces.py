"""Large messages cross gRPC in pieces, until their receiver has found the link fast (rule N4).

gRPC shows only whole messages. On a slow link, a large one would look like silence, and would hold up the
pings and heartbeats that share its connection.

Each end of a stream has one `Pieces`: in the SDK's `_transport/connection/stream_pump.py` and
`_transport/connection/silence.py`, and in the broker's `rpc/streams.py` and `rpc/metadata.py`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final

from millpond._streams.notices import FAST, LAST_PIECE, PIECE, RECEIVING
from millpond.wire.errors import InvalidRequest

PIECE_BYTES: Final = 32 << 10
"""The size of a piece. It takes 2.6 s at 100 kbit/s, about half of the shortest time-out of a stream."""
SAMPLE_BYTES: Final = 512 << 10
SAMPLE_SECONDS: Final = 0.125
"""A link is fast once it has carried SAMPLE_BYTES within this time."""
FAST_SECONDS: Final = 1.0
"""After so long without a large message, a link has to prove again that it is fast."""
REPORT_SECONDS: Final = 5.0
"""How often the receiver of pieces sends RECEIVING. If it were silent, it would get a ping, which would wait
behind the pieces.
"""


class Pieces:
    """Splits the messages of one end of a stream, and joins those of the other."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.is_wanted = False
        """Whether the other end understands pieces, and has not said FAST."""
        self._fast_until = math.inf
        """Large messages go whole until this time. Infinity until the other end has said FAST."""
        self._joined: list[bytearray] = []
        """The pieces so far of the message that is arriving. One growing buffer would fragment the heap."""
        self.joined_bytes = 0
        self._sample_at = 0.0
        """When the current measurement of the link's speed began; `_sample_bytes` have arrived since."""
        self._sample_bytes = 0
        self._reported_at: float | None = None

    def note_fast(self) -> None:
        """The other end has said FAST."""
        self.is_wanted = False
        self._fast_until = asyncio.get_running_loop().time() + FAST_SECONDS

    async def write(self, message: bytes, write: Callable[[bytes], Awaitable[object]]) -> None:
        """Write a message, in pieces for as long as they are wanted."""
        if len(message) <= PIECE_BYTES:
            await write(message)
            return
        now = asyncio.get_running_loop().time
        if now() > self._fast_until:
            self.is_wanted = True
        at = 0
        while self.is_wanted and len(message) - at > PIECE_BYTES:
            await write(PIECE + message[at : at + PIECE_BYTES])
            at += PIECE_BYTES
        await write(LAST_PIECE + message[at:] if at else message)
        if not self.is_wanted and self._fast_until < math.inf:
            self._fast_until = now() + FAST_SECONDS

    def join(self, piece: bytes, now: float, tell: Callable[[bytes], None]) -> bytes | None:
        """Return the message that this piece completes, or None. Raises InvalidRequest if that is too large.

        `tell` sends a notice to the other end.
        """
        data = memoryview(piece)[len(PIECE) :]
        if self.joined_bytes + len(data) > self._bytes_max:
            raise InvalidRequest(reason=f"a message in pieces exceeds the limit of {self._bytes_max} bytes")
        self.joined_bytes += len(data)
        if self._joined and len(self._joined[-1]) < PIECE_BYTES:  # tiny pieces must not lengthen the list
            self._joined[-1] += data
        else:
            self._joined.append(bytearray(data))
        if self._reported_at is None:
            self._reported_at = now
        elif now >= self._reported_at + REPORT_SECONDS:
            self._reported_at = now
            tell(RECEIVING)
        if now - self._sample_at > SAMPLE_SECONDS:
            self._sample_at = now
            self._sample_bytes = 0
        elif self._sample_bytes < SAMPLE_BYTES:
            self._sample_bytes += len(data)
            if self._sample_bytes >= SAMPLE_BYTES:
                tell(FAST)
        if piece.startswith(PIECE):
            return None
        message = b"".join(self._joined)
        self._joined, self.joined_bytes = [], 0
        return message
