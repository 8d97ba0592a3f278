"""Time-outs that begin anew whenever a piece of a message crosses their link (rule N4).

On a slow link, a large message can take longer than any fixed time-out, although all is well. `watch.py` and
`backup/records.py` read through `WholeMessages`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc.aio

from millpond._streams.notices import LAST_PIECE, PIECE
from millpond._streams.pieces import Pieces
from millpond._transport.connection.channel import MESSAGE_BYTES_MAX, WRITE_ERRORS, Link


@asynccontextmanager
async def silence_limit(link: Link, seconds: float | None) -> AsyncIterator[None]:
    """As `asyncio.timeout`, counted from the link's latest progress."""
    if seconds is None:
        yield
        return
    async with asyncio.timeout(None) as limit:
        alarm = _Alarm(link, seconds, limit)
        try:
            yield
        finally:
            alarm.timer.cancel()


class _Alarm:
    """Makes `limit` expire once the link has made no progress for `seconds`."""

    def __init__(self, link: Link, seconds: float, limit: asyncio.Timeout) -> None:
        self._link = link
        self._seconds = seconds
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self.timer = self._loop.call_later(seconds, self._check_progress, self._loop.time())

    def _check_progress(self, since: float) -> None:
        if (at := self._link.progress_at) > since:
            self.timer = self._loop.call_at(at + self._seconds, self._check_progress, at)
        else:
            self._limit.reschedule(self._loop.time())


class WholeMessages:
    """Reads a stream, and joins the messages that the broker sends in pieces.

    `can_write`: whether the stream is open for requests, so that notices can go back to the broker.
    """

    def __init__(self, call: Any, link: Link, *, can_write: bool) -> None:
        self.call = call
        self.link = link
        self._can_write = can_write
        self._pieces = Pieces(MESSAGE_BYTES_MAX)

    async def read(self, seconds: float | None) -> Any:
        """Return the next serialized message, or EOF. Raises AioRpcError, and TimeoutError after silence."""
        try:
            async with silence_limit(self.link, seconds):
                return await self._read()
        except TimeoutError:
            self.link.leave_if_silent()
            raise

    async def _read(self) -> Any:
        while (message := await self.call.read()) is not grpc.aio.EOF:
            now = self.link.heard_at = asyncio.get_running_loop().time()
            if not message.startswith((PIECE, LAST_PIECE)):
                break
            self.link.progress_at = now
            notices: list[bytes] = []
            whole = self._pieces.join(message, now, notices.append)
            for notice in notices if self._can_write else ():
                with suppress(*WRITE_ERRORS):  # the next read says why
                    await self.call.write(notice)
            if whole is not None:
                return whole
        return message
