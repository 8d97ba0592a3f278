"""Opens the listening sockets of brokers, gateways and workers, so that all treat IPv4 and IPv6 alike."""

from __future__ import annotations

import socket
from ipaddress import IPv6Address, ip_address


def listening_socket(host: str, port: int, backlog: int) -> socket.socket:
    """Return a socket that listens on a host's address. Raises OSError.

    Both wildcards, `0.0.0.0` and `::`, take IPv4 and IPv6 if the machine has both, as in gRPC. A name stands
    for its first IPv4 address, or else for its first IPv6 address.
    """
    host = host.removeprefix("[").removesuffix("]")
    if is_wildcard(host) and socket.has_dualstack_ipv6():
        listening = socket.create_server(
            ("::", port), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=True
        )
    else:
        name = "0.0.0.0" if is_wildcard(host) else host  # noqa: S104 - as configured
        found = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
        # `each[0]` is the family. False sorts first, so IPv4 wins.
        family, *_, address = min(found, key=lambda each: each[0] != socket.AF_INET)
        listening = socket.create_server(address, family=family, backlog=backlog)
    # Connections inherit TCP_NODELAY, which asyncio sets only for its own sockets. Without it, the second of
    # two small writes waits up to 40 ms for the peer to acknowledge the first.
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listening


def is_wildcard(host: str) -> bool:
    """Whether a host stands for all addresses of this machine."""
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False


def unmapped(address: str) -> str:
    """Return `a.b.c.d` for `::ffff:a.b.c.d`, which is how a socket for both families shows IPv4."""
    found = ip_address(address)
    if isinstance(found, IPv6Address) and found.ipv4_mapped is not None:
        return str(found.ipv4_mapped)
    return address
