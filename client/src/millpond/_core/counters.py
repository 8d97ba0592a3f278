"""A client's statistics. They are updated once per batch, so that they add no cost per record."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from typing import Final

from millpond._core.consumer.record_batch import Records
from millpond._core.producer.batch import PendingBatch
from millpond._core.tracing import Tracer, batch_delivered

SECONDS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
"""The upper bounds of the buckets of the latency histogram."""


class Counters:
    """Totals since the client was opened."""

    def __init__(self) -> None:
        self.records_sent = 0
        self.send_errors: Counter[str] = Counter()
        """Records that were not acknowledged, by the code of the error."""
        self.send_times = [0] * (len(SECONDS) + 1)
        """Acknowledged records by latency bucket. The last bucket is for latencies above all bounds."""
        self.send_seconds = 0.0
        """The sum of the latencies of all acknowledged records."""
        self.records_received = 0
        self.outcomes: Counter[str] = Counter()
        """Messages of work queues, by outcome."""

    def settled(self, batches: list[PendingBatch], now: float) -> None:
        """Count batches that were acknowledged or have failed. Each has the latency of its first record."""
        records_by_tick: dict[float, int] = {}
        for batch in batches:
            if batch.parts is not None:
                self.settled(batch.parts, now)
            elif batch.error is not None:
                self.send_errors[batch.error.code] += batch.count
            else:
                records_by_tick[batch.created_at] = records_by_tick.get(batch.created_at, 0) + batch.count
        for created_at, records in records_by_tick.items():
            self.sent(records, now - created_at if now > created_at else 0.0)

    def sent(self, records: int, seconds: float) -> None:
        """Count records that were acknowledged after this time."""
        self.records_sent += records
        self.send_seconds += seconds * records
        self.send_times[bisect_left(SECONDS, seconds)] += records


def received(telemetry: Telemetry, group: str, batch: Records) -> None:
    """Count and trace records that are handed to a consumer."""
    telemetry.counters.records_received += len(batch)
    if telemetry.tracer is not None:
        batch_delivered(telemetry.tracer, group, batch)


class Telemetry:
    """A client's counters, and its tracer if it traces messages."""

    def __init__(self) -> None:
        self.counters: Final = Counters()
        self.tracer: Tracer | None = None
