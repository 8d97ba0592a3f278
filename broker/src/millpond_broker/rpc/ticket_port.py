"""A listening port whose connections begin with a ticket, for direct connections of clients and brokers.

Connections without a valid ticket cost little: their number and their time are bounded. `rpc/direct_port.py`
and `rpc/peers/direct_port.py` each have such a port.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Final

from millpond._streams.frame_socket import FrameSocket
from millpond_broker.core.backoff import Backoff
from millpond_broker.listening import bind
from millpond_broker.rpc.mixed_port import listener

GREETINGS_MAX: Final = 64
"""The maximum number of connections that have not presented a ticket yet. Further ones wait in the kernel's
backlog.
"""
GREETING_SECONDS_MAX: Final = 2.0
"""How long a connection may take to present its ticket."""
ACCEPT_BACKOFF: Final = Backoff.fixed(1.0)
"""The pause after a connection could not be accepted, usually for lack of descriptors."""


class TicketPort:
    """Accepts TCP connections, and hands over those that present a valid ticket.

    `prepare` wraps a new connection in a `FrameSocket`, whose first frame is the ticket. `admit` returns
    whether it knows the ticket and has taken the connection, which is closed otherwise.
    """

    def __init__(
        self,
        prepare: Callable[[socket.socket], Awaitable[FrameSocket]],
        admit: Callable[[bytes, FrameSocket], bool],
    ) -> None:
        self._prepare = prepare
        self._admit = admit
        self._sockets: list[socket.socket] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._greetings = asyncio.Semaphore(GREETINGS_MAX)

    def listen(self, address: str, setting: str) -> int:
        """Listen on host:port, and return the port; 0 picks a free one. Raises InvalidConfig, which names the
        `setting`.
        """

        def add(target: str) -> int:
            try:
                self._sockets.append(listener(target))
            except OSError as error:
                raise RuntimeError(error.strerror) from None  # `bind` expects the errors that gRPC raises
            port: int = self._sockets[-1].getsockname()[1]
            return port

        port = bind(address, setting, add)
        for listening in self._sockets:
            listening.setblocking(False)
            self._start_task(self._accept(listening), "direct port")
        return port

    async def close(self) -> None:
        """Stop listening. Connections that were admitted stay open."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        for listening in self._sockets:
            listening.close()

    def _start_task(self, work: Coroutine[None, None, None], name: str) -> None:
        task = asyncio.Task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self._greetings.acquire()  # released by `_check_ticket`
            try:
                connection, _ = await loop.sock_accept(listening)
            except OSError:
                self._greetings.release()
                await asyncio.sleep(ACCEPT_BACKOFF.fixed_s)
                continue
            self._start_task(self._check_ticket(connection), "direct greeting")

    async def _check_ticket(self, connection: socket.socket) -> None:
        unadmitted: FrameSocket | None = None
        try:
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(GREETING_SECONDS_MAX):
                    unadmitted = await self._prepare(connection)
                    ticket = await unadmitted.receive()
                if self._admit(ticket, unadmitted):
                    unadmitted = None
        finally:
            self._greetings.release()
            if unadmitted is not None:
                unadmitted.close()
