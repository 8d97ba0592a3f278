"""Binds a listener to every address that its host name resolves to.

gRPC reports success if it can bind only one of them. Where `localhost` resolves to both ::1 and 127.0.0.1, a
second broker would then start beside the first, and each would receive some of the clients.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Final

from millpond._streams.listening import is_wildcard
from millpond.wire.addresses import join_address, split_address
from millpond.wire.errors import InvalidConfig

_ABSENT: Final = frozenset((errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT))
"""The errors of a bind that mean that the machine does not have the address, or does not support IPv6. They
are no conflict: a host name may also resolve to addresses of other machines.
"""
_EVERYWHERE: Final = ("::", "0.0.0.0")  # noqa: S104 - the addresses that gRPC binds for a wildcard
_PORT_TRIES_MAX: Final = 16
"""How many ports to try when the port that the system picked for one address is in use on another."""


def bind(listen: str, key: str, add_port: Callable[[str], int]) -> int:
    """Make a gRPC server listen on every address of the host in host:port, and return the port.

    `add_port` is the server's `add_insecure_port`. Raises InvalidConfig for the setting `key` if an address
    is not available.
    """
    host, port = split_address(listen)
    if is_wildcard(host):
        # For either wildcard, gRPC binds IPv4 and IPv6 with one socket, but accepts that one of them fails.
        addresses = [host]
        if port:
            _available_addresses(_EVERYWHERE, port, listen, key)
    else:
        addresses, port = free_addresses(listen, key)
    for address in addresses:
        target = join_address(address, port)
        try:
            port = add_port(target)
        except RuntimeError as error:  # another process has taken the address since it was checked
            raise InvalidConfig(key=key, reason=f"cannot listen on {target}: {error}") from None
    return port


def free_addresses(listen: str, key: str) -> tuple[list[str], int]:
    """Resolve host:port to the IP addresses of this machine, and a port that is free on all of them.

    Port 0 is returned unchanged if there is only one address: the system then picks a port when the listener
    is bound. Raises InvalidConfig for the setting `key`, with the address that is not available.
    """
    host, port = split_address(listen)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise InvalidConfig(key=key, reason=f"cannot listen on {listen}: {error.strerror or error}") from None
    addresses = list(dict.fromkeys(str(address[0]) for *_, address in found))
    if not port and len(addresses) == 1:
        return addresses, port
    return _available_addresses(addresses, port, listen, key)


def _available_addresses(addresses: Sequence[str], port: int, listen: str, key: str) -> tuple[list[str], int]:
    """Return those of the addresses that this machine has, and the port. For port 0, that is a port which is
    free on all of them. Raises InvalidConfig.
    """
    tries_left = 1 if port else _PORT_TRIES_MAX
    while True:
        tries_left -= 1
        try:
            return _try_bind_all(addresses, port)
        except OSError as error:
            if tries_left and error.errno == errno.EADDRINUSE:
                continue
            part = "" if error.filename == listen else f", which is part of {listen}"
            reason = f"cannot listen on {error.filename}{part}: {error.strerror}"
            raise InvalidConfig(key=key, reason=reason) from None


def _try_bind_all(addresses: Sequence[str], port: int) -> tuple[list[str], int]:
    """Test-bind all addresses to one port; return those that this machine has, and the port. Raises OSError
    with the failed host:port as its file name.
    """
    present = []
    absent: OSError | None = None
    with ExitStack() as held:
        for address in addresses:
            try:
                port = held.enter_context(_bind_socket(address, port)).getsockname()[1]
                present.append(address)
            except OSError as error:
                told = OSError(error.errno, error.strerror, join_address(address, port))
                if error.errno not in _ABSENT:
                    raise told from None
                absent = told
    if absent is not None and not present:
        raise absent
    return present, port


def _bind_socket(address: str, port: int) -> socket.socket:
    """Return a socket that is bound like a server's but does not listen. Raises OSError."""
    numeric = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    family, _, _, _, socket_address = numeric[0]
    probe = socket.socket(family, socket.SOCK_STREAM)
    try:
        # Connections of a previous server that are in TIME_WAIT must not block the address.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        probe.bind(socket_address)
    except BaseException:  # closes the descriptor in every case; re-raised
        probe.close()
        raise
    return probe
