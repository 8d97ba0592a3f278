"""The HTTP server: uvicorn, with limits on a request's headers. It ignores offers to upgrade the protocol.

`millpond_gateway.process` runs one `Server` for each HTTP port. The private classes hook into uvicorn's
connection, for those limits and for speed, and so depend on its internals. `Server` checks at its start that
those exist.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import chain
from typing import Any, Final, Self

import httptools
import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from millpond.errors import InvalidConfig
from millpond_gateway.shared.certificate import reloading_certificate, unusable_files_error
from millpond_gateway.shared.platforms import raise_descriptor_limit

WHOLE: Final = "millpond.whole"
"""A key that is set in a request's ASGI scope once its whole body has arrived. Most bodies arrive together
with their headers, and `bodies` then reads them without a timeout.
"""
GRACE_SECONDS: Final = 10
"""How long requests in progress may take when the server stops."""
IDLE_SECONDS: Final = 75
"""How long a connection may wait for its next request. Proxies and clients often keep idle connections for a
minute. With a shorter time here, they could send on a connection that the server is just closing.
"""
HEAD_SECONDS: Final = 10.0
"""How long the headers of a request may take after their first byte."""
HEAD_BYTES_MAX: Final = 64 << 10
"""The limit for a request's *head*: its URL and headers."""
JOINED_BYTES_MAX: Final = 64 << 10
"""The largest body of an answer that is joined with its head. A larger one is written separately, to save the
copy.
"""
UVICORN_TESTED: Final = "0.58.0"
_HOOKS: Final = (
    *("on_message_begin", "on_headers_complete", "on_body", "on_message_complete"),
    *("on_response_complete", "send_400_response"),
)
"""The methods of uvicorn's connection that `_Connection` overrides. If one were renamed, it would go unused.
"""
_FIELDS: Final = ("parser", "loop", "transport", "scope", "headers", "url", "cycle")
"""The fields of uvicorn's connection that `_Connection` reads or replaces."""


class _CoalescingTransport:
    """A transport that sends the head of an answer together with its body. Otherwise each answer takes two
    system calls and two packets, and wakes its caller twice.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._head = b""
        self.is_closing = transport.is_closing

    def write(self, data: bytes) -> None:
        """Send bytes. The head of an answer with a Content-Length is held back until its body follows."""
        if self._head:
            head = self._head
            self._head = b""
            if len(data) > JOINED_BYTES_MAX:
                self._transport.write(head)
            else:
                data = head + data
        elif data.startswith(b"HTTP/1.1 ") and b"\r\ncontent-length: " in data:
            self._head = data
            return
        self._transport.write(data)

    def flush(self) -> None:
        """Send a head that is still held back."""
        if self._head:
            head = self._head
            self._head = b""
            self._transport.write(head)

    def close(self) -> None:
        """Send a head that is still held back, and close the connection."""
        self.flush()
        self._transport.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


class _KeepAliveTimer:
    """Stands in for the event loop in uvicorn's connection, and reuses one timer for all keep-alive timeouts.
    Otherwise each answer creates a timer, and the next request cancels it.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.create_task = loop.create_task
        self._loop = loop
        self._timer: asyncio.TimerHandle | None = None
        self._handler: Callable[[], None] | None = None
        self._due = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    def call_later(self, seconds: float, handler: Callable[[], None]) -> Self:
        """Call `handler` after this many seconds, unless cancelled. A call replaces the previous one.

        The real timer is not moved: when it fires too early, `_check_deadline` sets it again.
        """
        self._handler, self._due = handler, self._loop.time() + seconds
        if self._timer is None:
            self._timer = self._loop.call_at(self._due, self._check_deadline)
        return self

    def cancel(self) -> None:
        """Cancel the timeout, because the next request has arrived."""
        self._handler = None

    def _check_deadline(self) -> None:
        self._timer = None
        if self._handler is None:
            return
        if self._loop.time() < self._due:
            self._timer = self._loop.call_at(self._due, self._check_deadline)
        else:
            self._handler()

    def end(self) -> None:
        """Cancel the timer, because the connection is closed."""
        self._handler = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _Parser(httptools.HttpRequestParser):
    """A parser that keeps the bytes after the headers of a request that offers to upgrade the protocol.

    httptools stops there and reports an empty body, and uvicorn drops the real one. Java's HttpClient makes
    such an offer by default.
    """

    unparsed: bytes | None = None

    def __init__(self, connection: _Connection) -> None:
        super().__init__(connection)
        self.set_dangerous_leniencies(lenient_data_after_close=True)  # as in uvicorn's own parser

    def feed_data(self, data: Any) -> None:
        try:
            super().feed_data(data)
        except httptools.HttpParserUpgrade as stop:
            self.unparsed = data[stop.args[0] :]


class _Connection(HttpToolsProtocol):
    """A connection that is closed if its next request is late, or its headers arrive too slowly."""

    parser: _Parser
    _late: asyncio.TimerHandle | None = None
    """The timer that closes the connection if the first request does not begin in time, or if a request's
    headers or the rest of a discarded body do not arrive in time. None while none of these is awaited.
    """
    _is_in_head = False
    """Whether the headers of a request have begun to arrive."""
    _bytes_without_body = 0
    """The bytes received since a request began, its headers ended, or a piece of its body arrived. The parser
    buffers such bytes as an incomplete header or as trailers, so they need a limit.
    """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.parser = _Parser(self)
        self._joining = _CoalescingTransport(transport)  # type: ignore[arg-type]  # it is one of a socket
        self._waits, self._timers = _KeepAliveTimer(self.loop), self.loop
        self.loop = self._waits  # type: ignore[assignment]  # it has what uvicorn uses
        super().connection_made(self._joining)  # type: ignore[arg-type]  # it has what uvicorn uses
        self._late = self._timers.call_later(IDLE_SECONDS, transport.close)

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_header_timeout()
        super().connection_lost(exc)
        self._waits.end()

    def data_received(self, data: bytes) -> None:
        self._bytes_without_body += len(data)
        super().data_received(data)
        while self.parser.unparsed is not None and not self.transport.is_closing():
            self._parse_again_without_upgrade(self.parser.unparsed)
        if self._is_in_head and self._late is None:
            self._late = self._timers.call_later(HEAD_SECONDS, self.transport.close)
        if self._is_head_too_large() and not self.transport.is_closing():
            self.send_400_response("")

    def _parse_again_without_upgrade(self, unparsed: bytes) -> None:
        """Read the current request as if it offered no upgrade, which RFC 9110 allows in section 7.8."""
        method = self.parser.get_method()
        version = self.parser.get_http_version().encode()
        lines = [b"%s: %s\r\n" % header for header in self.headers if header[0] != b"upgrade"]
        if len(lines) == len(self.headers):  # a CONNECT request, which is an upgrade without that header
            self.send_400_response("This is not a proxy.")
            return
        self.parser = _Parser(self)
        super().data_received(
            b"%s %s HTTP/%s\r\n%s\r\n%s" % (method, self.url, version, b"".join(lines), unparsed)
        )

    def _is_head_too_large(self) -> bool:
        if self._bytes_without_body > HEAD_BYTES_MAX:
            return True
        if not self._is_in_head:
            return False
        separators = len(b": \r\n") * len(self.headers)
        return len(self.url) + sum(map(len, chain.from_iterable(self.headers))) + separators > HEAD_BYTES_MAX

    def send_400_response(self, msg: str) -> None:
        too_large = f"The headers have more than {HEAD_BYTES_MAX} bytes."
        super().send_400_response(too_large if self._is_head_too_large() else msg)

    def on_message_begin(self) -> None:
        self._cancel_header_timeout()
        self._is_in_head = True
        self._bytes_without_body = 0
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        self._cancel_header_timeout()
        self._bytes_without_body = 0
        if self._is_head_too_large():
            raise ValueError("the headers are too large")  # the parser stops, and uvicorn answers 400
        self._is_in_head = False
        # A request that offers an upgrade is started only after `_parse_again_without_upgrade`.
        if not self.parser.should_upgrade():
            super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._bytes_without_body = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        if not self.parser.should_upgrade():
            self.scope[WHOLE] = True  # type: ignore[typeddict-unknown-key]  # nothing else looks at it
            super().on_message_complete()

    def on_response_complete(self) -> None:
        self._joining.flush()  # the answer to HEAD has no body that would send its head
        super().on_response_complete()
        is_discarding_body = self.cycle.response_complete and self.cycle.more_body
        if is_discarding_body and self._late is None and not self.transport.is_closing():
            self._late = self._timers.call_later(IDLE_SECONDS, self.transport.close)

    def _cancel_header_timeout(self) -> None:
        if self._late is not None:
            self._late.cancel()
            self._late = None


def _check_internals(server: uvicorn.Server) -> None:
    """Raise InvalidConfig unless this version of uvicorn has the private parts that this module uses."""
    missing = [name for name in _HOOKS if not hasattr(HttpToolsProtocol, name)]
    if not hasattr(uvicorn.Server, "capture_signals"):
        missing.append("capture_signals")
    if not missing:
        with closing(asyncio.new_event_loop()) as loop:
            probe = HttpToolsProtocol(server.config, server.server_state, {}, loop)
            probe.on_message_begin()
        missing = [name for name in _FIELDS if not hasattr(probe, name)]
    if missing:
        reason = (
            f"version {uvicorn.__version__} lacks {', '.join(missing)}; install 'uvicorn<={UVICORN_TESTED}'"
        )
        raise InvalidConfig(key="uvicorn", reason=reason)


class Server(uvicorn.Server):
    """Serves an ASGI application, over TLS if a certificate and its key are given.

    Raises InvalidConfig for files that cannot be used, and for a version of uvicorn that does not fit.
    """

    def __init__(self, app: Any, certificate: str | None = None, key: str | None = None) -> None:
        self._files = [file for file in (certificate, key) if file is not None]
        raise_descriptor_limit()
        super().__init__(
            uvicorn.Config(
                app,
                http=_Connection,
                ws="none",
                loop="none",
                lifespan="off",
                log_config=None,
                access_log=False,
                server_header=False,
                proxy_headers=False,  # nothing here depends on the caller's address
                timeout_keep_alive=IDLE_SECONDS,
                timeout_graceful_shutdown=GRACE_SECONDS,
                ssl_certfile=certificate,
                ssl_keyfile=key,
            )
        )
        try:
            self.config.load()
        except OSError as error:  # includes SSLError
            raise unusable_files_error(self._files, "--http-certificate", error) from None
        _check_internals(self)

    async def run_on(self, listener: socket.socket) -> None:
        """Serve until `stop`."""
        async with reloading_certificate(self.config.ssl, self._files):
            await self.serve(sockets=[listener])

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave signals to the process, which has to close its clients first."""
        yield

    def stop(self) -> None:
        """Finish the requests in progress, and stop. A second call stops at once."""
        self.force_exit = self.should_exit
        self.should_exit = True
