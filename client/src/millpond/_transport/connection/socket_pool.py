"""A pool of direct connections that the event loop has given to callers, for the fast path (rule N6).

One caller at a time checks a socket out, writes a request and reads the answer itself. The loop never uses a
pooled socket again, so the two share no lock. A socket that is not checked in again is closed when it is
garbage-collected, whatever has interrupted its caller.

An interrupt or another thread can come between any two statements here, so their order matters.

`stream_pump.py` adds the sockets.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Generic, TypeVar

from millpond._platform import system
from millpond._runtime import process
from millpond._streams.frame_socket import forget_tls_errors
from millpond._streams.notices import END_FRAME
from millpond.wire.frame_buffer import LENGTH_BYTES, FrameBuffer

WAIT_SECONDS: Final = 0.5
"""How long a caller waits on a pooled socket. The normal path then takes over, and notices silent brokers."""
LEADER_CHECK_SECONDS: Final = 0.1
"""How often a waiting caller checks whether the socket's broker still leads."""
VALUE_BYTES_MAX: Final = 15 << 10
"""The largest value for the fast path. With its framing, it fits one TLS record, and an idle
socket's buffer.
"""
FIRST_ID: Final = 1 << 61
"""The first id of requests on a pooled socket. It is far above the event loop's ids, since late answers to
those may still come.
"""

_NOT_NOW: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class PooledSocket:
    """Frames on a connection that no event loop watches. `on_closed` is called in any thread."""

    def __init__(self, connection: socket.socket, buffer: FrameBuffer, on_closed: Callable[[], None]) -> None:
        self.descriptor: Final = connection.fileno()
        self.last_id = FIRST_ID
        """The id of the latest request."""
        self.has_ended = False
        """Whether its stream has ended, so that it is not to be used again."""
        self.is_answer_due = False
        """Whether the broker was asked for a sign of life, and has sent nothing since."""
        self._connection = connection
        self._buffer = buffer
        self._is_encrypted = isinstance(connection, ssl.SSLSocket)
        self._poll = system.poller(connection)
        self.close: Final = weakref.finalize(self, _close, connection, on_closed)
        """Closes the socket. As a finalizer it runs only once, at the latest when this object is
        collected.
        """
        self.close.atexit = False

    def send(self, frame: bytes) -> None:
        """Send a small frame. Raises OSError, also if the kernel does not take all of it at once."""
        data = len(frame).to_bytes(LENGTH_BYTES, "big") + frame
        if self._connection.send(data) < len(data):
            raise ConnectionAbortedError("the connection is full")

    def wait(self, seconds: float) -> bool:
        """Block for up to `seconds` until there are bytes to read, and return whether there are."""
        return bool(self._poll(1000 * seconds))

    def receive(self, take: Callable[[memoryview], None]) -> None:
        """Pass on the messages that have come. Raises OSError at the end of the stream."""
        while True:
            try:
                count = self._connection.recv_into(self._buffer.room())
                frames = self._buffer.received(count)
            except _NOT_NOW:
                return
            except ValueError as error:
                raise ConnectionAbortedError(str(error)) from None
            self.is_answer_due = False
            for frame in frames:
                # A frame that begins with a zero byte is a notice. All others are messages.
                if not frame or frame[0]:
                    take(frame)
                elif frame == END_FRAME:
                    count = 0
            if not count:
                raise ConnectionResetError("the stream has ended")
            # With TLS, read on: it may hold bytes that the kernel no longer has, and that `wait` would not
            # see.
            if not self._is_encrypted:
                return


def _close(connection: socket.socket, on_closed: Callable[[], None]) -> None:
    connection.close()
    if isinstance(connection, ssl.SSLSocket):
        forget_tls_errors()
    on_closed()


Pooled = TypeVar("Pooled", bound=PooledSocket)


class SocketPool(Generic[Pooled]):
    """The pooled sockets of one kind of stream: at most one for each broker."""

    def __init__(self, kind: type[Pooled]) -> None:
        self.wanted: Final[set[int]] = set()
        """The brokers whose streams are to be moved to the pool when they are idle."""
        self._kind = kind
        self._idle: dict[int, Pooled] = {}
        """The sockets that no caller has, by broker. `dict.pop` is atomic, so only one caller gets each."""
        self._members: dict[int, weakref.ref[Pooled]] = {}
        """All sockets by broker, also those that are checked out. The references are weak, so that a socket
        which its caller has dropped is closed.
        """
        self._is_enabled = system.HAS_POLL and not process.is_green()

    # --- in any thread ----------------------------------------------------------------------------------

    def check_out(self, broker: int) -> Pooled | None:
        """Return the broker's socket if it is idle, or else None. If the broker has none, ask the loop for
        one.
        """
        pooled = self._idle.pop(broker, None)
        if pooled is None and self._is_enabled and broker not in self._members:
            self.wanted.add(broker)
        return pooled

    def check_in(self, broker: int, pooled: Pooled) -> None:
        """Let the next caller have a socket, unless it was closed."""
        if pooled.close.alive and not pooled.has_ended:
            self._idle[broker] = pooled
        if pooled.has_ended:  # checked again, since the loop may have set it after the test above
            self._idle.pop(broker, None)

    # --- on the event loop ------------------------------------------------------------------------------

    def add(self, broker: int, connection: socket.socket, buffer: FrameBuffer) -> asyncio.Future[None]:
        """Keep a connection in the pool until `remove`. The returned future is cancelled when the socket
        closes.
        """
        loop, forks = asyncio.get_running_loop(), process.forks
        closed: asyncio.Future[None] = loop.create_future()

        def tell_loop() -> None:
            if forks == process.forks:
                with suppress(RuntimeError):  # the loop has ended
                    loop.call_soon_threadsafe(closed.cancel)

        pooled = self._kind(connection, buffer, tell_loop)
        self._members[broker] = weakref.ref(pooled)
        self.wanted.discard(broker)
        self._idle[broker] = pooled
        return closed

    def may_add(self, broker: int) -> bool:
        """Whether a caller wants a socket to this broker, and the pool has none."""
        return broker in self.wanted and broker not in self._members

    def remove(self, broker: int) -> None:
        """Note that a socket's stream has ended. The socket closes once no caller has it."""
        if (pooled := self._members.pop(broker)()) is not None:
            pooled.has_ended = True
        if (idle := self._idle.pop(broker, None)) is not None:
            idle.close()


class Exchange:
    """One request on a pooled socket, and the wait for its answer, for at most WAIT_SECONDS.

    It raises no error of its own. Afterwards it `is_answered`, or its caller takes the normal path.
    """

    def __init__(self, pooled: PooledSocket, request: bytes, seconds: float) -> None:
        self.is_answered = False
        self._pooled = pooled
        self._request = request
        self._began = system.monotonic()
        self._until = self._began + min(seconds, WAIT_SECONDS)

    @property
    def spent_s(self) -> float:
        """The seconds since it began."""
        return system.monotonic() - self._began

    def run(self) -> None:
        """Block until there is an answer, or a reason to stop waiting."""
        pooled = self._pooled
        try:
            pooled.send(self._request)
            while not self.is_answered and (seconds := self._next_wait_seconds()) > 0:
                if pooled.wait(seconds):
                    pooled.receive(self._take)
        except OSError:
            pooled.close()
        except BaseException:  # an interrupt: bytes may be lost
            pooled.close()
            raise
        else:
            self._end()

    async def arun(self) -> None:
        """The same as `run`, on any event loop that can watch a descriptor."""
        pooled, loop, woken = self._pooled, asyncio.get_running_loop(), asyncio.Event()
        try:
            loop.add_reader(pooled.descriptor, woken.set)
            try:
                pooled.send(self._request)
                while not self.is_answered and (seconds := self._next_wait_seconds()) > 0:
                    timer = loop.call_later(seconds, woken.set)
                    await woken.wait()
                    timer.cancel()
                    woken.clear()
                    pooled.receive(self._take)
            finally:
                loop.remove_reader(pooled.descriptor)
        except (OSError, NotImplementedError):
            pooled.close()
        except BaseException:  # a cancellation or an interrupt
            pooled.close()
            raise
        else:
            self._end()

    def _end(self) -> None:
        """After the wait, close the socket unless it can serve another caller."""
        try:
            is_in_order = self._conclude()
        except OSError:
            is_in_order = False
        if not is_in_order:
            self._pooled.close()

    def _next_wait_seconds(self) -> float:
        """How long to wait before the next check of the leader. 0 or less: stop waiting."""
        return min(LEADER_CHECK_SECONDS, self._until - system.monotonic()) if self._is_awaited() else 0.0

    def _take(self, message: memoryview) -> None:
        """Read a message, and set `is_answered` if it has the answer."""
        raise NotImplementedError

    def _is_awaited(self) -> bool:
        """Whether the broker is still the right one."""
        raise NotImplementedError

    def _conclude(self) -> bool:
        """Return whether the socket can serve another caller. Raises OSError."""
        raise NotImplementedError
