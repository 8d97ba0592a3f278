"""Parses addresses of brokers as users write them: with or without a port, a scheme, or IPv6 brackets."""

from __future__ import annotations

import re
from contextlib import suppress
from ipaddress import IPv6Address
from typing import Final

from millpond.wire.addresses import join_address, split_address
from millpond.wire.credentials import without_secrets
from millpond.wire.errors import InvalidConfig

DEFAULT_PORT: Final = 7070
HOW_TO_WRITE: Final = "write host:port, and separate addresses with commas"

_SCHEMES: Final = frozenset({"millpond", "grpc", "http", "tcp", "plaintext"})
"""Accepted and ignored, since the client has only one protocol. Encryption is a setting of its own."""
_HOST: Final = re.compile(r"[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?")


def addresses_of(bootstrap: str) -> tuple[str, ...]:
    """Split `host:port[,host:port…]` into host:port addresses, in order and without duplicates.

    Raises InvalidConfig for an invalid or ambiguous address.
    """
    found = []
    for word in filter(None, map(str.strip, bootstrap.split(","))):
        try:
            found.append(_address_of(word))
        except ValueError as error:
            reason = f"the address {without_secrets(word)!r} {error}; {HOW_TO_WRITE}"
            raise InvalidConfig(key="bootstrap", reason=reason) from None
    if not found:
        raise InvalidConfig(key="bootstrap", reason=f"{bootstrap!r} has no address in it; {HOW_TO_WRITE}")
    return tuple(dict.fromkeys(found))


def _address_of(text: str) -> str:
    scheme, has_scheme, address = text.rpartition("://")
    if has_scheme and scheme.lower() not in _SCHEMES:
        raise ValueError(f"begins with {without_secrets(scheme)}://, which is not supported")
    address = address.removesuffix("/") if has_scheme else address
    if _is_ipv6(address):
        before, _, last = address.rpartition(":")
        if last.isdecimal() and _is_ipv6(before):
            raise ValueError(
                f"needs brackets for its meaning: [{before}]:{last}, or [{address}]:{DEFAULT_PORT}"
            )
        return join_address(address, DEFAULT_PORT)
    host, port = split_address(address, DEFAULT_PORT)
    with suppress(UnicodeError):
        host = host if host.isascii() else host.encode("idna").decode()  # as resolvers need it
    if not (port and (_HOST.fullmatch(host) or _is_ipv6(host))):
        raise ValueError("has no valid host name or port")
    return join_address(host, port)


def _is_ipv6(text: str) -> bool:
    with suppress(ValueError):
        return bool(IPv6Address(text)) and text.isprintable()  # the zone, after `%`, may have any characters
    return False
