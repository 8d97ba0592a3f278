"""A TCP or TLS port, and the sockets of its clients. Each protocol subclasses `Link` to parse its frames.

`mqtt.app` and `kafka.app` each have a `Listener`. The subclasses of `Link` are in their `framing` modules.
"""

from __future__ import annotations

import asyncio
import os
import socket
from asyncio.sslproto import SSLProtocol
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, Generic, TypeVar, cast

from millpond_gateway.shared.budget import ALLOWANCE_BYTES, Budget, Loan, Share
from millpond_gateway.shared.certificate import load_tls_context, reloading_certificate
from millpond_gateway.shared.platforms import QUICK_ACK, raise_descriptor_limit

BACKLOG: Final = 2048
"""How many connections may wait to be accepted."""
HANDSHAKE_SECONDS: Final = 10.0
"""How long a client's TLS handshake may take."""
LINGER_SECONDS: Final = 2.0
"""How long a client may take to read the last frame after `close`."""
QUICK_ACK_BYTES: Final = 1024
"""After a read of fewer bytes than this, the TCP acknowledgement is sent at once. Many clients send a frame
only when their previous frame is acknowledged, and Linux would delay that acknowledgement by 40 ms.
"""
READ_BYTES_MAX: Final = 256 << 10
"""The most that is read from a socket at a time."""
COPIES: Final = 4
"""How often a client's bytes are in memory on their way to a broker: as a frame, decoded, as a batch, and in
the request that carries it.
"""
TLS_BYTES: Final = 20 << 10
"""How much TLS reads from a socket at a time, and keeps for a paused link. That is outside the budget, and
asyncio's defaults take almost 1 MiB for each client. It must exceed the largest TLS record, or reading would
never resume.
"""
UNREAD_BYTES_MAX: Final = 8 << 20
"""The most that `receive_unread` reads: more than a socket's buffer holds."""


class Link(asyncio.BufferedProtocol):
    """The socket of one client, with flow control and a lingering close. Subclasses implement `received`."""

    def __init__(self, budget: Budget, unsent_bytes_max: int) -> None:
        """With more than `unsent_bytes_max` in the write buffer, asyncio calls `pause_writing`."""
        self._unsent_bytes_max = unsent_bytes_max
        self._transport: asyncio.Transport | None = None
        self._socket: socket.socket | None = None
        self._loan = Loan(budget, self._on_granted)
        self._held_bytes = 0
        """The part of the loan that is in use. The rest is for the frame that is arriving."""
        self.read_buffer = memoryview(b"")
        """The listener's buffer, which all its links share."""
        self.is_reading = True
        self._is_closing = False
        self.open_links: set[Link] = set()
        """The listener's set of links, which has this one for as long as it is connected."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=self._unsent_bytes_max)
        if (limit_reading := getattr(transport, "set_read_buffer_limits", None)) is not None:  # only with TLS
            limit_reading(high=TLS_BYTES + 1, low=TLS_BYTES)
        self._socket = transport.get_extra_info("socket")
        self.open_links.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.open_links.discard(self)
        self._transport = None

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._loan.has_room or self._is_closing:
            return self.read_buffer
        unused = max(self._loan.size, ALLOWANCE_BYTES) - self._held_bytes
        return self.read_buffer[: max(unused // COPIES, 1)]

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(self.read_buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        """Handle bytes from the socket."""
        if self._transport is None or self._is_closing:
            return
        if QUICK_ACK is not None and self._socket is not None and len(data) < QUICK_ACK_BYTES:
            self._socket.setsockopt(socket.IPPROTO_TCP, QUICK_ACK, 1)
        self.received(data)

    def received(self, data: bytes) -> None:
        """Handle bytes from the client. It is not called after `close`."""
        raise NotImplementedError

    @property
    def is_encrypted(self) -> bool:
        """Whether the link is connected with TLS."""
        return self._transport is not None and self._transport.get_extra_info("sslcontext") is not None

    def receive_unread(self) -> None:
        """Handle the bytes that have reached this machine, but that asyncio has not read yet. With TLS, this
        does nothing.

        It also works during `connection_lost`. That matters because asyncio stops reading as soon as a write
        fails, although the client's last packets may still be in the socket.
        """
        if self._transport is None or self.is_encrypted:
            return
        descriptor = self._transport.get_extra_info("socket").fileno()
        with suppress(OSError):  # nothing more has arrived, or the connection was reset after that
            for _ in range(UNREAD_BYTES_MAX // READ_BYTES_MAX):
                if self._is_closing or not (data := os.read(descriptor, READ_BYTES_MAX)):
                    break
                self.received(data)

    def write(self, data: bytes) -> None:
        """Send bytes, unless the link is closing."""
        if self._transport is not None and not self._is_closing:
            self._transport.write(data)

    @property
    def is_open(self) -> bool:
        """Whether the link is connected, and neither side has begun to close it."""
        return self._transport is not None and not (self._is_closing or self._transport.is_closing())

    def close(self) -> None:
        """Stop sending, and discard input until the client closes its side or LINGER_SECONDS have passed.
        Closing a socket with unread input resets the connection, and the client would lose the last frame.
        """
        if self._transport is None or not self.is_open:
            return
        self._set_reading(is_wanted=True)
        self._is_closing = True
        if self._transport.can_write_eof():
            with suppress(OSError):  # the client has gone, which the transport has not noticed yet
                self._transport.write_eof()
        asyncio.get_running_loop().call_later(LINGER_SECONDS, self._transport.abort)

    def abort(self) -> None:
        """Close the socket at once."""
        if self._transport is not None:
            self._transport.abort()

    def charge_to(self, share: Share | None) -> None:
        """Count the client's memory against its credential's share."""
        self._loan.charge_to(share)

    def regulate(self, received: int, missing: int, unsent: int = 0, *, is_busy: bool) -> None:
        """Account for the client's memory, and read on only if it may take more. The last call has zeros.

        received: the bytes of frames that are incomplete or not handled yet.
        missing: what the incomplete frame lacks. In a full budget, it is borrowed in one piece.
        unsent: the bytes of responses that the client has not taken.
        is_busy: the connection wants no more frames for now.
        """
        loan = self._loan
        held = self._held_bytes = COPIES * received + unsent
        whole = held + COPIES * missing
        has_room = loan.has_room
        must_borrow = missing > 0 and not (is_busy or has_room)
        loan.resize(max(held, min(loan.size, whole)), wanted=whole if must_borrow else 0)
        self._set_reading(is_wanted=not is_busy and (has_room or held < max(loan.size, ALLOWANCE_BYTES)))

    def _on_granted(self) -> None:
        self._set_reading(is_wanted=True)

    @property
    def keeps_others_waiting(self) -> bool:
        """Whether the link holds more than its allowance, while others wait for memory."""
        return self._loan.size > ALLOWANCE_BYTES and self._loan.is_crowded

    def _set_reading(self, *, is_wanted: bool) -> None:
        """Pause or resume reading. A link that is closing always reads."""
        if is_wanted is self.is_reading or self._transport is None or not self.is_open:
            return
        self.is_reading = is_wanted
        if is_wanted:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes in the write buffer."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()


L = TypeVar("L", bound=Link)


class Listener(Generic[L]):
    """Accepts clients on one port, and tracks their open links."""

    def __init__(self, link: Callable[[], L], certificate: str | None, key: str | None, option: str) -> None:
        """`link` creates the link for a new client. With a certificate, the port speaks TLS.

        Raises InvalidConfig, which names the command's `option`, for files that cannot be used.
        """
        self._link = link
        self.links: Final[set[L]] = set()
        self._read_buffer = memoryview(bytearray(READ_BYTES_MAX))
        self._files = [file for file in (certificate, key) if file is not None]
        self._tls = load_tls_context(self._files, option)
        if self._tls is not None:
            SSLProtocol.max_size = TLS_BYTES  # asyncio has this setting only for the whole process
        raise_descriptor_limit()

    @asynccontextmanager
    async def accepting(self, port: socket.socket) -> AsyncIterator[None]:
        """Accept clients until the block ends. Their links stay open after that."""
        server = await asyncio.get_running_loop().create_server(
            self._create_link,
            sock=port,
            ssl=self._tls,
            ssl_handshake_timeout=None if self._tls is None else HANDSHAKE_SECONDS,
            backlog=BACKLOG,
        )
        try:
            async with reloading_certificate(self._tls, self._files):
                yield
        finally:
            server.close()

    def _create_link(self) -> L:
        link = self._link()
        link.open_links = cast("set[Link]", self.links)
        link.read_buffer = self._read_buffer
        return link

    def abort_all(self) -> None:
        """Close the sockets of all clients at once."""
        for link in list(self.links):
            link.abort()
