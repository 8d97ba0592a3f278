"""Writes the messages of one end of a stream.

The stream's owner gives a generator of messages. While the stream is on gRPC, a task awaits each write. After
the move to a direct connection (rule N5), plain calls write to the socket, and the task only waits for the
end.

The SDK's `_transport/connection/stream_pump.py` and the broker's `rpc/streams.py` run the writers.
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
"""The generator of a stream's messages. It returns after the last message, and yields:

- bytes: the next message. The generator is resumed once that is written.
- a list: the parts of the next message. The list is emptied once they are written.
- None: there is nothing to write until the writer is woken.
- a float: the same, but there may be something at this time of the loop's clock.
"""

TURN_BYTES: Final = 64 << 10
"""After writing this much, other callbacks get a turn."""


def pause(seconds: float) -> Generator[float, None, None]:
    """For `yield from` in a `Messages` generator: write nothing for this long, even if the writer
    is woken.
    """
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
        """The notices that wait to be written on gRPC."""
        self._moving_to: FrameSocket | None = None
        """The direct connection that `move` has announced."""
        self._socket: FrameSocket | None = None
        """The direct connection, once MOVED is written. Until then, messages go on gRPC."""
        self._is_flush_due = False
        self._has_ended = False
        self._error: Exception | None = None

    def wake(self) -> None:
        """Write soon, when the caller has returned to the event loop."""
        if self._socket is None:
            self._changed.set()
        elif not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._on_woken, context=self._context)

    def _on_woken(self) -> None:
        self._is_flush_due = False
        self.flush()

    def flush(self) -> None:
        """Write within this call if the stream has moved; otherwise as `wake`.

        This runs the generator, so the caller must not be in the middle of changing what that reads.
        """
        socket = self._socket
        messages = self._messages
        # A generator cannot be entered twice, so a call from within it has to write later.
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
        except Exception as error:  # this may be a mere callback, so `run` raises it in the owner's task
            self.stop(error)
        except BaseException:  # an interrupt: a message may be lost, or half written
            socket.close()
            raise

    def tell(self, notice: bytes) -> None:
        """Write a notice before the next message. It is dropped if the direct connection is full."""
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
        """Write until the generator ends or `stop` is called. Raises what the generator raises.

        `write` writes one message on gRPC.
        """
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
                    parts.clear()  # so that a stalled stream keeps only the joined copy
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
        """Set the timer to an earlier time. It is never moved later: a needless wake-up costs less
        than that.
        """
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(at, self._on_timer, context=self._context)
        self._timer_at = at

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = math.inf
        self.flush()
