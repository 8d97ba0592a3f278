"""Splits and joins host:port. An IPv6 host has brackets in an address, and none by itself."""

from __future__ import annotations

from contextlib import suppress
from urllib.parse import urlsplit


def split_address(address: str, default_port: int | None = None) -> tuple[str, int]:
    """Return the host and the port. Raises ValueError, whose text continues the quoted address."""
    with suppress(ValueError):
        parts = urlsplit(f"//{address}")
        host = address.removeprefix("[")[: len(parts.hostname or "")]  # `hostname` is in lower case
        port = default_port if parts.port is None else parts.port
        if host and port is not None and join_address(host, port) in (address, f"{address}:{default_port}"):
            return host, port
    raise ValueError("is not host:port, or [::1]:7070 for IPv6, with a port from 1 to 65535")


def join_address(host: str, port: int) -> str:
    """Return host:port."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
