"""Where `queue.consume` and `queue.read_all` end in each partition."""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import groupby
from typing import Any, Final

from millpond._core.consumer.arrow import ArrowRecords
from millpond._core.consumer.reader import SMALL_RECORDS
from millpond._core.consumer.record_batch import RecordBatch, as_batch, stamped_in
from millpond._core.consumer.subscription import Stop
from millpond._core.consumer.time_range import ALL_TIMES
from millpond._core.mistaken_times import stop_warning
from millpond.embedded.partition import RawRecord
from millpond.wire.timestamps import milliseconds

_logger: Final = logging.getLogger("millpond.embedded")


class Stops:
    """The option `stop`, and the end offset that each log had when the iteration was requested."""

    def __init__(self, stop: Stop, ends: Mapping[int, int]) -> None:
        if isinstance(stop, int) and (warning := stop_warning(stop, ends.values())):
            _logger.warning(warning)
        self.offsets = (
            {place: min(stop, end) for place, end in ends.items()} if isinstance(stop, int) else ends
        )
        self.at_ms = milliseconds(stop) if isinstance(stop, datetime) else ALL_TIMES.stop

    def cut(self, place: int, records: list[RawRecord]) -> tuple[list[RawRecord], bool]:
        """Return those of a group's records that lie before the stop, and whether they are the last."""
        end = self.offsets.get(place, 0)
        for index, record in enumerate(records):
            if record.offset >= end or record.timestamp >= self.at_ms:
                return records[:index], True
        return records, not records


def records_before(stops: Stops, read: Callable[[int, int], Sequence[RecordBatch[Any, Any]]]) -> ArrowRecords:
    """Collect each log's records from before the stop. `read` returns some batches from an offset on."""
    records = ArrowRecords()
    for place, end in stops.offsets.items():
        for batch in _batches(place, read):
            count = bisect_left(batch.offsets, end)
            part: Any = batch if count == len(batch) else batch.slice(0, count)
            if part and stops.at_ms < ALL_TIMES.stop:
                part = stamped_in(range(ALL_TIMES.start, stops.at_ms), part)
            if part:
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
