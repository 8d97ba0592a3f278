"""Looks up a DNS name that several brokers share.

Such a name stands wherever the address of a broker can, also in the metadata: `dns+host:port` for A and AAAA
records, and `dns+_service._tcp.host` for SRV records. The prefix lets any broker recognise it, whatever its
own settings are.
"""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from typing import Any, Final

PREFIX: Final = "dns+"
ADDRESSES_MAX: Final = 250
"""The addresses of one name. Each is asked over its own connection, on its own thread."""
QUERY_SECONDS_MAX: Final = 3.0
"""The time-out of one query: enough to ask a second name server if the first is down."""
TARGETS_SECONDS_MAX: Final = 10.0
"""How long the hosts of all SRV records may take to look up."""


def host_of(name: str) -> str:
    """Return the host that certificates need. It never comes from an answer of DNS, which may be forged."""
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
        found, until = [], time.monotonic() + TARGETS_SECONDS_MAX
        why_none = f"it has no SRV record; for its A and AAAA records, add the peer port: {name}:PORT"
        for record in _query(host, "SRV", name_server):
            if time.monotonic() > until:
                raise TimeoutError(f"its hosts were not resolved within {TARGETS_SECONDS_MAX:g} s")
            why_none = f"no host of its SRV records has an address, such as {record.target}"
            with suppress(OSError):  # a machine that has lost its name must not hide the others
                found += _addresses(record.target.to_text(), record.port, name_server)
    found = list(dict.fromkeys(found))
    if not found:
        raise OSError(why_none)
    if len(found) > ADDRESSES_MAX:
        raise OSError(f"it has {len(found)} addresses, not 1 to {ADDRESSES_MAX}")
    return found


def _addresses(host: str, port: int, name_server: tuple[str, int] | None) -> list[str]:
    if name_server is None:
        found = [str(each[0]) for *_, each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    else:
        found = [record.address for kind in ("A", "AAAA") for record in _query(host, kind, name_server)]
    return [f"[{each}]:{port}" if ":" in each else f"{each}:{port}" for each in found]


def _query(name: str, kind: str, name_server: tuple[str, int] | None) -> list[Any]:
    from dns import exception, resolver  # noqa: PLC0415 - it would slow the start of every broker

    try:
        asker = resolver.Resolver(configure=name_server is None)
        if name_server is not None:
            asker.nameservers, asker.port = [name_server[0]], name_server[1]
        return list(
            asker.resolve(
                name, kind, search=name_server is None, raise_on_no_answer=False, lifetime=QUERY_SECONDS_MAX
            )
        )
    except exception.DNSException as error:
        raise OSError(str(error)) from None
