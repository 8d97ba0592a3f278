"""Where clients connect when no address is given.

`millpond up` starts several brokers, and only the first has the default port. If it is down, the others are
found by their ports. They are used only if they know a broker at the default address, so that a client is
never connected to a different cluster.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from millpond._core.addresses import DEFAULT_PORT
from millpond._transport.connection.authorization import Authorization
from millpond._transport.connection.channel import NOTHING, Link
from millpond._transport.connection.tls import ClientTls
from millpond._transport.connection.watch import METADATA
from millpond.wire.errors import MillpondError

PORTS_APART: Final = 10
"""The difference between the ports of consecutive brokers of `millpond up`."""
OTHERS: Final = 2
"""How many other brokers are tried. By default `millpond up` starts three in all."""
POLL_SECONDS: Final = 1.0
"""How long looking for the other brokers may take. Brokers on this machine answer in milliseconds."""
_THIS_MACHINE: Final = frozenset({"localhost", "127.0.0.1", "[::1]"})


async def default_bootstrap(
    client_id: str,
    port: int = DEFAULT_PORT,
    *,
    tls: ClientTls | None = None,
    authorization: Authorization = None,
) -> str:
    """Return the default address, followed by another broker of its cluster if nothing listens there."""
    default = f"localhost:{port}"
    with suppress(TimeoutError):
        async with asyncio.timeout(POLL_SECONDS):
            if await _is_port_closed(port):
                for number in range(1, OTHERS + 1):
                    other = f"localhost:{port + number * PORTS_APART}"
                    if await _knows_broker_at(other, port, client_id, tls, authorization):
                        return f"{default},{other}"
    return default


async def _is_port_closed(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("localhost", port)
    except OSError:
        return True
    writer.close()
    return False


async def _knows_broker_at(
    address: str, port: int, client_id: str, tls: ClientTls | None, authorization: Authorization
) -> bool:
    """Whether a broker at `address` belongs to a cluster with a broker on this machine at `port`."""
    link = Link(address, client_id, lambda: None, tls, authorization)
    try:
        answer = await link.call(METADATA, "Describe", NOTHING, POLL_SECONDS)
    except MillpondError:
        return False
    finally:
        await link.close()
    return any(broker.address == f"{host}:{port}" for broker in answer.brokers for host in _THIS_MACHINE)
