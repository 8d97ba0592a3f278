"""Reads and decompresses request bodies, within limits for each body and for all of them together.

`app` and `routes.schemas` make a `Body` for each request, which borrows from the process's budget twice: for
its bytes as they arrive, and for an estimate of its parsed objects before it is parsed as JSON.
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
from millpond_gateway.shared.budget import ALLOWANCE_BYTES, Budget, Loan, Share

BODY_BYTES_MAX: Final = 16 << 20
"""The limit for a body as it arrives, and again after decompression."""
BODY_SECONDS: Final = 30.0
"""How long a body may take to arrive. It may wait as long again for memory, which does not count."""
PARSED_BYTES_MAX: Final = 144 << 20
"""The most that one request borrows for its parsed body, and for what is made from that."""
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


class Body(AbstractContextManager["Body"]):
    """The body of a request. Enter it for as long as the body, or what is parsed from it, is needed."""

    def __init__(self, budget: Budget, share: Share | None = None) -> None:
        self._loan = Loan(budget)
        self._loan.charge_to(share)
        self._waited_s = 0.0
        """How long the request has waited for memory."""
        self.data = b""

    def __exit__(self, *_: object) -> None:
        self._loan.resize(0)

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
            self.data = await self._decompress(self.data)

    async def _receive(self, request: Request) -> bytes:
        # Most bodies have arrived with their headers, and need no timeout.
        if WHOLE in request.scope:
            message = await request.receive()
            if message["type"] != "http.request":
                raise ClientDisconnect
            whole: bytes = message["body"]
            await self._admit(len(whole))
            return whole
        found = bytearray()
        try:
            async with asyncio.timeout(None) as arriving:
                until = asyncio.get_running_loop().time() + BODY_SECONDS
                arriving.reschedule(until)
                async for piece in request.stream():
                    arriving.reschedule(None)
                    await self._admit(len(found) + len(piece))
                    arriving.reschedule(until + self._waited_s)
                    found += piece
        except TimeoutError:
            raise Refusal(408, "BODY_TIMEOUT", f"the body did not arrive within {BODY_SECONDS:g} s") from None
        return bytes(found)

    async def _decompress(self, packed: bytes) -> bytes:
        """Decompress one or more joined gzip files, in steps, so that the limits stop a gzip bomb early."""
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
                await self._admit(len(found) + len(piece))
                found += piece
                position += len(step) - len(member.unused_data)
            if position == len(packed):
                return bytes(found)
        raise Refusal(413, "REQUEST_TOO_LARGE", f"the body joins more than {GZIP_MEMBERS_MAX:,} gzip files")

    async def _admit(self, size: int) -> None:
        """Let the body grow to this size. Raises RecordTooLarge, or Refusal if no memory becomes free."""
        if size > BODY_BYTES_MAX:
            raise RecordTooLarge(size_bytes=size, limit_bytes=BODY_BYTES_MAX)
        await self._borrow(size)

    async def _borrow(self, size: int) -> None:
        if size <= ALLOWANCE_BYTES:
            return
        now = asyncio.get_running_loop().time
        began = now()
        try:
            async with asyncio.timeout(BODY_SECONDS - self._waited_s):
                await self._loan.grow(size)
        except TimeoutError:
            raise Refusal(503, "TOO_BUSY", "too many large bodies arrived at the same time") from None
        self._waited_s += now() - began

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
            BYTES_PER_BYTE * len(self.data) + BYTES_PER_ITEM * count_items(self.data), PARSED_BYTES_MAX
        )
        await self._borrow(len(self.data) + needed)
        return self.data


def media_type(request: Request) -> str:
    """Return the body's media type without parameters. Raises Refusal for a charset other than UTF-8."""
    kind, _, parameters = (header_of(request, b"content-type") or "").partition(";")
    charset = re.search(r'charset\s*=\s*"?([^\s";]+)', parameters, re.IGNORECASE) if parameters else None
    if charset is not None and charset[1].lower() not in ("utf-8", "utf8", "us-ascii"):
        raise Refusal(415, "UNSUPPORTED_ENCODING", f"charset {charset[1]} is not supported; send UTF-8")
    return kind.strip().lower()
