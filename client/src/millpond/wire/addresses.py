"""Splits and joins host:port. An IPv6 host has brackets in an address, and none by itself."""

from __future__ import annotations

from urllib.parse import urlsplit


def split_address(address: str, default_port: int | None = None) -> tuple[str, int]:
    """Return the host and the port. Raises ValueError, whose text continues the quoted address."""
    try:
        parts = urlsplit(f"//{address}")
        port = default_port if parts.port is None else parts.port
    except ValueError:
        port = None
    else:
        host = address.removeprefix("[")[: len(parts.hostname or "")]  # `hostname` is in lower case
    if port is None or not host or join_address(host, port) not in (address, f"{address}:{default_port}"):
        raise ValueError("is not host:port, or [::1]:7070 for IPv6, with a port up to 65535")
    return host, port


def join_address(host: str, port: int) -> str:
    """Return host:port."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
