"""One HTTP request to a user-supplied address.

Only the status of the response is read, redirects are not followed, and connections are made only to allowed
addresses, which are checked after the name is resolved. The caller enforces the deadline.

`webhooks.py` makes the requests. `registry.py` checks a webhook's URL with `target_of` before it is stored.
"""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from millpond_broker.core.queues.webhook import Network, is_allowed

PORTS: Final = {"http": 80, "https": 443}
CONNECT_SECONDS: Final = 2.0
"""The connection timeout, after which the host's next address is tried."""
LINE_BYTES_MAX: Final = 8 << 10
"""The longest line in the head of the response."""

_STATUS: Final = re.compile(rb"HTTP/1\.[01] (\d{3})(?: .*)?\r?\n")

LookUp = Callable[[str, int], Awaitable[Sequence[str]]]


class Target(NamedTuple):
    """The parts of a URL."""

    scheme: str
    host: str
    port: int
    path: str
    """The path, including the query."""

    @property
    def authority(self) -> str:
        """The host and the port, as the header `host` has them."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        if self.port == PORTS[self.scheme]:
            return host
        return f"{host}:{self.port}"


def target_of(url: str) -> Target:
    """Parse a URL. Raises ValueError, whose text continues a sentence that begins with the URL's name."""
    is_printable_ascii = url.isascii() and url.isprintable()
    if not is_printable_ascii or " " in url:
        raise ValueError("has characters that an address cannot have")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise ValueError(f"is not a valid address: {error}") from None
    are_scheme_and_port_valid = parts.scheme in PORTS and port != 0
    if not are_scheme_and_port_valid or not parts.hostname:
        raise ValueError("is not a URL with http:// or https://, a host and an optional port")
    if parts.username is not None:
        raise ValueError("has a name or a password; requests are signed instead")
    path = parts.path or "/"
    if parts.query:
        path += f"?{parts.query}"
    return Target(parts.scheme, parts.hostname, port or PORTS[parts.scheme], path)


async def look_up(host: str, port: int) -> Sequence[str]:
    """Return the IP addresses of a host. Raises OSError.

    The lookup runs in a daemon thread of its own, so a name server that does not answer blocks neither other
    work nor the exit of the process.
    """
    loop = asyncio.get_running_loop()
    done: asyncio.Future[Sequence[str]] = loop.create_future()

    def report(outcome: Sequence[str] | OSError) -> None:
        if done.done():
            return  # the caller has given up
        if isinstance(outcome, OSError):
            done.set_exception(outcome)
        else:
            done.set_result(outcome)

    def ask() -> None:
        outcome: Sequence[str] | OSError
        try:
            answers = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            outcome = list(dict.fromkeys(str(socket_address[0]) for *_, socket_address in answers))
        except OSError as error:
            outcome = error
        except UnicodeError:
            outcome = OSError(f"{host} is not a valid host name")
        with suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(report, outcome)

    threading.Thread(target=ask, name="look-up", daemon=True).start()
    return await done


async def post(
    target: Target,
    headers: Mapping[str, str],
    body: bytes,
    networks: Sequence[Network],
    look_up: LookUp = look_up,
) -> int:
    """POST the body and return the status. Raises OSError, and ValueError if the response is not HTTP."""
    addresses = await look_up(target.host, target.port)
    allowed = [address for address in addresses if is_allowed(address, networks)]
    if not allowed:
        reason = "neither public nor in the broker's setting queues.webhook_networks"
        raise PermissionError(f"{target.host} is {' and '.join(addresses) or 'nowhere'}, {reason}")
    reader, writer = await _connect_to_any(target, allowed)
    try:
        head = {
            "host": target.authority,
            "content-type": "application/json",
            "content-length": str(len(body)),
            "user-agent": "millpond",
            "connection": "close",
            **headers,
        }
        lines = [f"POST {target.path} HTTP/1.1", *(f"{name}: {value}" for name, value in head.items())]
        writer.write("\r\n".join((*lines, "", "")).encode("ascii") + body)
        return await _read_status(reader)
    finally:
        writer.transport.abort()


async def _connect_to_any(
    target: Target, addresses: Sequence[str]
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first address that accepts. If none does, raise the error of the last one."""
    options: dict[str, Any] = {"limit": LINE_BYTES_MAX}
    if target.scheme == "https":
        options |= {"ssl": await asyncio.to_thread(_tls_context), "server_hostname": target.host}
    for address in addresses[:-1]:
        with suppress(OSError):  # includes TimeoutError
            async with asyncio.timeout(CONNECT_SECONDS):
                return await asyncio.open_connection(address, target.port, **options)
    return await asyncio.open_connection(addresses[-1], target.port, **options)


async def _read_status(reader: asyncio.StreamReader) -> int:
    """Return the status of the final response. Skips informational responses."""
    while True:
        status_line = _STATUS.fullmatch(await reader.readline())
        if status_line is None:
            raise ValueError("the answer is not HTTP/1.1")
        status = int(status_line[1])
        if status >= 200:
            return status
        while (await reader.readline()).strip():  # the head of a 1xx response
            pass


@cache
def _tls_context() -> ssl.SSLContext:
    """Return a TLS context with the certificates that this machine trusts. Reading them takes some ms."""
    return ssl.create_default_context()
