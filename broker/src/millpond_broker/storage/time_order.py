"""Measures how far timestamps are out of order, so that a reader of a time range can stop early (rule 36).

A batch's header lacks its earliest timestamp, and appends do not decode batches. So a segment is scanned when
a reader first asks, and the result is kept in memory.
"""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import accumulate
from operator import sub
from typing import Final

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.records.batch import Batch, unpacked_body
from millpond.wire.records.columns import decode_times
from millpond.wire.records.header import Attributes
from millpond_broker.storage.files import Files
from millpond_broker.storage.page_cache import ColdFile
from millpond_broker.storage.scan import BadBatch, scan
from millpond_broker.storage.segment import Segment, TimeOrder

STEP_BYTES: Final = 4 << 20
"""How much one scan reads, so that it does not keep a thread from other reads."""


class TimeScan:
    """Extends a segment's `time_order` by one step."""

    def __init__(self, files: Files, segment: Segment) -> None:
        self._file = ColdFile(files, segment)
        self._size_bytes = segment.size_bytes
        self._before = segment.time_order
        self._after: TimeOrder | None = None

    def run(self) -> None:
        """Read the batches, in any thread. Errors are left to the reader of those batches."""
        position, next_offset, earliest_ms, latest_ms, lateness_ms = self._before
        step_end = position + STEP_BYTES
        with suppress(OSError, BadBatch, CorruptBatch, UnsupportedFormat), closing(self._file):
            for stored in scan(self._file.open(), position, self._size_bytes):
                header = stored.batch.header
                if header.record_count:
                    base_ms, deltas = _timestamps(stored.batch)
                    ordered = sorted(deltas)
                    if ordered != deltas:
                        lateness_ms = max(lateness_ms, *map(sub, accumulate(deltas, max), deltas))
                    lateness_ms = max(lateness_ms, latest_ms - base_ms - ordered[0])
                    earliest_ms = min(earliest_ms, base_ms + ordered[0])
                    latest_ms = max(latest_ms, base_ms + ordered[-1])
                position, next_offset = stored.end_position, header.next_offset
                if position >= step_end:
                    break
            self._after = TimeOrder(position, next_offset, earliest_ms, latest_ms, lateness_ms)

    def adopt(self) -> bool:
        """Give the result to the segment, unless that has changed meanwhile. Return False after an error."""
        segment = self._file.segment
        if self._after is not None and segment.time_order is self._before:
            segment.time_order = self._after
        return self._after is not None


def _timestamps(batch: Batch) -> tuple[int, list[int]]:
    """Return a time, and each record's distance from it. If all are equal, there is only one distance."""
    header = batch.header
    if header.attributes & Attributes.LOG_APPEND_TIME:
        return header.max_timestamp, [0]
    if not header.attributes & Attributes.TIMESTAMP_DELTAS:
        return header.base_timestamp, [0]
    deltas, _offsets = decode_times(header.attributes, header.record_count, unpacked_body(batch))
    return header.base_timestamp, list(deltas or [0])
