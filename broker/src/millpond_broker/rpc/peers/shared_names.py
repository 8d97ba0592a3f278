"""Looks up a DNS name that several brokers share.

Such a name stands wherever the address of a broker can, also in the metadata: `dns+host:port` for A and AAAA
records, and `dns+_service._tcp.host` for SRV records. The prefix lets any broker recognise it, whatever its
own settings are. `discovery.py` is the caller.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

PREFIX: Final = "dns+"
ADDRESSES_MAX: Final = 250
"""The limit for the addresses of one name. Each is asked over its own connection, on its own thread."""
QUERY_SECONDS_MAX: Final = 3.0
"""How long one name server has to answer about one name, before the next is asked."""
TARGETS_SECONDS_MAX: Final = 30.0
"""How long the hosts of SRV records may take to look up, all at the same time. By default, the machine's
resolver waits five seconds for each silent name server, and tries up to three of them twice.
"""


def host_of(name: str) -> str:
    """Return the host that the certificates of a shared name's brokers must have. It is taken from the name
    itself, and never from an answer of DNS, which may be forged.
    """
    name = name.removeprefix(PREFIX)
    return (name.partition(":")[0] if ":" in name else name.split(".", 2)[-1]).removesuffix(".")


def look_up(name: str, name_server: tuple[str, int] | None) -> list[str]:
    """Return the ip:port of all brokers with this name, at least one. Blocks. Raises OSError.

    Without `name_server`, names are resolved as the machine does it.
    """
    host, colon, port = name.removeprefix(PREFIX).partition(":")
    if colon:
        found = _addresses(host, int(port), name_server)
        why_none = "it has no A or AAAA record"
    else:
        records = _query(host, "SRV", name_server)
        if len(records) > ADDRESSES_MAX:
            raise OSError(f"it has {len(records)} SRV records, not 1 to {ADDRESSES_MAX}")
        found = _addresses_of_targets([(it.target.to_text(), it.port) for it in records], name_server)
        why_none = f"it has no SRV record; for its A and AAAA records, add the peer port: {name}:PORT"
        if records:
            why_none = f"no host of its SRV records has an address, such as {records[0].target}"
    found = list(dict.fromkeys(found))
    if not found:
        raise OSError(why_none)
    if len(found) > ADDRESSES_MAX:
        raise OSError(f"it has {len(found)} addresses, not 1 to {ADDRESSES_MAX}")
    return found


def _addresses_of_targets(
    targets: Collection[tuple[str, int]], name_server: tuple[str, int] | None
) -> list[str]:
    """Look up each host on a thread of its own, so that the waits for a silent name server do not add up. A
    host that has lost its name, or whose answer is late, is left out: it must not hide the others.
    """
    found: dict[tuple[str, int], list[str]] = {}

    def look_up_target(host: str, port: int) -> None:
        with suppress(OSError):
            found[host, port] = _addresses(host, port, name_server)

    # Daemons, because a call of getaddrinfo cannot be cancelled.
    threads = [
        threading.Thread(target=look_up_target, args=target, name="millpond-dns", daemon=True)
        for target in targets
    ]
    deadline = time.monotonic() + TARGETS_SECONDS_MAX
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return [address for target in targets for address in found.get(target, ())]


def _addresses(host: str, port: int, name_server: tuple[str, int] | None) -> list[str]:
    if name_server is None:
        found = [str(each[0]) for *_, each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    else:
        found = [record.address for kind in ("A", "AAAA") for record in _query(host, kind, name_server)]
    return [f"[{each}]:{port}" if ":" in each else f"{each}:{port}" for each in found]


def _query(name: str, kind: str, name_server: tuple[str, int] | None) -> list[Any]:
    """Return the records of the first name of the search list that has some. Raises OSError.

    dnspython can go through the servers and the search list itself, but with one time limit for all of them,
    and it asks a silent server again for each name.
    """
    from dns import exception, resolver  # noqa: PLC0415 - it would slow the start of every broker

    try:
        asker = resolver.Resolver(configure=name_server is None)
        if name_server is not None:
            asker.nameservers, asker.port = [name_server[0]], name_server[1]
        search = [each.to_text() for each in asker.search]
        if name_server is None and not search:
            search = [asker.domain.to_text()]  # the domain of this host's own name
        servers = list(asker.nameservers)
        for candidate in _names_to_try(name, search, asker.ndots):
            records = _ask_in_turn(asker, servers, candidate, kind)
            if records:
                return records
    except exception.DNSException as error:
        raise OSError(str(error)) from None
    return []


def _names_to_try(name: str, search: list[str], dots_min: int | None) -> list[str]:
    """Return the absolute names for which `name` may stand, in the order of resolv.conf(5)."""
    if name.endswith("."):
        return [name]
    searched = [f"{name}.{domain}" for domain in search if domain != "."]
    if name.count(".") >= (1 if dots_min is None else dots_min):
        return [f"{name}.", *searched]
    return [*searched, f"{name}."]


def _ask_in_turn(asker: Any, servers: list[Any], name: str, kind: str) -> list[Any]:
    """Return the answer of the first server that gives one. Those that fail move to the end of `servers`.
    Raises the DNSException of the last if all fail.
    """
    from dns import resolver  # noqa: PLC0415 - as above

    untried = len(servers)
    while True:
        asker.nameservers = servers[:1]
        try:
            return list(asker.resolve(name, kind, raise_on_no_answer=False, lifetime=QUERY_SECONDS_MAX))
        except resolver.NXDOMAIN:
            return []
        except (resolver.LifetimeTimeout, resolver.NoNameservers):
            servers.append(servers.pop(0))
            untried -= 1
            if not untried:
                raise
