"""Finds free TCP ports that a broker can keep across restarts."""

from __future__ import annotations

import errno
import os
import random
import socket
from collections import deque
from typing import Final

from millpond._platform import system
from millpond.wire.addresses import split_address
from millpond.wire.errors import ClusterUnavailable

LOOPBACK: Final = "127.0.0.1"

_LOWEST: Final = 15_000
"""The lowest port that is chosen. Lower ports are often assigned to services by hand."""
_EPHEMERAL_LOWEST_OTHERWISE: Final = 32_768  # Linux's default
_TRIES_MAX: Final = 1_000
WORKERS_MAX: Final = 32
"""The most pytest-xdist workers that get separate port ranges. With more, each range would have fewer than a
hundred ports, so all workers share one.
"""
_latest: Final[deque[int]] = deque(maxlen=50)
"""The ports that were returned last. Their callers may not listen yet, so they are not returned again."""


def free_ports(count: int) -> list[int]:
    """Return `count` different ports that nothing listens on.

    The ports are not reserved. Another process may take one first, so a caller must be ready to try again
    with other ports.

    They are below the range that the system uses for outgoing connections. Otherwise an outgoing connection
    could take the port of a restarting broker. That could even be the connection of the broker's own client,
    which would then be connected to itself.
    """
    ports = _candidate_ports()
    held: list[socket.socket] = []
    # Use the system's randomness, since test runs with the same seed would otherwise try the same ports.
    chance = random.SystemRandom()
    try:
        for _ in range(_TRIES_MAX):
            if len(held) == count:
                found = [taken.getsockname()[1] for taken in held]
                _latest.extend(found)
                return found
            if (port := chance.choice(ports)) in _latest:
                continue
            candidate = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
            try:
                candidate.bind((LOOPBACK, port))
            except OSError:
                candidate.close()
            else:
                held.append(candidate)
    finally:
        for taken in held:
            taken.close()
    raise ClusterUnavailable(tried={LOOPBACK: f"no {count} free ports from {ports.start} to {ports.stop}"})


def is_taken(address: str) -> bool:
    """Whether a process already listens on host:port. Raises OSError for a port that cannot be used."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as candidate:
        # As servers do, ignore remaining connections of an earlier server.
        candidate.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            candidate.bind(split_address(address))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return True
    return False


def _candidate_ports() -> range:
    """The range of ports to choose from.

    Each worker of pytest-xdist has its own part of the range, so that no other worker takes the ports of a
    stopped broker.
    """
    everywhere = range(
        _LOWEST, max((system.lowest_ephemeral_port() or _EPHEMERAL_LOWEST_OTHERWISE), _LOWEST + 5_000)
    )
    worker = os.environ.get("PYTEST_XDIST_WORKER", "").removeprefix("gw")
    count = os.environ.get("PYTEST_XDIST_WORKER_COUNT", "")
    if not (worker.isdecimal() and count.isdecimal() and int(worker) < int(count) <= WORKERS_MAX):
        return everywhere
    share = len(everywhere) // int(count)
    return everywhere[int(worker) * share :][:share]
