"""What differs between Linux and macOS for gateways, which may not import the broker's `platforms`."""

from __future__ import annotations

import resource
import socket
from typing import Final

QUICK_ACK: Final[int | None] = getattr(socket, "TCP_QUICKACK", None)
"""The option that acknowledges received bytes at once. Only Linux has it."""
OPEN_MAX: Final = 10_240
"""How many open files macOS grants, although its hard limit is infinite."""


def raise_descriptor_limit() -> None:
    """Raise the limit of open files to the maximum allowed: each client takes one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        wanted = max(soft, OPEN_MAX) if hard == resource.RLIM_INFINITY else hard
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
