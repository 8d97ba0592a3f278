"""Client statistics: record counts, send latencies and errors.

Get a snapshot with `client.stats()`, or receive one periodically with `millpond.connect(on_stats=…)`.
`ClientStats.prometheus` exports it to Prometheus.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from itertools import accumulate
from typing import Any, Final

from millpond._core.counters import SECONDS, Counters
from millpond._core.exposition import family, histogram, sample
from millpond._platform.background import Tasks
from millpond._transport.connection.connection import Connection

__all__ = ["ClientStats"]

_log: Final = logging.getLogger("millpond")


@dataclass(frozen=True, kw_only=True)
class ClientStats:
    """A client's statistics since it was opened, across all its producers, consumers and workers."""

    client_id: str
    """The `client_id` passed to `millpond.connect`."""
    records_sent: int
    """The number of acknowledged records."""
    send_errors: Mapping[str, int]
    """The number of records that failed to be acknowledged, by error code."""
    send_times: Mapping[float, int]
    """A cumulative latency histogram: for each bound in seconds, the records acknowledged within it."""
    send_seconds: float
    """The sum of the latencies of all acknowledged records, in seconds."""
    records_received: int
    """The number of records delivered to consumers."""
    outcomes: Mapping[str, int]
    """The number of work queue messages by outcome: `ack`, `nack`, `reject`, `release` and `expire`."""

    def send_time(self, share: float = 0.5) -> float | None:
        """Return a quantile of the send latency.

        Args:
            share: The quantile, from 0 to 1. For example, 0.99 is the 99th percentile.

        Returns:
            The latency in seconds, rounded up to a bound of `send_times`. It is infinite if it exceeds all
            bounds, and `None` if no record has been acknowledged.
        """
        if not self.records_sent:
            return None
        wanted = share * self.records_sent
        return next((bound for bound, count in self.send_times.items() if count >= wanted), float("inf"))

    def as_dict(self) -> dict[str, Any]:
        """Return the statistics as a JSON-serializable dictionary."""
        return {**asdict(self), "send_times": {f"{bound:g}": n for bound, n in self.send_times.items()}}

    def prometheus(self) -> str:
        """Return the statistics in the Prometheus text format, to serve as a scrape response."""
        return "".join(self._prometheus_lines())

    def _prometheus_lines(self) -> Iterator[str]:
        own = {"client_id": self.client_id}
        yield family(name := "client_records_sent_total", "counter", "Records that were acknowledged")
        yield sample(name, self.records_sent, **own)
        yield family(name := "client_records_received_total", "counter", "Records that consumers were handed")
        yield sample(name, self.records_received, **own)
        yield family(
            name := "client_send_errors_total", "counter", "Records that were not acknowledged, by error"
        )
        yield from (sample(name, n, **own, code=code) for code, n in self.send_errors.items())
        yield family(name := "client_messages_total", "counter", "Messages of work queues, by outcome")
        yield from (sample(name, n, **own, outcome=outcome) for outcome, n in self.outcomes.items())
        yield family(name := "client_send_seconds", "histogram", "Time until a record was acknowledged")
        yield from histogram(name, self.send_times, self.records_sent, self.send_seconds, **own)


def stats_of(counters: Counters, client_id: str) -> ClientStats:
    """Return a snapshot of the counters. May be called in any thread."""
    return ClientStats(
        client_id=client_id,
        records_sent=counters.records_sent,
        send_errors=dict(counters.send_errors),
        send_times=dict(zip(SECONDS, accumulate(counters.send_times), strict=False)),
        send_seconds=counters.send_seconds,
        records_received=counters.records_received,
        outcomes=dict(counters.outcomes),
    )


class Reporter:
    """Calls the program's `on_stats` callback every few seconds, and once more when the client is closed."""

    def __init__(
        self, connection: Connection, on_stats: Callable[[ClientStats], object], interval_s: float
    ) -> None:
        self._connection = connection
        self._on_stats = on_stats
        self._interval_s = interval_s
        self._tasks = Tasks("client")

    def start(self) -> None:
        """Start the task that calls `on_stats`."""
        self._connection.adopt(self)
        self._tasks.keep(self._run, "stats")

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s)
            self._report()

    def _report(self) -> None:
        connection = self._connection
        try:
            self._on_stats(stats_of(connection.telemetry.counters, connection.client_id))
        except Exception:  # an error in the program's callback must not end the reports
            _log.exception("on_stats= has failed")

    async def close(self, timeout: float | None = None) -> None:
        """Report for the last time. The client closes this after its producers and workers."""
        self._connection.release(self)
        await self._tasks.stop()
        self._report()
