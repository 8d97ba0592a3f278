"""Where `queue.consume(stop=…)` ends in each partition."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import datetime

from millpond._core.consumer.subscription import Stop
from millpond._core.timestamps import milliseconds
from millpond.embedded.partition import RawRecord


class Stops:
    """The option `stop`, and the end offset that each partition had when the iteration was requested."""

    def __init__(self, stop: Stop, ends: Sequence[int]) -> None:
        self._offsets = [min(stop, end) for end in ends] if isinstance(stop, int) else ends
        self._at_ms = milliseconds(stop) if isinstance(stop, datetime) else math.inf

    def cut(self, partition: int, records: list[RawRecord]) -> tuple[list[RawRecord], bool]:
        """Return those of the records just read that lie before the stop, and whether they are the last."""
        for index, record in enumerate(records):
            if record.offset >= self._offsets[partition] or record.timestamp >= self._at_ms:
                return records[:index], True
        return records, not records
