"""The clients that are connected to this broker, by their `client_id`.

Each client watches the metadata at one broker and is counted there, so a sum over all brokers counts it once.

`broker.py` counts the clients here, and includes the counts in its metrics.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from millpond_broker.observe.load import NAMED_MAX, OTHERS
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge

_log: Final = logging.getLogger(__name__)


class Clients:
    """Counts connected clients for logs and metrics. Used only on the event loop's thread."""

    def __init__(self) -> None:
        # Bounded by the broker's limit of streams.
        self._connected: Counter[str] = Counter()

    @contextmanager
    def connected(self, client_id: str, address: str) -> Iterator[None]:
        """Count a client as connected until the block ends."""
        self._connected[client_id] += 1
        event(_log, logging.INFO, "client_connected", client_id=client_id, address=address)
        try:
            yield
        finally:
            self._connected[client_id] -= 1
            if not self._connected[client_id]:
                del self._connected[client_id]
            event(_log, logging.INFO, "client_disconnected", client_id=client_id, address=address)

    def ids(self) -> Iterator[str]:
        """Yield the client ID of each connected client."""
        return self._connected.elements()

    def gauges(self) -> Iterator[Gauge]:
        """Yield the number of connected clients by client id."""
        named = [each for each in self._connected.most_common(NAMED_MAX) if each[0] != OTHERS]
        for client_id, count in named:
            yield "clients", {"client_id": client_id}, count
        yield "clients", {"client_id": OTHERS}, self._connected.total() - sum(count for _, count in named)
