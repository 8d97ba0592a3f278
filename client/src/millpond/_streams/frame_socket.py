"""Frames on a socket of the event loop, with or without TLS: a length in four bytes, and as many bytes.

asyncio's transports are not used. Their TLS runs in Python, and a Ctrl-C inside them can drop received bytes
unnoticed.

This is the direct connection of rule N5. The SDK's `_transport/` and the broker's `rpc/` open it with
`connect` and `framed`. All methods of a `FrameSocket` run on its event loop.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from typing import Any, Final, Protocol, TypeAlias

from millpond._platform import system
from millpond._streams.race import race
from millpond.wire.frame_buffer import LENGTH_BYTES, FrameBuffer

COPIED_BYTES_MAX: Final = 16 << 10
"""A frame up to this size is joined with its length before it is sent. For a larger one, the copy costs more
than sending the two apart.
"""
TLS_RECORD_BYTES: Final = 16 << 10
"""The most that one read or write with TLS moves."""
TLS_RECORDS_MAX: Final = 32
"""How many TLS records are read in a row before other callbacks get a turn."""
KEEPALIVE_SECONDS: Final = 30
"""How often an idle connection is probed, so that firewalls do not forget it."""
PARTS_PER_CALL_MAX: Final = 512
"""The most buffers in one system call. It is below the IOV_MAX of Linux and macOS."""

_NOT_NOW: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
"""What a socket raises if it would block."""


class FilePart(Protocol):
    """Bytes in a file. The kernel can send them straight from there, on a connection without TLS."""

    def __len__(self) -> int: ...

    def send(self, connection: socket.socket) -> int:
        """Send as much as the socket takes now, and return how much."""

    def read(self, start: int) -> list[bytes]:
        """Return the bytes from `start` on, in pieces. Raises OSError."""


Part: TypeAlias = bytes | FilePart


def joined(parts: Sequence[Part]) -> bytes:
    """Return the parts as one. Raises OSError."""
    return b"".join(_rest(parts, 0))


def _rest(parts: Sequence[Part], start: int) -> list[memoryview]:
    """Return all that follows the first `start` bytes, in memory."""
    rest: list[memoryview] = []
    for part in parts:
        if start < (size := len(part)):
            rest += (
                [memoryview(part)[start:]] if isinstance(part, bytes) else map(memoryview, part.read(start))
            )
        start = max(0, start - size)
    return rest


@cache
def _unused_context() -> ssl.SSLContext:
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def forget_tls_errors() -> None:
    """Empty this thread's queue of OpenSSL's errors. Call it after a TLS socket has failed.

    Some versions of Python leave a broken pipe in that queue, and then raise it for every other TLS socket of
    the thread that has nothing to read (CPython's issue 148594). Creating a TLS object empties the queue.
    """
    _unused_context().wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="unused")


class FrameSocket:
    """Sends and receives frames. It begins paused; its owner sets the callbacks, and calls `resume`.

    The connection is closed if anything goes wrong, also if a callback raises: no frame is ever skipped.
    """

    def __init__(self, connection: socket.socket, frame_bytes_max: int) -> None:
        self.connection: Final = connection
        self.buffer = FrameBuffer(frame_bytes_max)
        self.on_frame: Callable[[memoryview], None] = _ignore
        """Receives each frame, which is valid until the call returns."""
        self.on_part: Callable[[], None] = _ignore
        """Called when bytes have arrived that complete no frame."""
        self.on_writable: Callable[[], None] = _ignore
        """Called when `is_writable` has become true again."""
        self.on_closed: Callable[[], None] = _ignore
        self.is_writable = True
        """Whether the connection is open, and the kernel has taken all frames. Writers wait for this."""
        self.is_closed = False
        self._loop = asyncio.get_running_loop()
        self._descriptor = connection.fileno()
        self._pid = os.getpid()
        self._tls = connection if isinstance(connection, ssl.SSLSocket) else None
        self.is_encrypted: Final = self._tls is not None
        self._is_paused = True
        self._unread: deque[bytes] = deque()
        """Frames that were read from the socket, but not passed on because of a pause; at most one buffer of
        them.
        """
        self._unsent: deque[memoryview] = deque()
        """The bytes that the kernel has not taken yet, in order."""

    # --- sending ----------------------------------------------------------------------------------------

    def send(self, frame: bytes) -> None:
        """Send a frame, or queue what the kernel does not take. A closed connection drops it."""
        size = len(frame)
        length = size.to_bytes(LENGTH_BYTES, "big")
        if not self.is_writable:
            if not self.is_closed:
                self._unsent += (memoryview(length), memoryview(frame))
            return
        try:
            if size <= COPIED_BYTES_MAX:
                sent = self.connection.send(length + frame)
            elif self._tls is None:
                sent = system.send_together(self.connection, (length, frame))
            else:
                sent = self.connection.send(length + frame[: TLS_RECORD_BYTES - LENGTH_BYTES])
        except _NOT_NOW:
            sent = 0
        except OSError:
            self.close()
            return
        if sent < LENGTH_BYTES + size:
            # Queue what the kernel has not taken. TLS requires that a write which would have blocked is
            # repeated with at least the same bytes, so an unsent length stays joined with its frame.
            rest = (
                memoryview(length + frame)[sent:]
                if sent < LENGTH_BYTES
                else memoryview(frame)[sent - LENGTH_BYTES :]
            )
            self._unsent.append(rest)
            self.is_writable = False
            self._loop.add_writer(self._descriptor, self._write)

    def send_parts(self, parts: Sequence[Part]) -> int:
        """Like `send`, for a frame in parts, which are not joined unless there is TLS. Returns its size.

        Files are used only within this call: what the kernel does not take of them is read into memory. So
        nothing that happens to a file later concerns a connection that is slow.
        """
        size = sum(map(len, parts))
        try:
            if self._tls is not None:
                self.send(joined(parts))
            elif not self.is_closed:
                parts = [size.to_bytes(LENGTH_BYTES, "big"), *parts]
                if (sent := self._offer(parts) if self.is_writable else 0) < LENGTH_BYTES + size:
                    self._unsent += _rest(parts, sent)
                    self.is_writable = False
                    self._loop.add_writer(self._descriptor, self._write)
        except OSError:
            self.close()
        return size

    def _offer(self, parts: Sequence[Part]) -> int:
        """Send until the kernel takes no more, and return how much it took. Raises OSError."""
        # Parts in memory gather in `waiting`, and leave in one system call: before a file, at the end, or
        # when there are PARTS_PER_CALL_MAX. `sent < offered` after a call means that the socket is full.
        sent = offered = 0
        waiting: list[bytes] = []
        with suppress(BlockingIOError):
            for number, part in enumerate(parts, 1):
                if isinstance(part, bytes):
                    waiting.append(part)
                    offered += len(part)
                    if number < len(parts) and len(waiting) < PARTS_PER_CALL_MAX:
                        continue
                if sent < offered:
                    has_more = not isinstance(part, bytes)
                    sent += system.send_together(self.connection, waiting, has_more=has_more)
                waiting = []
                if sent == offered and not isinstance(part, bytes):
                    offered += len(part)
                    sent += part.send(self.connection)
                if sent < offered:
                    break
        return sent

    def send_unframed(self, data: bytes) -> None:
        """Like `send`, but without a length before the bytes, for a protocol that has frames of its own."""
        if not self.is_closed:
            self._unsent.append(memoryview(data))
            if self.is_writable:
                self._write()
                if self._unsent:
                    self.is_writable = False
                    self._loop.add_writer(self._descriptor, self._write)

    def _write(self) -> None:
        """Send queued bytes until the kernel takes no more. Once all are sent, call `on_writable`."""
        unsent = self._unsent
        try:
            while unsent:
                sent = self.connection.send(unsent[0]) if unsent[0] else 0
                if sent == len(unsent[0]):
                    unsent.popleft()
                elif sent:
                    unsent[0] = unsent[0][sent:]
                else:
                    return  # a full TLS socket of gevent returns 0 instead of raising
            self._loop.remove_writer(self._descriptor)
            self.is_writable = True
        except _NOT_NOW:
            return
        except OSError:
            self.close()
            return
        except BaseException:  # an interrupt: how much was sent is unknown
            self.close()
            raise
        self.on_writable()

    # --- receiving --------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Receive no more frames until `resume`."""
        if not (self._is_paused or self.is_closed):
            self._loop.remove_reader(self._descriptor)
        self._is_paused = True

    def resume(self) -> None:
        """Receive frames. Callbacks run with the context variables of this call."""
        if self._is_paused and not self.is_closed:
            self._is_paused = False
            self._loop.add_reader(self._descriptor, self._read)
            # The socket may not become readable for these: frames from before the pause, and bytes that TLS
            # has already taken from the kernel.
            if self._unread or self._tls is not None:
                self._loop.call_soon(self._read)

    def _read(self) -> None:
        """Pass on the frames that have arrived, until the socket has no more or a callback pauses."""
        unread = self._unread
        buffer = self.buffer
        tls = self._tls
        try:
            while unread and not self._is_paused:
                self.on_frame(memoryview(unread.popleft()))
            records = 0
            while not self._is_paused:
                try:
                    count = self.connection.recv_into(buffer.room())
                    frames = buffer.received(count)
                except _NOT_NOW:
                    return
                except (OSError, ValueError):  # ValueError: a frame is too long
                    count = 0
                    frames = []
                if not count:
                    self.close()
                    return
                if not frames:
                    self.on_part()
                for frame in frames:
                    if self._is_paused:
                        unread.append(bytes(frame))
                    else:
                        self.on_frame(frame)
                records += 1
                if tls is None or self.is_closed:
                    return
                # TLS gives one record for each read. Go on while it holds bytes, or a full record suggests
                # more.
                if not tls.pending() and (count < TLS_RECORD_BYTES or records >= TLS_RECORDS_MAX):
                    return
        except BaseException:  # an interrupt, or a defect of the callback: frames may have been lost
            self.close()
            raise

    def close(self) -> None:
        """Close the connection at once, and drop what is not sent yet. Closing again does nothing."""
        if self.is_closed:
            return
        self.is_closed = self._is_paused = True
        self.is_writable = False
        self._unsent.clear()
        is_ours = os.getpid() == self._pid  # a forked child shares the selector of its parent
        if is_ours:
            self._loop.remove_reader(self._descriptor)
            self._loop.remove_writer(self._descriptor)
            with suppress(OSError):  # closing tells the peer nothing while a forked child has the socket too
                self.connection.shutdown(socket.SHUT_WR)
        self.connection.close()
        if self._tls is not None:
            forget_tls_errors()
        # The callbacks refer to the owner. That cycle would keep its gRPC call, and the buffer, alive.
        on_closed = self.on_closed
        self.buffer = FrameBuffer(0)
        self.on_frame = self.on_part = self.on_writable = self.on_closed = _ignore
        if is_ours:
            on_closed()

    @property
    def is_idle(self) -> bool:
        """Whether the connection is open and receiving, and no frame waits to be sent or passed on."""
        return self.is_writable and not (self._is_paused or self._unread)

    def detach(self) -> tuple[socket.socket, FrameBuffer]:
        """Give up an idle connection without closing it. This object then counts as closed."""
        self.pause()
        buffer = self.buffer
        self.buffer = FrameBuffer(0)
        self.is_closed = True
        self.is_writable = False
        self.on_frame = self.on_part = self.on_writable = self.on_closed = _ignore
        return self.connection, buffer

    async def receive(self) -> bytes:
        """Wait for one frame, as in a greeting, and pause again. Raises ConnectionResetError."""
        frames: list[bytes] = []
        done = asyncio.Event()

        def take(frame: memoryview) -> None:
            frames.append(bytes(frame))
            self.pause()
            done.set()

        self.on_frame = take
        self.on_closed = done.set
        self.resume()
        if not self.is_closed:
            await done.wait()
        if not frames or self.is_closed:
            raise ConnectionResetError("the connection was closed")
        return frames[0]


def _ignore(*_: object) -> None:
    return


async def connect(host: str, port: int, *, may_block: bool = False) -> socket.socket:
    """Return a connection to whichever address of the host accepts one first. Raises OSError.

    While Python exits, it has no thread in which to resolve a name. This then raises RuntimeError or, with
    `may_block`, resolves the name in the caller's thread.
    """
    loop = asyncio.get_running_loop()
    try:
        # A numeric address needs no look-up, and so no thread.
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        try:
            found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except RuntimeError:
            if not may_block:
                raise
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    failures = [OSError(f"{host} has no address")]

    async def attempt(entry: tuple[Any, ...]) -> socket.socket | None:
        family, *_, address = entry
        try:
            with ExitStack() as opened:
                connection = opened.enter_context(socket.socket(family))
                connection.setblocking(False)
                await loop.sock_connect(connection, address)
                opened.pop_all()
        except OSError as error:
            failures.append(error)
            return None
        return connection

    try:
        if (made := await race(found, attempt, lambda spare: spare.close())) is None:
            raise failures[-1]
        return made
    finally:
        failures.clear()  # their tracebacks refer to this list


async def framed(
    connection: socket.socket, frame_bytes_max: int, tls: ssl.SSLContext | None, host: str | None = None
) -> FrameSocket:
    """Return a `FrameSocket` on a new connection, after a TLS handshake if `tls` is given.

    `host`: the name that the server must prove; None on the server's side. Raises OSError, and closes the
    connection whenever it raises.
    """
    try:
        connection.setblocking(False)
        if connection.family in (socket.AF_INET, socket.AF_INET6):  # a tunnel has a pair of sockets
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            system.keep_alive(connection, KEEPALIVE_SECONDS)
        if tls is not None:
            connection = tls.wrap_socket(
                connection, server_side=host is None, server_hostname=host, do_handshake_on_connect=False
            )
            await _shake_hands(connection)
        return FrameSocket(connection, frame_bytes_max)
    except BaseException:  # also after a cancellation, nothing may stay open
        connection.close()
        if tls is not None:
            forget_tls_errors()
        raise


async def _shake_hands(connection: ssl.SSLSocket) -> None:
    loop = asyncio.get_running_loop()
    descriptor = connection.fileno()
    ready = asyncio.Event()
    while True:
        try:
            connection.do_handshake()
        except ssl.SSLWantReadError:
            loop.add_reader(descriptor, ready.set)
        except ssl.SSLWantWriteError:
            loop.add_writer(descriptor, ready.set)
        else:
            return
        try:
            ready.clear()
            await ready.wait()
        finally:
            loop.remove_reader(descriptor)
            loop.remove_writer(descriptor)
