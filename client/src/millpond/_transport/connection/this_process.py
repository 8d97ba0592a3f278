"""Identifies this process to operators, who see it among a group's members or a queue's workers."""

from __future__ import annotations

import os
import socket


def host_and_pid() -> tuple[str, int]:
    """Return the host name and the process id. Bytes that are not UTF-8 are replaced."""
    return socket.gethostname().encode(errors="replace").decode(), os.getpid()
