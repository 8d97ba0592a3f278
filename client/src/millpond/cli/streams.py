"""Reads standard input and writes standard output as bytes, without blocking the event loop.

A blocked pipe must not keep the client from answering its brokers, nor Ctrl-C from ending the command. So
pipes, sockets and terminals are used only when they are ready; files always are. Descriptors are not made
non-blocking, because that would affect every program that shares them. Where the system cannot tell whether
a descriptor is ready, a thread makes the blocking call.
"""

from __future__ import annotations

import asyncio
import os
import stat
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, TypeVar

from millpond._platform import system
from millpond.cli.terminal import harmless

READ_BYTES: Final = 4 << 20
"""The limit for one read: many batches, to keep a producer busy, but few enough to hold several in memory."""
PIPE_WRITE_BYTES: Final = 4096
"""How many bytes a ready pipe accepts without blocking; other descriptors accept them as well."""
CLOSED_CHECK_SECONDS: Final = 0.25
"""How often an idle command checks that its output still has a reader."""
THREAD_READ_BYTES: Final = 1 << 16
"""The limit for one read in a thread: what a pipe holds."""
RETRY_SECONDS: Final = 0.01
"""How long a thread waits before it tries a non-blocking descriptor again."""

T = TypeVar("T")


def _needs_thread(fd: int) -> bool:
    return not (stat.S_ISREG(os.fstat(fd).st_mode) or system.can_poll(fd))


def _in_thread(call: Callable[[], T]) -> Future[T]:
    """Start a call that may never return. Its thread is a daemon, so that the command can still end."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:  # raised where the result is awaited
            result.set_exception(error)

    threading.Thread(target=run, name="millpond-stream", daemon=True).start()
    return result


class _ReadinessPoller:
    """Tells whether a descriptor is ready for reading or writing, and waits until it is."""

    def __init__(self, fd: int, *, for_writing: bool) -> None:
        self.always = stat.S_ISREG(os.fstat(fd).st_mode)
        self._fd = fd
        self._for_writing = for_writing

    def now(self) -> bool:
        """Whether the descriptor is ready. Also true if the operation would fail, which then reports the
        reason.
        """
        return self.always or system.is_ready(self._fd, for_writing=self._for_writing)

    async def wait(self) -> None:
        if self.now():
            return
        loop = asyncio.get_running_loop()
        ready = asyncio.Event()
        reading = not self._for_writing
        (loop.add_reader if reading else loop.add_writer)(self._fd, ready.set)
        try:
            await ready.wait()
        finally:
            (loop.remove_reader if reading else loop.remove_writer)(self._fd)


class Source:
    """Reads an open descriptor in pieces of limited size."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._ready = _ReadinessPoller(fd, for_writing=False)
        self._needs_thread = _needs_thread(fd)
        self._reading: Future[bytes] | None = None
        """The read that a thread is making. If its caller is cancelled, the next call of `read` gets the
        bytes.
        """

    async def read(self) -> bytes:
        """Return the available bytes, up to READ_BYTES, and wait for the first. Empty at the end."""
        if self._needs_thread:
            self._reading = self._reading or _in_thread(self._read_blocking)
            piece = await asyncio.wrap_future(self._reading)
            self._reading = None
            return piece
        pieces: list[bytes] = []
        size = 0
        while not pieces or (size < READ_BYTES and self._ready.now()):
            await self._ready.wait()
            try:
                piece = os.read(self._fd, READ_BYTES - size)
            except BlockingIOError:  # another program made it non-blocking, and read first
                continue
            pieces.append(piece)
            size += len(piece)
            if not piece:
                break
        return b"".join(pieces)

    def _read_blocking(self) -> bytes:
        # Unlike `os.read`, a file object gets UTF-8 from a console of Windows.
        with open(self._fd, "rb", buffering=0, closefd=False) as file:
            while (piece := file.read(THREAD_READ_BYTES)) is None:  # another program made it non-blocking
                time.sleep(RETRY_SECONDS)
            return piece


class Lines:
    """Splits pieces into lines without their newlines. A last line without a newline counts."""

    def __init__(self, line_bytes_max: int) -> None:
        self._line_bytes_max = line_bytes_max
        self._rest: list[bytes] = []
        self._rest_bytes = 0

    def feed(self, piece: bytes) -> list[bytes]:
        """Return the lines that end in this piece. Raises ValueError for a line that is too long."""
        first, *others = piece.split(b"\n")
        self._rest.append(first)
        self._rest_bytes += len(first)
        if self._rest_bytes > self._line_bytes_max:
            raise ValueError(f"is longer than {self._line_bytes_max:,} bytes")
        if not others:
            return []
        lines = [b"".join(self._rest), *others]
        self._rest = [lines.pop()]
        self._rest_bytes = len(self._rest[0])
        return lines

    def end(self) -> list[bytes]:
        """Return the text after the last newline, if there is any."""
        last = b"".join(self._rest)
        self._rest = []
        self._rest_bytes = 0
        return [last] if last else []


class Sink:
    """Writes bytes to standard output."""

    def __init__(self) -> None:
        self._fd = -1
        self._ready: _ReadinessPoller | None = None
        if sys.stdout is None:
            raise OSError("there is no standard output to write to")
        sys.stdout.flush()  # earlier printed text comes first
        try:
            self._fd = sys.stdout.fileno()
        except (OSError, ValueError):  # in a test or another program, standard output can be a Python object
            return
        self._ready = _ReadinessPoller(self._fd, for_writing=True)
        self._needs_thread = _needs_thread(self._fd)

    @property
    def interactive(self) -> bool:
        """Whether standard output is a terminal."""
        return sys.stdout.isatty()

    async def write(self, data: bytes) -> None:
        """Write all bytes, to a terminal as harmless text. Raises BrokenPipeError once the reader has closed
        its end.
        """
        if self.interactive:
            data = harmless(data.decode("utf-8", "backslashreplace")).encode()
        if self._ready is None:
            sys.stdout.buffer.write(data)
            return
        if self._needs_thread:
            await asyncio.wrap_future(_in_thread(lambda: self._write_blocking(data)))
            return
        left = memoryview(data)
        piece = len(left) if self._ready.always else PIPE_WRITE_BYTES
        while left:
            await self._ready.wait()
            try:
                left = left[os.write(self._fd, left[:piece]) :]
            except BlockingIOError:  # another program made it non-blocking, and filled it first
                await asyncio.sleep(0)

    def _write_blocking(self, data: bytes) -> None:
        left = memoryview(data)
        try:
            # Unlike `os.write`, a file object converts UTF-8 for a console of Windows.
            with open(self._fd, "wb", buffering=0, closefd=False) as file:
                while left:
                    if not (written := file.write(left)):  # another program made it non-blocking
                        time.sleep(RETRY_SECONDS)
                    left = left[written or 0 :]
        except OSError as error:
            if system.is_broken_pipe(error):
                raise BrokenPipeError from None
            raise

    async def closed(self) -> None:
        """Wait until the reader closes its end, and raise BrokenPipeError, even if nothing was written. Where
        the system cannot tell, only the next write notices it.
        """
        can_tell = self._ready is not None and system.can_poll(self._fd)
        while True:
            if can_tell and system.is_hung_up(self._fd):
                raise BrokenPipeError
            await asyncio.sleep(CLOSED_CHECK_SECONDS)
