"""Channels to one address, which `channel.py` uses in place of gRPC's own in a forked process."""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from threading import Thread
from typing import Any, Self

from millpond._platform.background import Tasks
from millpond._runtime.own_loop import run_to_end
from millpond._transport.connection.http2.call import Http2Call, as_headers
from millpond._transport.connection.http2.session import CLOSED, Http2Session
from millpond._transport.connection.tls import ClientTls


class Channel:
    """As `grpc.aio.Channel`. A call connects if there is no connection, with the newest certificates."""

    def __init__(self, address: str, tls: ClientTls | None, message_bytes_max: int) -> None:
        self._address = address
        self._tls = tls
        self.dial: Callable[[], Awaitable[socket.socket]] | None = None
        """Opens connections in place of TCP to the address."""
        self._message_bytes_max = message_bytes_max
        self._tasks = Tasks("client")
        self._sessions: list[Http2Session] = []
        """The last session takes new calls. The others are draining, and close with their last call, or are
        late: still in a slow handshake.
        """

    def _session(self) -> Http2Session:
        """Return the session for a new call. A late session that has completed its handshake is preferred,
        and a new one is opened if there is no usable one.
        """
        self._sessions = [session for session in self._sessions if not session.is_lost]
        late = [session for session in self._sessions if session.is_late]
        if late and late[0].is_ready:
            chosen = late.pop(0)
            self._sessions.remove(chosen)
            self.leave_connection()
            self._sessions.append(chosen)
            chosen.is_late = False
        for session in late[1:]:  # one slow handshake at a time is enough
            session.close("timed out")
        if not self._sessions or self._sessions[-1].is_draining or self._sessions[-1].is_late:
            context = None if self._tls is None else self._tls.context
            self._sessions.append(Http2Session(self._address, context, self._tasks, self.dial))
        return self._sessions[-1]

    def leave_connection(self) -> None:
        """Make new calls on another connection. Those under way go on."""
        for session in self._sessions:
            session.retire()

    def unary_unary(
        self,
        path: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Any],
    ) -> Callable[..., Http2Call]:
        """Return a function that begins a call of this method: with its only request, or with none yet."""
        headers = [
            (":method", "POST"),
            (":scheme", "http" if self._tls is None else "https"),
            (":path", path),
            (":authority", self._address),
            ("te", "trailers"),
            ("content-type", "application/grpc"),
        ]
        codec = request_serializer, response_deserializer

        def begin(
            request: Any = None,
            *,
            timeout: float | None = None,
            metadata: Iterable[tuple[str, str | bytes]] = (),
        ) -> Http2Call:
            call = Http2Call(
                self._session(), headers + as_headers(metadata), codec, self._message_bytes_max, timeout
            )
            if request is not None:
                call.send_only(request)
            return call

        return begin

    unary_stream = stream_stream = unary_unary

    async def close(self) -> None:
        """Close the connections, and cancel their calls."""
        for session in self._sessions:
            session.close(CLOSED)
        await self._tasks.stop()


class BlockingChannel:
    """As `grpc.Channel`, but for a single call. The call runs on an event loop in a new thread, because the
    caller's thread may already have a loop, which it is blocking.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Nothing is left open: the call closes the channel."""

    def unary_unary(self, path: str, **codec: Any) -> Callable[..., Any]:
        """Return a function that makes the call, and returns its response. It raises RpcError."""
        begin = self._channel.unary_unary(path, **codec)

        def call(request: Any, **options: Any) -> Any:
            answer: Future[Any] = Future()

            async def ask() -> None:
                try:
                    answer.set_result(await begin(request, **options))
                except Exception as error:  # it is the caller's, and raised there
                    answer.set_exception(error)
                finally:
                    await self._channel.close()

            thread = Thread(target=run_to_end, args=(ask,), name="millpond-call", daemon=True)
            thread.start()
            thread.join()
            return answer.result(0)

        return call
