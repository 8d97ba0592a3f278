"""Chooses the size of a producer's full batches, unless the program has set `batch_bytes`.

Only five batches per partition can be in flight, so a fast producer needs large ones. But they would make a
slow link, or a broker that many producers share, respond late. So the size follows the producer's throughput.

`sender.py` reports the acknowledgements, and `accumulator.py` applies the size.
"""

from __future__ import annotations

import math
from typing import Final

BATCH_BYTES_MIN: Final = 256 << 10
BATCH_BYTES_MAX: Final = 768 << 10
"""Larger batches are no faster, and this stays below the default limits of Kafka's clients, about 1 MB."""
BATCH_SECONDS: Final = 0.06
"""A batch is as large as what the producer delivers in this time."""
AVERAGE_SECONDS: Final = 0.1
"""The time constant of the throughput's moving average."""
BUFFERED_BATCHES_MIN: Final = 16
"""Batches grow only while this many fit into the buffer."""


class BatchSize:
    """`size_bytes` is the size at which a batch is full, overhead included."""

    def __init__(self, fixed_bytes: int | None, buffer_bytes: int) -> None:
        self.size_bytes = self._bytes_min = fixed_bytes or BATCH_BYTES_MIN
        self._bytes_max = fixed_bytes or min(BATCH_BYTES_MAX, buffer_bytes // BUFFERED_BATCHES_MIN)
        self._bytes_per_second = 0.0
        self._measured_at = -math.inf

    def acknowledged(self, size_bytes: int, now: float) -> None:
        """Adapt the size after a response that has acknowledged this many bytes."""
        self._bytes_per_second *= math.exp((self._measured_at - now) / AVERAGE_SECONDS)
        self._bytes_per_second += size_bytes / AVERAGE_SECONDS
        self._measured_at = now
        wanted_bytes = int(self._bytes_per_second * BATCH_SECONDS)
        self.size_bytes = max(self._bytes_min, min(wanted_bytes, self._bytes_max))
