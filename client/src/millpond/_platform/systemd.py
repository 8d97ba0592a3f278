"""Tells systemd how this service is doing, as sd_notify(3) describes. Without systemd, it does nothing.

Brokers use it too, so it imports only the standard library.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
from typing import Final

READY: Final = "READY=1"
ALIVE: Final = "WATCHDOG=1"
SEND_SECONDS_MAX: Final = 1.0
"""How long a service manager that reads nothing may hold up the caller."""

_log: Final = logging.getLogger("millpond")


def notify(state: str) -> None:
    """Send a state to the service manager, if one listens. A failure is only logged, since the service works
    without.
    """
    if sys.platform != "linux":
        return
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    is_abstract = address.startswith("@")
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(SEND_SECONDS_MAX)
            manager.sendto(state.encode(), "\0" + address[1:] if is_abstract else address)
    except OSError as error:
        _log.warning("systemd was not told %s at %s: %s", state, address, error)


def watchdog_seconds() -> float | None:
    """Return after how long without `ALIVE` systemd ends this process, or None if it never does."""
    microseconds = os.environ.get("WATCHDOG_USEC", "")
    own_pid = str(os.getpid())
    if not microseconds.isdecimal() or os.environ.get("WATCHDOG_PID", own_pid) != own_pid:
        return None
    return int(microseconds) / 1e6 or None
