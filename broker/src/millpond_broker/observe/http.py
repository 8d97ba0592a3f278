"""A small HTTP server for metrics and health checks, which supports GET and HEAD. h11 reads and writes HTTP.

It shares the event loop with the broker, and anyone can connect to its port. Therefore everything is bounded:
the number of connections, the size of a request and its headers, the requests on a connection, and the time
for each step. A request is answered by a function from a table, which must not block.

    accept → wait for a request (close after a time-out) → read its head (408 after a time-out)
           → answer → keep-alive: repeat · otherwise: half-close, read what is still coming, close

`app` gives the server its routes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from email.utils import formatdate
from functools import partial
from http import HTTPStatus
from typing import Final, NamedTuple

import h11

from millpond._streams.listening import is_wildcard, listening_socket
from millpond.wire.addresses import join_address, split_address
from millpond.wire.errors import InvalidConfig
from millpond_broker.listening import free_addresses
from millpond_broker.observe.logs import event

Routes = Mapping[str, Callable[[], tuple[int, str, bytes]]]
"""Maps a path to a function that returns status, content type and body. It runs on the event loop and must
not block. A query is ignored, unless the table has the path with exactly that query."""

_log: Final = logging.getLogger(__name__)

_END_OF_HEAD: Final = b"\r\n\r\n"
BACKLOG: Final = 100
_PLAIN: Final = "text/plain; charset=utf-8"


@dataclass(frozen=True, kw_only=True)
class HttpLimits:
    """Limits for one client and for all together. Only tests change them."""

    connections_max: int = 64
    """The number of open connections. A scraper and a few probes need only some; each takes a descriptor from
    the broker's clients. If there is one more, the connection that was idle for the longest time is closed,
    so that a client that only holds connections cannot make health checks fail."""
    head_bytes_max: int = 8 << 10
    """The size of the request line and the headers. Browsers and proxies send about a tenth of it."""
    headers_max: int = 64
    """The number of headers in a request."""
    requests_max: int = 1_000
    """The number of requests on one connection, after which the client has to open another."""
    idle_seconds_max: float = 75.0
    """How long to wait for the first byte of a request. It exceeds the usual interval between scrapes, so
    that they can share a connection."""
    head_seconds_max: float = 5.0
    """How long the head of a request may take after its first byte."""
    answer_seconds_max: float = 10.0
    """How long a client may take to receive an answer before it is disconnected."""
    linger_seconds_max: float = 1.0
    """How long to wait for the client to close the connection after the last answer. If the server closed it
    while the client is still sending, the client could lose the answer."""


class _Answer(NamedTuple):
    """The bytes of an answer, and whether the connection is kept after it."""

    data: bytes
    keep_alive: bool = False


def _encode_answer(
    talk: h11.Connection,
    status: int,
    content_type: str,
    body: bytes,
    *,
    keep_alive: bool = False,
    with_body: bool = True,
) -> _Answer:
    """Encode an answer. It ends the connection if the client cannot keep it, or does not want to."""
    try:
        phrase = HTTPStatus(status).phrase
    except ValueError:
        phrase = ""
    headers = [
        ("Date", formatdate(usegmt=True)),
        ("Content-Type", content_type),
        ("Content-Length", str(len(body))),
        ("Cache-Control", "no-store"),
        ("Connection", "keep-alive" if keep_alive else "close"),
    ]
    if status == HTTPStatus.METHOD_NOT_ALLOWED:
        headers.append(("Allow", "GET, HEAD"))
    events = [h11.Response(status_code=status, headers=headers, reason=phrase), h11.EndOfMessage()]
    if with_body:
        events.insert(1, h11.Data(data=body))
    data = b"".join(talk.send(each) or b"" for each in events)
    return _Answer(data, keep_alive=talk.our_state is h11.DONE)


def _status_only_answer(talk: h11.Connection, status: HTTPStatus) -> _Answer:
    """Return an answer that has only a status and ends the connection."""
    return _encode_answer(talk, status, _PLAIN, f"{status.phrase}\n".encode())


class HttpServer:
    """Serves a table of routes. `start` and `stop` can be called once each."""

    def __init__(self, routes: Routes, listen: str, limits: HttpLimits | None = None) -> None:
        self._routes = routes
        self._listen = listen
        self._limits = limits or HttpLimits()
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()
        self._idle: dict[asyncio.Task[None], None] = {}
        """The connections that wait for a request. The first has waited longest."""
        self._stopping = False

    async def start(self) -> str:
        """Start to listen, and return host:port with the bound port. Raises InvalidConfig."""
        assert self._server is None, "`start` is called once"
        host, _ = split_address(self._listen)
        addresses, port = free_addresses(self._listen, "http.listen")
        start_server = partial(asyncio.start_server, self._serve, limit=self._limits.head_bytes_max)
        try:
            if is_wildcard(host):
                self._server = await start_server(sock=listening_socket(host, port, BACKLOG))
            else:
                self._server = await start_server(addresses, port)
        except OSError as error:
            reason = f"cannot listen on {self._listen}: {error.strerror or error}"
            raise InvalidConfig(key="http.listen", reason=reason) from None
        return join_address(host, self._server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        """Close the port and all connections, and wait until they have ended."""
        self._stopping = True
        if self._server is None:
            return
        self._server.close()
        # A connection that was just accepted gets its task in the next turn of the loop, and ends by itself.
        await asyncio.sleep(0)
        while self._connections:
            for task in self._connections:
                task.cancel()
            await asyncio.wait(self._connections)
        await self._server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection. asyncio creates the task, and `stop` ends it."""
        task = asyncio.current_task()
        assert task is not None, "asyncio.start_server runs this in a task"
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        # With this limit, `drain` waits for the last byte, so that each answer has its own time-out.
        writer.transport.set_write_buffer_limits(0)
        try:
            await self._serve_requests(task, reader, writer)
        except (OSError, TimeoutError):
            pass  # the client has disconnected or is too slow, and cannot be answered
        except Exception as error:  # the top level of a task: it must not affect the broker
            event(_log, logging.ERROR, "http_failed", error=repr(error), trace=error)
        finally:
            writer.transport.abort()
            with contextlib.suppress(OSError):
                await writer.wait_closed()

    async def _serve_requests(
        self, task: asyncio.Task[None], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if self._stopping:
            return
        if len(self._connections) > self._limits.connections_max and not self._close_longest_idle():
            await self._send(
                writer, _status_only_answer(h11.Connection(h11.SERVER), HTTPStatus.SERVICE_UNAVAILABLE)
            )
            return  # without `_linger`, since there are too many connections
        for left in reversed(range(self._limits.requests_max)):
            answer = await self._next_answer(task, reader, is_last=not left)
            if answer is None:
                return
            await self._send(writer, answer)
            if not answer.keep_alive:
                await self._linger(reader, writer)
                return

    def _close_longest_idle(self) -> bool:
        """Close the connection that was idle for the longest time. Return False if all are busy."""
        for longest in self._idle:
            del self._idle[longest]
            longest.cancel()
            return True
        return False

    async def _next_answer(
        self, task: asyncio.Task[None], reader: asyncio.StreamReader, *, is_last: bool
    ) -> _Answer | None:
        """Read the next request and return the answer; None if the client closes the connection or stays
        idle.
        """
        self._idle[task] = None
        try:
            async with asyncio.timeout(self._limits.idle_seconds_max):
                first = await reader.read(1)
        except TimeoutError:
            return None
        finally:
            self._idle.pop(task, None)
        talk = h11.Connection(h11.SERVER)
        try:
            async with asyncio.timeout(self._limits.head_seconds_max):
                head = first + await reader.readuntil(_END_OF_HEAD)
        except asyncio.IncompleteReadError:
            return None
        except TimeoutError:
            return _status_only_answer(talk, HTTPStatus.REQUEST_TIMEOUT)
        except asyncio.LimitOverrunError:
            return _status_only_answer(talk, HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
        return self._answer(talk, head, is_last=is_last)

    def _answer(self, talk: h11.Connection, head: bytes, *, is_last: bool) -> _Answer:
        talk.receive_data(head)
        try:
            request, end = talk.next_event(), talk.next_event()
        except h11.RemoteProtocolError:
            return _status_only_answer(talk, HTTPStatus.BAD_REQUEST)
        assert isinstance(request, h11.Request), "the head is complete"
        if len(request.headers) > self._limits.headers_max:
            return _status_only_answer(talk, HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
        if request.method not in (b"GET", b"HEAD"):
            return _status_only_answer(talk, HTTPStatus.METHOD_NOT_ALLOWED)
        # A body in a GET request is only used for request smuggling.
        has_body = not isinstance(end, h11.EndOfMessage)
        if has_body or not request.target.startswith(b"/") or request.http_version not in (b"1.0", b"1.1"):
            return _status_only_answer(talk, HTTPStatus.BAD_REQUEST)
        status, kind, body = self._call_route(request.target.decode("ascii"))
        with_body = request.method == b"GET"
        return _encode_answer(talk, status, kind, body, keep_alive=not is_last, with_body=with_body)

    def _call_route(self, target: str) -> tuple[int, str, bytes]:
        path = target if target in self._routes else target.partition("?")[0]
        route = self._routes.get(path)
        if route is None:
            return HTTPStatus.NOT_FOUND, _PLAIN, b"Not Found\n"
        try:
            return route()
        except Exception as error:  # of any kind: logged and reported, since the next call may succeed
            event(_log, logging.ERROR, "http_route_failed", path=path, trace=error)
            return HTTPStatus.INTERNAL_SERVER_ERROR, _PLAIN, b"Internal Server Error\n"

    async def _send(self, writer: asyncio.StreamWriter, answer: _Answer) -> None:
        """Send an answer completely. Raises TimeoutError, OSError."""
        async with asyncio.timeout(self._limits.answer_seconds_max):
            writer.write(answer.data)
            await writer.drain()

    async def _linger(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Half-close the connection, and discard what the client still sends (see `linger_seconds_max`)."""
        writer.write_eof()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._limits.linger_seconds_max):
                while await reader.read(self._limits.head_bytes_max):
                    pass
