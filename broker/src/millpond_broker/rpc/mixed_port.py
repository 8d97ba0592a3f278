"""A port that accepts connections with and without encryption, for clusters that are migrating to TLS.

gRPC has no such port. So this one inspects the first byte of a connection, and forwards the connection to one
of two local ports of the server. It runs on a thread of its own, and copies all bytes, so it is meant for
temporary use. `rpc/encryption.py` creates it when TLS is optional.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
import threading
from contextlib import ExitStack
from typing import Final

from millpond._streams.listening import listening_socket
from millpond.wire.addresses import split_address
from millpond_broker.observe.logs import event
from millpond_broker.platforms import local_address, socket_path

_log: Final = logging.getLogger(__name__)

TLS_HANDSHAKE: Final = b"\x16"
"""The first byte of every TLS connection. A gRPC connection without TLS begins with a letter."""
SILENT_SECONDS_MAX: Final = 5.0
"""How long a connection may take for its first byte."""
COPIED_BYTES_MAX: Final = 256 << 10
"""How much is read at once, and may wait in each direction."""
FILES_OF_CONNECTION: Final = 4
"""How many of the process's descriptors are counted for each connection: it takes three, and leaves one for
logs. A connection beyond the limit of open files is closed at once."""
LOG_SECONDS: Final = 60.0
"""How often the addresses of unencrypted connections are logged."""
LOGGED_HOSTS_MAX: Final = 20
"""How many hosts with unencrypted connections one log event names."""
BACKLOG: Final = 4096
"""How many connections may wait in the kernel to be accepted."""
STOP_SECONDS_MAX: Final = 3.0
"""How long `close` waits for the thread."""


class MixedPort:
    """A proxy that accepts TLS and plaintext connections on one port, and forwards each to the matching local
    socket of the gRPC server.
    """

    def __init__(self) -> None:
        self._addresses = ExitStack()
        self.plain: Final = self._addresses.enter_context(local_address())
        """The address at which the server accepts connections without encryption."""
        self.encrypted: Final = self._addresses.enter_context(local_address())
        """The address at which the server accepts connections with TLS."""
        self._loop: asyncio.AbstractEventLoop | None = None
        """None until the first `listen`."""
        self._servers: list[asyncio.Server] = []
        self._serving: set[asyncio.Task[None]] = set()
        self._plain_hosts: dict[asyncio.Task[None], str] = {}
        """The remote hosts of the open unencrypted connections."""
        self._is_log_scheduled = False
        self._warns_at = 0.0
        self._thread: threading.Thread | None = None

    def listen(self, target: str) -> int:
        """Listen on an IP address and port, and return the port. Raises RuntimeError, as gRPC does."""
        try:
            listening = listener(target)
        except OSError as error:
            raise RuntimeError(error.strerror) from None
        if self._loop is None:
            self._loop = loop = asyncio.new_event_loop()
            self._thread = threading.Thread(
                target=lambda: self._run(loop), name="millpond-mixed-port", daemon=True
            )
            self._thread.start()
        port: int = listening.getsockname()[1]
        starting = asyncio.start_server(self._serve, sock=listening, limit=COPIED_BYTES_MAX)
        self._servers.append(asyncio.run_coroutine_threadsafe(starting, self._loop).result())
        return port

    def close(self) -> None:
        """End all connections, and release the ports."""
        loop = self._loop
        self._loop = None
        if loop is not None and self._thread is not None:
            loop.call_soon_threadsafe(loop.stop)
            self._thread.join(STOP_SECONDS_MAX)
        self._addresses.close()

    # --- on its own thread -------------------------------------------------------------------------------

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            loop.run_forever()
            loop.run_until_complete(self._close_connections())
        finally:
            loop.close()

    async def _close_connections(self) -> None:
        for server in self._servers:
            server.close()
        for task in self._serving:
            task.cancel()
        if self._serving:
            await asyncio.wait(self._serving, timeout=STOP_SECONDS_MAX / 2)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None, "asyncio runs each connection's handler as a task"
        files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)  # negative if there is no limit
        connections = len(self._serving)
        if 0 <= files_max <= FILES_OF_CONNECTION * connections:
            now = task.get_loop().time()
            if now >= self._warns_at:
                self._warns_at = now + LOG_SECONDS
                event(
                    _log,
                    logging.WARNING,
                    "few_connections",
                    connections_max=connections,
                    open_files_max=files_max,
                )
            writer.transport.abort()
            return
        self._serving.add(task)
        try:
            async with asyncio.timeout(SILENT_SECONDS_MAX):
                first = await reader.read(COPIED_BYTES_MAX)
            if not first:
                return
            target = self.encrypted if first.startswith(TLS_HANDSHAKE) else self.plain
            if target is self.plain:
                # A connection that was reset meanwhile has no peer name.
                host, *_ = writer.get_extra_info("peername") or ("unknown",)
                self._plain_hosts[task] = str(host)
                self._schedule_log()
            path = socket_path(target)
            inner_reader, inner_writer = await asyncio.open_unix_connection(path, limit=COPIED_BYTES_MAX)
            try:
                inner_writer.write(first)
                async with asyncio.TaskGroup() as both:
                    both.create_task(_copy(reader, inner_writer))
                    both.create_task(_copy(inner_reader, writer))
            finally:
                inner_writer.close()
        except (OSError, TimeoutError, ExceptionGroup, asyncio.CancelledError):
            pass  # one side has ended the connection, or this broker stops
        finally:
            writer.close()
            self._serving.discard(task)
            self._plain_hosts.pop(task, None)

    def _schedule_log(self) -> None:
        if not self._is_log_scheduled:
            self._is_log_scheduled = True
            asyncio.get_running_loop().call_later(LOG_SECONDS, self._log_plain_hosts)

    def _log_plain_hosts(self) -> None:
        """Log the hosts that still connect without encryption, as long as there are any."""
        self._is_log_scheduled = False
        if hosts := sorted(set(self._plain_hosts.values())):
            event(
                _log, logging.INFO, "without_encryption", count=len(hosts), addresses=hosts[:LOGGED_HOSTS_MAX]
            )
            self._schedule_log()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(COPIED_BYTES_MAX):
        writer.write(data)
        await writer.drain()
    # gRPC never closes one direction alone, so the end of one ends the other too, through their task group.
    raise ConnectionResetError


def listener(target: str) -> socket.socket:
    """Return a socket that listens on an IP address and port. Raises OSError."""
    return listening_socket(*split_address(target), BACKLOG)
