"""Where `queue.consume` and `queue.read_all` end in each partition."""

from __future__ import annotations

import logging
import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from itertools import groupby
from typing import Any, Final

from millpond._core.consumer.arrow import ArrowRecords
from millpond._core.consumer.reader import SMALL_RECORDS
from millpond._core.consumer.record_batch import RecordBatch, as_batch
from millpond._core.consumer.subscription import Stop
from millpond._core.mistaken_times import stop_warning
from millpond.embedded.partition import RawRecord
from millpond.wire.timestamps import milliseconds

_logger: Final = logging.getLogger("millpond.embedded")


class Stops:
    """The option `stop`, and the end offset that each partition had when the iteration was requested."""

    def __init__(self, stop: Stop, ends: Sequence[int]) -> None:
        if isinstance(stop, int) and (warning := stop_warning(stop, ends)):
            _logger.warning(warning)
        self._offsets = [min(stop, end) for end in ends] if isinstance(stop, int) else ends
        self._at_ms = milliseconds(stop) if isinstance(stop, datetime) else math.inf

    def cut(self, partition: int, records: list[RawRecord]) -> tuple[list[RawRecord], bool]:
        """Return those of the records just read that lie before the stop, and whether they are the last."""
        for index, record in enumerate(records):
            if record.offset >= self._offsets[partition] or record.timestamp >= self._at_ms:
                return records[:index], True
        return records, not records

    def count_before(self, batch: RecordBatch[Any, Any]) -> int:
        """Return how many records of a batch lie before the stop."""
        count = bisect_left(batch.offsets, self._offsets[batch.partition])
        if self._at_ms == math.inf:
            return count
        return next((index for index, at in enumerate(batch.timestamps[:count]) if at >= self._at_ms), count)


def records_before(
    stops: Stops, partitions: int, read: Callable[[int, int], Sequence[RecordBatch[Any, Any]]]
) -> ArrowRecords:
    """Collect each partition up to its stop. `read` returns some batches of a partition from an offset on."""
    records = ArrowRecords()
    for number in range(partitions):
        for batch in _batches(number, read):
            count = stops.count_before(batch)
            if count:
                part = batch if count == len(batch) else batch.slice(0, count)
                records._add(part._arrow_source())  # noqa: SLF001 - both are made here
            if count < len(batch):
                break
    return records


def _batches(
    number: int, read: Callable[[int, int], Sequence[RecordBatch[Any, Any]]]
) -> Iterator[RecordBatch[Any, Any]]:
    offset = 0
    while batches := read(number, offset):
        for batch in _with_small_ones_joined(batches):
            start = bisect_left(batch.offsets, offset)  # compaction may have merged batches meanwhile
            yield batch.slice(start, len(batch)) if start else batch
        offset = batches[-1].next_offset


def _with_small_ones_joined(batches: Sequence[RecordBatch[Any, Any]]) -> Iterator[RecordBatch[Any, Any]]:
    for is_small, run in groupby(batches, lambda batch: len(batch) < SMALL_RECORDS):
        if not is_small:
            yield from run
        elif records := [record for batch in run for record in batch.records()]:
            yield as_batch(records, records[-1].offset + 1)
