"""Reads request bodies within their limits."""

from __future__ import annotations

import asyncio
import re
from contextlib import AbstractContextManager
from typing import Final

from starlette.requests import ClientDisconnect, Request

from millpond.errors import RecordTooLarge
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.headers import header_of
from millpond_gateway.http.server import WHOLE

BODY_BYTES_MAX: Final = 16 << 20
BODY_SECONDS: Final = 30.0
"""How long a body may take to arrive."""
BODIES_BYTES_MAX: Final = 256 << 20
"""The limit for the bodies of all unanswered requests together."""


class BodyBudget:
    """Counts the bytes of all bodies, from their arrival until their requests are answered."""

    def __init__(self) -> None:
        self.bytes = 0


class Body(AbstractContextManager["Body"]):
    """Reads the body of a request. Enter it for as long as the body is needed."""

    def __init__(self, bodies: BodyBudget) -> None:
        self._bodies = bodies
        self.size = 0

    def __exit__(self, *_: object) -> None:
        self._bodies.bytes -= self.size

    async def read(self, request: Request) -> bytes:
        """Return the whole body. Raises RecordTooLarge and Refusal."""
        encoding = header_of(request, b"content-encoding") or "identity"
        if encoding.lower() != "identity":
            what = f"a body with Content-Encoding {encoding} is not supported"
            raise Refusal(415, "UNSUPPORTED_ENCODING", what)
        length = header_of(request, b"content-length")
        if length is not None and int(length) > BODY_BYTES_MAX:  # uvicorn refuses what is not a number
            raise RecordTooLarge(size_bytes=int(length), limit_bytes=BODY_BYTES_MAX)
        if WHOLE in request.scope:
            message = await request.receive()
            if message["type"] != "http.request":
                raise ClientDisconnect
            whole: bytes = message["body"]
            self._count_bytes(whole)
            return whole
        pieces: list[bytes] = []
        try:
            async with asyncio.timeout(BODY_SECONDS):
                async for piece in request.stream():
                    self._count_bytes(piece)
                    pieces.append(piece)
        except TimeoutError:
            raise Refusal(408, "BODY_TIMEOUT", f"the body did not arrive within {BODY_SECONDS:g} s") from None
        return b"".join(pieces)

    def _count_bytes(self, piece: bytes) -> None:
        self.size += len(piece)
        self._bodies.bytes += len(piece)
        if self.size > BODY_BYTES_MAX:
            raise RecordTooLarge(size_bytes=self.size, limit_bytes=BODY_BYTES_MAX)
        if self._bodies.bytes > BODIES_BYTES_MAX:
            raise Refusal(503, "TOO_BUSY", "too many large bodies arrived at the same time")


def media_type(request: Request) -> str:
    """Return the body's media type without parameters. Raises Refusal for a charset other than UTF-8."""
    kind, _, parameters = (header_of(request, b"content-type") or "").partition(";")
    charset = re.search(r'charset\s*=\s*"?([^\s";]+)', parameters, re.IGNORECASE) if parameters else None
    if charset is not None and charset[1].lower() not in ("utf-8", "utf8", "us-ascii"):
        raise Refusal(415, "UNSUPPORTED_ENCODING", f"charset {charset[1]} is not supported; send UTF-8")
    return kind.strip().lower()
