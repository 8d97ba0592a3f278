"""Parses addresses of brokers as users write them: with or without a port, a scheme, or IPv6 brackets."""

from __future__ import annotations

import re
from ipaddress import IPv6Address
from typing import Final

from millpond.wire.credentials import without_secrets
from millpond.wire.errors import InvalidConfig

DEFAULT_PORT: Final = 7070
HOW_TO_WRITE: Final = "write host:port, and separate addresses with commas"

_SCHEMES: Final = frozenset({"millpond", "grpc", "http", "tcp", "plaintext"})
"""Accepted and ignored, since the client has only one protocol. Encryption is a setting of its own."""
_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://(.*)", re.DOTALL)
_HOST: Final = re.compile(r"[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?")


def addresses_of(bootstrap: str) -> tuple[str, ...]:
    """Split `host:port[,host:port…]` into host:port addresses, in order and without duplicates.

    Raises InvalidConfig for an invalid or ambiguous address.
    """
    found = [_address_of(word.strip()) for word in bootstrap.split(",") if word.strip()]
    if not found:
        raise InvalidConfig(key="bootstrap", reason=f"{bootstrap!r} has no address in it; {HOW_TO_WRITE}")
    return tuple(dict.fromkeys(found))


def _address_of(text: str) -> str:
    host, port = _split_host_and_port(text, _without_scheme(text))
    if not (port.isascii() and port.isdecimal() and len(port) <= 5 and 0 < int(port) < 1 << 16):
        raise _invalid_address_error(text, f"has a port that is not a number from 1 to 65535; {HOW_TO_WRITE}")
    if ":" in host:
        return f"[{host}]:{int(port)}"
    name = _to_idna(host)
    if _HOST.fullmatch(name) is None:
        raise _invalid_address_error(text, f"has no valid host name; {HOW_TO_WRITE}")
    return f"{name}:{int(port)}"


def _without_scheme(text: str) -> str:
    match = _SCHEME.fullmatch(text)
    if match is None:
        return text
    scheme = match[1].lower()
    rest = match[2].removesuffix("/")
    if scheme not in _SCHEMES:
        raise _invalid_address_error(
            text, f"begins with {match[1]}://, which is not supported; {HOW_TO_WRITE}"
        )
    return rest


def _split_host_and_port(text: str, address: str) -> tuple[str, str]:
    """Host and port of an address without a scheme; an IPv6 host without its brackets."""
    default = str(DEFAULT_PORT)
    if address.startswith("["):
        host, bracket, rest = address[1:].partition("]")
        if not bracket or not _is_ipv6(host) or (rest and not rest.startswith(":")):
            raise _invalid_address_error(
                text, "is not an IPv6 address in brackets and a port, as in [::1]:7070"
            )
        return host, rest[1:] if rest else default
    host, colon, port = address.rpartition(":")
    if ":" not in host:
        return (host, port) if colon else (address, default)
    # Without brackets the last group of an IPv6 address may be a port.
    is_port = _is_ipv6(host) and port.isdecimal()
    if is_port and _is_ipv6(address):
        both = f"[{host}]:{port}, or [{address}]:{default}"
        raise _invalid_address_error(
            text, f"can be read in two ways; put brackets around the IPv6 address: {both}"
        )
    if is_port:
        return host, port
    if _is_ipv6(address):
        return address, default
    raise _invalid_address_error(text, f"has more than one colon and is not an IPv6 address; {HOW_TO_WRITE}")


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    # The zone, after `%`, may have any characters.
    return text.isprintable()


def _to_idna(host: str) -> str:
    """The name in IDNA encoding, as resolvers need it; unchanged if it cannot be encoded."""
    try:
        return host if host.isascii() else host.encode("idna").decode("ascii")
    except UnicodeError:
        return host


def _invalid_address_error(text: str, reason: str) -> InvalidConfig:
    return InvalidConfig(key="bootstrap", reason=f"the address {without_secrets(text)!r} {reason}")
