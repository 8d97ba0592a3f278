"""Writes the messages of one end of a stream: from a task while it is on gRPC, and by plain calls after it
has moved to a direct connection.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Generator
from contextvars import copy_context
from typing import Final, TypeAlias

from millpond._streams.frame_socket import FrameSocket, Part, joined
from millpond._streams.notices import END, MOVED

Messages: TypeAlias = Generator[bytes | list[Part] | float | None, None, None]
"""Yields the next message, and is resumed once that is written. If there is none, it yields None, or the time
on the loop's clock at which there may be one. It returns after the last. A list has the parts of one message,
and is emptied when they are written.
"""

TURN_BYTES: Final = 64 << 10
"""After writing this much, other callbacks get a turn."""


def pause(seconds: float) -> Generator[float, None, None]:
    """Let `Messages` write nothing for this long, even if they are woken."""
    now = asyncio.get_running_loop().time
    until = now() + seconds
    while now() < until:
        yield until


class MessageWriter:
    """Writes what `messages` yields. `run` is its task, and `wake` says that there may be more."""

    def __init__(self, messages: Messages) -> None:
        self._messages = messages
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()
        self._changed = asyncio.Event()
        """Wakes `run`."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._notices: list[bytes] = []
        self._moving_to: FrameSocket | None = None
        self._socket: FrameSocket | None = None
        self._is_flush_due = False
        self._has_ended = False
        self._error: Exception | None = None

    def wake(self) -> None:
        """Write soon, when the caller has returned to the event loop."""
        if self._socket is None:
            self._changed.set()
        elif not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self.flush, context=self._context)

    def flush(self) -> None:
        """Write within this call if possible. The caller holds nothing that `messages` needs."""
        socket = self._socket
        messages = self._messages
        self._is_flush_due = False
        if socket is None or messages.gi_running:  # type: ignore[attr-defined]  # every generator has it
            self.wake()
            return
        size_bytes = 0
        try:
            while socket.is_writable and not self._has_ended:
                if size_bytes >= TURN_BYTES:
                    self.wake()
                    return
                message = next(messages)
                if message is None:
                    return
                if isinstance(message, bytes):
                    socket.send(message)
                    size_bytes += len(message)
                elif isinstance(message, list):
                    size_bytes += socket.send_parts(message)
                    message.clear()
                else:
                    if message < self._timer_at:
                        self._wake_at(message)
                    return
        except StopIteration:
            self.stop()
        except Exception as error:  # a callback of the event loop: raised by `run`, in the owner's task
            self.stop(error)
        except BaseException:  # an interrupt: a message may be lost, or half written
            socket.close()
            raise

    def tell(self, notice: bytes) -> None:
        """Write a notice before the next message. A direct connection that is full gets none."""
        if self._has_ended or notice in self._notices:
            return
        if self._socket is None:
            self._notices.append(notice)
            self._changed.set()
        elif self._socket.is_writable:
            self._socket.send(notice)

    def move(self, socket: FrameSocket) -> None:
        """Write MOVED on gRPC, and all later messages to this socket."""
        self._moving_to = socket
        self._changed.set()

    def stop(self, error: Exception | None = None) -> None:
        """Take no more messages, and let `run` return or raise this error."""
        if not self._has_ended:
            self._has_ended = True
            self._error = error
            self._changed.set()

    @property
    def has_moved(self) -> bool:
        """Whether messages are written to a direct connection."""
        return self._socket is not None

    async def run(self, write: Callable[[bytes], Awaitable[object]]) -> None:
        """Write until the messages end, with `write` while the stream is on gRPC. Raises what they raise."""
        try:
            while not self._has_ended:
                self._changed.clear()
                if self._socket is not None:
                    await self._changed.wait()
                elif self._notices:
                    await write(self._notices.pop(0))
                elif self._moving_to is not None:
                    await write(MOVED)
                    self._notices.clear()
                    self._socket, self._moving_to.on_writable = self._moving_to, self.flush
                    self.flush()
                elif (message := next(self._messages, END)) is END:
                    return
                elif isinstance(message, bytes):
                    await write(message)
                elif isinstance(message, list):
                    parts, message = message, joined(message)
                    parts.clear()  # a stalled stream keeps one copy
                    await write(message)
                else:
                    if message is not None and message < self._timer_at:
                        self._wake_at(message)
                    await self._changed.wait()
            if self._socket is not None:
                self._socket.send(END)
            if self._error is not None:
                raise self._error
        finally:
            self._has_ended = True
            if self._timer is not None:
                self._timer.cancel()

    def _wake_at(self, at: float) -> None:
        """Set the timer to an earlier time. It is never put off, since waking in vain costs less."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(at, self._on_timer, context=self._context)
        self._timer_at = at

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = math.inf
        self.flush()
