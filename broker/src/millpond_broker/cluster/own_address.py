"""Checks whether this broker can reach the address that it advertises to clients.

Otherwise a wrong setting would show only at the clients, which are sent to that address and fail. If clients
take another route than the broker itself, such as a forwarded port, the result is only a hint. `app.py` runs
the check.
"""

from __future__ import annotations

import asyncio
from typing import Final

from millpond_broker.core.cluster.health_problems import HealthProblemKind
from millpond_broker.replication.health_monitor import HealthMonitor

CONNECT_SECONDS_MAX: Final = 3.0
"""The time-out for a connection to this broker's own address; a firewall may drop the packets."""
AGAIN_SECONDS: Final = 30.0
"""The interval between two checks: DNS entries and forwarded ports change while brokers are running."""


async def watch_own_address(host: str, port: int, health_monitor: HealthMonitor) -> None:
    """Report the advertised address while it cannot be reached, until cancelled."""
    while True:
        reason = await _connection_error(host, port)
        if reason is None:
            health_monitor.clear(HealthProblemKind.ADDRESS_UNREACHABLE)
        else:
            health_monitor.report(HealthProblemKind.ADDRESS_UNREACHABLE, reason=f"{host}:{port}: {reason}")
        await asyncio.sleep(AGAIN_SECONDS)


async def _connection_error(host: str, port: int) -> str | None:
    try:
        async with asyncio.timeout(CONNECT_SECONDS_MAX):
            _, writer = await asyncio.open_connection(host, port)
    except TimeoutError:
        return f"no connection within {CONNECT_SECONDS_MAX:g} s"
    except ConnectionRefusedError:
        return "connection refused"
    except OSError as error:
        return error.strerror or str(error)
    writer.close()
    return None
