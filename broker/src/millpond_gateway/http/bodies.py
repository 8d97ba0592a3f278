"""Reads and decompresses request bodies, within limits for each body and for all of them together.

`millpond_gateway.process` makes one `BodyBudget`, which all requests share. `app` and `routes.schemas` make a
`Body` for each request, which counts against that budget twice: with its bytes as they arrive, and with an
estimate of its parsed objects before it is parsed as JSON.
"""

from __future__ import annotations

import asyncio
import re
import zlib
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from contextlib import AbstractContextManager
from typing import Final

from starlette.requests import ClientDisconnect, Request

from millpond.errors import InvalidRequest, RecordTooLarge
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.headers import header_of
from millpond_gateway.http.json_limits import count_items
from millpond_gateway.http.server import WHOLE

BODY_BYTES_MAX: Final = 16 << 20
"""The limit for a body as it arrives, and again after decompression."""
BODY_SECONDS: Final = 30.0
"""How long a body may take to arrive. It may then wait as long again for room in `PARSED_BYTES_MAX`."""
BODIES_BYTES_MAX: Final = 128 << 20
"""The limit for the bodies of all unanswered requests together."""
PARSED_BYTES_MAX: Final = 192 << 20
"""The limit for the estimated memory of all parsed bodies, and of what is made from them."""
SHARE_BYTES_MAX: Final = 144 << 20
"""The most that one request counts towards `PARSED_BYTES_MAX`. The difference leaves room for small requests
while the largest is handled.
"""
BYTES_PER_BYTE: Final = 6
"""The estimated memory for each byte of JSON: a `str` takes up to four bytes for each character, and is
encoded again to be sent.
"""
BYTES_PER_ITEM: Final = 250
"""The estimated memory for each name or value in JSON, besides its text."""
GZIP_MEMBERS_MAX: Final = 10_000
"""How many gzip files may be joined in one body. Each takes time, even if it is empty."""
GZIP_STEP_BYTES: Final = 4096
"""How much gzip is decompressed between two checks of the limits. It yields about 4 MiB at most."""


class BodyBudget:
    """Counts the memory of all bodies, from their arrival until their requests are answered."""

    def __init__(self) -> None:
        self.bytes = 0
        """The size of all bodies so far; of compressed ones, the size after decompression."""
        self.parsed_bytes = 0
        """The estimated memory of all bodies that are parsed as JSON."""
        self.freed: Final = asyncio.Event()
        """Set when a request gives its memory back. It wakes the requests that wait to be parsed."""


class Body(AbstractContextManager["Body"]):
    """The body of a request. Enter it for as long as the body, or what is parsed from it, is needed."""

    def __init__(self, bodies: BodyBudget) -> None:
        self._bodies = bodies
        self._bytes = 0
        self._parsed_bytes = 0
        self.data = b""

    def __exit__(self, *_: object) -> None:
        self._bodies.bytes -= self._bytes
        self._bodies.parsed_bytes -= self._parsed_bytes
        self._bodies.freed.set()

    async def read(self, request: Request) -> None:
        """Read the whole body into `data`, decompressed. Raises MillpondError and Refusal."""
        length = header_of(request, b"content-length")
        transfer = header_of(request, b"transfer-encoding")
        if length is None and transfer is None:
            return
        if transfer is not None and transfer.lower() != "chunked":
            raise Refusal(415, "UNSUPPORTED_ENCODING", f"Transfer-Encoding {transfer} is not supported")
        encoding = (header_of(request, b"content-encoding") or "identity").lower()
        if encoding not in ("identity", "gzip", "x-gzip"):
            raise Refusal(
                415, "UNSUPPORTED_ENCODING", f"Content-Encoding {encoding} is not supported; gzip is"
            )
        size = int(length.lstrip("0") or 0) if length else 0  # the parser refuses what is not a number
        if size > BODY_BYTES_MAX:
            raise RecordTooLarge(size_bytes=size, limit_bytes=BODY_BYTES_MAX)
        self.data = await self._receive(request)
        if encoding != "identity" and self.data:
            self.data = self._decompress(self.data)

    async def _receive(self, request: Request) -> bytes:
        # Most bodies have arrived with their headers, and need no timeout.
        if WHOLE in request.scope:
            message = await request.receive()
            if message["type"] != "http.request":
                raise ClientDisconnect
            whole: bytes = message["body"]
            self._count_bytes(whole)
            return whole
        found = bytearray()
        try:
            async with asyncio.timeout(BODY_SECONDS):
                async for piece in request.stream():
                    self._count_bytes(piece)
                    found += piece
        except TimeoutError:
            raise Refusal(408, "BODY_TIMEOUT", f"the body did not arrive within {BODY_SECONDS:g} s") from None
        return bytes(found)

    def _decompress(self, packed: bytes) -> bytes:
        """Decompress one or more joined gzip files, in steps, so that the limits stop a gzip bomb early."""
        self._bodies.bytes -= self._bytes  # the decompressed bytes count in place of the packed ones
        self._bytes = 0
        found = bytearray()
        position = 0
        for _ in range(GZIP_MEMBERS_MAX):
            member = zlib.decompressobj(16 + zlib.MAX_WBITS)
            while not member.eof:
                step = packed[position : position + GZIP_STEP_BYTES]
                if not step:
                    raise InvalidRequest(reason="the gzip of the body is truncated")
                try:
                    piece = member.decompress(step)
                except zlib.error as error:
                    raise InvalidRequest(reason=f"the body is not gzip: {error}") from None
                self._count_bytes(piece)
                found += piece
                position += len(step) - len(member.unused_data)
            if position == len(packed):
                return bytes(found)
        raise Refusal(413, "REQUEST_TOO_LARGE", f"the body joins more than {GZIP_MEMBERS_MAX:,} gzip files")

    def _count_bytes(self, piece: bytes) -> None:
        """Count a piece of the body. Raises RecordTooLarge or Refusal if that exceeds a limit."""
        self._bytes += len(piece)
        self._bodies.bytes += len(piece)
        if self._bytes > BODY_BYTES_MAX:
            raise RecordTooLarge(size_bytes=self._bytes, limit_bytes=BODY_BYTES_MAX)
        if self._bodies.bytes > BODIES_BYTES_MAX:
            raise _too_busy()

    async def as_json(self) -> bytes:
        """Return the body without a byte order mark, once there is memory to parse it as JSON.

        Raises InvalidRequest and Refusal beyond the limits of JSON.
        """
        if self.data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
            raise Refusal(
                415, "UNSUPPORTED_ENCODING", "the body has the byte order mark of UTF-16; send UTF-8"
            )
        self.data = self.data.removeprefix(BOM_UTF8)
        needed = min(
            BYTES_PER_BYTE * len(self.data) + BYTES_PER_ITEM * count_items(self.data), SHARE_BYTES_MAX
        )
        bodies = self._bodies
        if bodies.parsed_bytes + needed > PARSED_BYTES_MAX:
            try:
                async with asyncio.timeout(BODY_SECONDS):
                    while bodies.parsed_bytes + needed > PARSED_BYTES_MAX:
                        bodies.freed.clear()
                        await bodies.freed.wait()
            except TimeoutError:
                raise _too_busy() from None
        self._parsed_bytes += needed
        bodies.parsed_bytes += needed
        return self.data


def _too_busy() -> Refusal:
    return Refusal(503, "TOO_BUSY", "too many large bodies arrived at the same time")


def media_type(request: Request) -> str:
    """Return the body's media type without parameters. Raises Refusal for a charset other than UTF-8."""
    kind, _, parameters = (header_of(request, b"content-type") or "").partition(";")
    charset = re.search(r'charset\s*=\s*"?([^\s";]+)', parameters, re.IGNORECASE) if parameters else None
    if charset is not None and charset[1].lower() not in ("utf-8", "utf8", "us-ascii"):
        raise Refusal(415, "UNSUPPORTED_ENCODING", f"charset {charset[1]} is not supported; send UTF-8")
    return kind.strip().lower()
