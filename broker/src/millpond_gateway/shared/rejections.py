"""Records which MQTT clients were disconnected for a message that they will resend, and reads that back.

Clients before MQTT 5 cannot be told why, so the operator is told instead. `mqtt.connection` reports, and the
HTTP gateway lists the reports under `/v1/attention`. The key is the client id, and the value is the cause.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

from millpond.client import Client
from millpond.errors import MillpondError
from millpond.gateways import view_of
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.tasks import Background

TOPIC: Final = "mqtt.rejections"
CONFIG: Final = {"retention_ms": 3_600_000, "segment_bytes": 4 << 20}
REPORT_SECONDS: Final = 60.0
"""A client is reported at most once in this time, however often it reconnects."""
CLIENTS_MAX: Final = 1000
"""How many clients are reported in REPORT_SECONDS. A wrong rule can affect a whole fleet."""
CHARACTERS_MAX: Final = 500
"""Client ids and causes are cut to this length, since clients choose them."""
RECENT: Final = timedelta(minutes=10)
"""How long a report is listed. Client libraries wait a few minutes at most before they reconnect."""
READ_SECONDS: Final = 2.0
"""How long reading the reports may delay the other findings."""

_log: Final = logging.getLogger("millpond")


class Rejections:
    """Reports the rejected clients of one session pool, in the log and in the cluster."""

    def __init__(self, cluster: Cluster, background: Background) -> None:
        self._cluster = cluster
        self._background = background
        self._reported: set[str] = set()
        """The clients that were reported in the last REPORT_SECONDS."""

    def report(self, client_id: str, cause: str) -> None:
        """Report that a client's message was rejected, without waiting for the cluster."""
        client_id = client_id[:CHARACTERS_MAX]
        if client_id in self._reported or len(self._reported) >= CLIENTS_MAX:
            return
        self._reported.add(client_id)
        asyncio.get_running_loop().call_later(REPORT_SECONDS, self._reported.discard, client_id)
        _log.warning("MQTT client %r is disconnected, because its message is rejected: %s", client_id, cause)
        self._background.start(self._store(client_id, cause[:CHARACTERS_MAX]), "mqtt-rejection")

    async def _store(self, client_id: str, cause: str) -> None:
        with suppress(MillpondError):  # the pool may lack the permission, and the log has the report
            client = await self._cluster.client()
            if TOPIC not in view_of(client).topics:
                await client.admin.create_topic(TOPIC, partitions=1, config=CONFIG, exist_ok="unchecked")
            await (await self._cluster.producer()).send(TOPIC, cause.encode(), key=client_id.encode())


async def recent_rejections(client: Client) -> dict[str, str]:
    """Return the latest cause by client id; nothing if the caller cannot read the reports."""
    causes: dict[str, str] = {}
    if TOPIC not in view_of(client).topics:
        return causes
    since = datetime.now(UTC) - RECENT
    with suppress(MillpondError, TimeoutError):
        async with asyncio.timeout(READ_SECONDS), client.consumer(TOPIC, start=since, stop="end") as records:
            async for record in records:
                client_id = (record.key or b"").decode(errors="replace")
                causes[client_id] = (record.value or b"").decode(errors="replace")
    return causes
