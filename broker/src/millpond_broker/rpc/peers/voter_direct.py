"""Carries the messages of a link between voters over a direct connection, which costs a fraction of gRPC.

A link begins on gRPC, and is used at once. Meanwhile its opener connects to the peer's port for direct
connections (`direct_port.py`). If that succeeds, it sends MOVED as its last frame on gRPC, and all further
messages directly. The receiver reads gRPC up to that frame, so the messages keep their order.

From then on the receiver sends a byte each second as a sign of life, like gRPC's keepalives. The first tells
the opener that it can close the gRPC call. Only accepting the connection involves the event loop.

`voter_connection.py` has the `DirectSender`, and `voter_incoming.py` the `DirectReceiver`.
"""

from __future__ import annotations

import hmac
import socket
import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from typing import Final

from millpond._streams.frame_socket import forget_tls_errors
from millpond.wire.addresses import split_address
from millpond.wire.frame_buffer import LENGTH_BYTES, FrameBuffer
from millpond_broker.platforms import limit_silence, wait_for_socket
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.peers.direct_frames import FRAME_BYTES_MAX, Direction
from millpond_broker.rpc.peers.direct_port import derive_frame_key, opener_token, server_token
from millpond_broker.rpc.peers.discovery import Route
from millpond_broker.rpc.peers.handshake import AuthenticatedPeer, LinkRefused, Reason

MOVED: Final = b""
"""The last frame on gRPC of a link that goes on over a direct connection."""
CONNECT_SECONDS_MAX: Final = 2.0
"""The time-out of each step of connecting. Nothing waits for it, since the link works meanwhile."""
SIGN_SECONDS: Final = 1.0
"""The interval of the receiver's signs of life."""
SILENT_MS_MAX: Final = 2_500
"""How long the other end may be silent: as long as gRPC's keepalives allow on a link."""
_SIGN: Final = b"."

_NOT_NOW: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
"""What a socket that does not block raises if it cannot read or write now."""


def _interrupt(connection: socket.socket) -> None:
    """End the reads and writes of other threads. This uses the plain socket's `shutdown`, because that of a
    TLS socket would also turn off its TLS.
    """
    with suppress(OSError):
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


def _broken(error: OSError) -> LinkRefused:
    forget_tls_errors()  # the thread may serve other links
    return LinkRefused(Reason.UNREACHABLE, f"the direct connection has broken: {error}")


class DirectSender:
    """The opener's end. One thread at a time may send, while another waits for signs of life."""

    def __init__(self, route: Route, proven: AuthenticatedPeer, encryption: Encryption) -> None:
        """Connect to the port that the peer has offered. Blocks. Raises OSError."""
        host, _ = split_address(route.address)
        with ExitStack() as opened:
            connection = socket.create_connection((host, proven.direct_port), CONNECT_SECONDS_MAX)
            opened.enter_context(connection)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if (tls := encryption.peer_context(is_server=False)) is not None:
                connection = tls.wrap_socket(connection, server_hostname=route.certified_host)
                opened.enter_context(connection)
            connection.sendall(opener_token(proven))
            expected = server_token(proven)
            with connection.makefile("rb") as answer:
                receipt = answer.read(len(expected))
            if not hmac.compare_digest(receipt, expected):
                raise ConnectionRefusedError("somebody else answers there")
            connection.setblocking(False)
            opened.pop_all()
        self._connection = connection
        self._frames = Direction(derive_frame_key(proven.key))
        self._unsent = memoryview(b"")
        self._lock = threading.Lock()
        """Held during each read and write, none of which blocks. TLS allows only one at a time."""

    @property
    def has_unsent(self) -> bool:
        """Whether `flush` has to come before the next `send`."""
        return bool(self._unsent)

    def send(self, messages: Sequence[bytes]) -> None:
        """Send what the kernel takes now, and keep the rest. Raises LinkRefused."""
        assert not self._unsent, "`flush` comes first"
        parts: list[bytes] = []
        for message in messages:
            frame = self._frames.pack(((b"", message),))
            parts += (sum(map(len, frame)).to_bytes(LENGTH_BYTES, "big"), *frame)
        self._unsent = memoryview(b"".join(parts))
        self._write()

    def flush(self, stall_seconds_max: float) -> None:
        """Block until the kernel has taken everything. Raises LinkRefused."""
        moved_at = time.monotonic()
        while self._unsent:
            left_seconds = moved_at + stall_seconds_max - time.monotonic()
            if left_seconds <= 0 or not wait_for_socket(self._connection, left_seconds, to_write=True):
                raise LinkRefused(Reason.STALLED, f"it has not read for {stall_seconds_max} s")
            if self._write():
                moved_at = time.monotonic()

    def _write(self) -> int:
        try:
            with self._lock:
                sent = self._connection.send(self._unsent)
        except _NOT_NOW:
            return 0
        except OSError as error:
            raise _broken(error) from None
        self._unsent = self._unsent[sent:] or memoryview(b"")  # an empty slice would keep the bytes alive
        return sent

    def wait_for_sign(self) -> None:
        """Block until the receiver's next sign of life. Raises LinkRefused."""
        while wait_for_socket(self._connection, SILENT_MS_MAX / 1000, to_write=False):
            try:
                with self._lock:
                    signs = self._connection.recv(4096)
            except _NOT_NOW:  # a part of a TLS record
                continue
            except OSError as error:
                raise _broken(error) from None
            if not signs:
                forget_tls_errors()
                raise LinkRefused(Reason.CLOSED, "closed by the peer")
            return
        raise LinkRefused(Reason.UNREACHABLE, f"no sign of life for {SILENT_MS_MAX} ms")

    def interrupt(self) -> None:
        """Let all waits and further sends fail. Can be called on any thread."""
        _interrupt(self._connection)

    def close(self) -> None:
        """Release the socket, which no other thread may be using."""
        self._connection.close()


class DirectReceiver:
    """The server's end. The thread of the link calls `messages` and `close`; the rest is for any thread."""

    def __init__(self, proven: AuthenticatedPeer) -> None:
        self._frames = Direction(derive_frame_key(proven.key))
        self._receipt = server_token(proven)
        self._sign_at = float("-inf")
        self._lock = threading.Lock()
        """Guards the following fields."""
        self._connection: socket.socket | None = None
        self._is_over = False

    def take(self, connection: socket.socket) -> bool:
        """Answer the connection that has presented the ticket of this link, and own it. Return False if the
        link is over, or the ticket was used. Raises OSError.
        """
        with self._lock:
            if self._is_over or self._connection is not None:
                return False
            connection.sendall(self._receipt)  # the kernel has room for the first bytes
            self._connection = connection
            return True

    def messages(self) -> Iterator[bytes]:
        """Yield the messages that follow MOVED, until the connection ends. Raises LinkRefused."""
        with self._lock:
            connection = self._connection
        if connection is None:
            raise LinkRefused(Reason.MALFORMED, "the link has moved to a connection that does not exist")
        buffer = FrameBuffer(FRAME_BYTES_MAX)
        try:
            limit_silence(connection, SILENT_MS_MAX)
            while count := self._read(connection, buffer.room()):
                for frame in buffer.received(count):
                    for _, message in self._frames.unpack(frame):
                        yield message
        except OSError:
            return  # as usual when a broker is killed; the opener logs why its link has ended
        except ValueError as error:
            raise LinkRefused(Reason.TOO_LARGE, str(error)) from None
        finally:
            forget_tls_errors()  # the thread will serve other links

    def _read(self, connection: socket.socket, room: memoryview) -> int:
        """Wait for bytes, and send the signs of life that are due meanwhile. Raises OSError."""
        while True:
            now = time.monotonic()
            if now >= self._sign_at:
                connection.settimeout(SIGN_SECONDS)
                connection.sendall(_SIGN)
                self._sign_at = now + SIGN_SECONDS
            connection.settimeout(self._sign_at - now)
            # A time-out means that the next sign is due. If it is the kernel's instead, that sign's send
            # fails.
            with suppress(TimeoutError):
                return connection.recv_into(room)

    def interrupt(self) -> None:
        """Let `messages` end."""
        with self._lock:
            self._is_over = True
            if self._connection is not None:
                _interrupt(self._connection)

    def close(self) -> None:
        """Release the socket."""
        self.interrupt()
        with self._lock:
            if self._connection is not None:
                self._connection.close()
