"""Splits a batch that a broker refused because of some of its records, so that only those records fail.

This is possible only if no attempt of the batch can be in the log, since its records get new sequence
numbers. Some errors tell which records they are about, or at least the first of them. After other errors the
batch is halved until the record is found, at most `SEPARATIONS_MAX` times.

Ask `is_separable` at a refusal, and call `separate` when the new sequence starts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from millpond._core.producer.batch import BatchState, Columns, PendingBatch
from millpond.wire.errors import InvalidRecord, MillpondError, QueueFull, RecordTooLarge
from millpond.wire.positions import CUT, positions_in

SEPARATIONS_MAX: Final = 40
"""How often a batch and its parts are halved in all: twice as often as it takes to find one record among a
million. After that, a refused part fails whole. Splits around known records do not count, because each
settles some records.
"""


def is_separable(batch: PendingBatch, error: MillpondError) -> bool:
    """Whether the error may concern only some of the records, and the others can be sent again."""
    is_about_records = isinstance(error, InvalidRecord | RecordTooLarge)
    has_room_for_some = isinstance(error, QueueFull) and (error.room > 0 or error.positions is not None)
    if not (is_about_records or has_room_for_some):
        return False
    if batch.count <= 1 or batch.unknown:
        return False
    root = batch.root or batch
    return root.separations < SEPARATIONS_MAX


def separate(batch: PendingBatch, error: MillpondError) -> tuple[list[PendingBatch], PendingBatch | None]:
    """Split a batch. Returns the parts to send, in order, and a part with the refused records.

    That last part is None if the error names no record; the batch is then halved. The parts take the place of
    `batch`, whose deliveries get their results from them.
    """
    columns = batch.records()
    refused = [index for index in range(batch.count) if _error_concerns_record(error, columns, index)]
    if refused:
        refused_set = set(refused)
        # An error can list only a limited number of positions. Split the batch into pieces small enough for
        # an error to list all of theirs.
        size = batch.count
        if _has_truncated_positions(error):
            size = refused[-1] + 1
        pieces = [range(start, min(start + size, batch.count)) for start in range(0, batch.count, size)]
        groups = [[index for index in piece if index not in refused_set] for piece in pieces]
    else:
        (batch.root or batch).separations += 1
        half = batch.count // 2
        groups = [list(range(half)), list(range(half, batch.count))]
    parts = [part_of(batch, columns, group) for group in groups if group]
    if not refused:
        batch.replace_by(parts)
        return parts, None
    failed = part_of(batch, columns, refused)
    batch.replace_by([*parts, failed])
    return parts, failed


def _error_concerns_record(error: MillpondError, columns: Columns, index: int) -> bool:
    """Whether the facts of the error show that the broker refused the record at `index`."""
    if isinstance(error, RecordTooLarge):
        key = None if columns.keys is None else columns.keys[index]
        return len(columns.values[index] or b"") + len(key or b"") > error.limit_bytes
    if isinstance(error, QueueFull):
        return index >= error.room if error.positions is None else index in positions_in(error.positions)
    if isinstance(error, InvalidRecord) and error.timestamp_max is not None:
        times = columns.timestamps
        timestamp = times if isinstance(times, int) else times[index]
        return timestamp > error.timestamp_max
    if isinstance(error, InvalidRecord) and error.keyless_in is not None:
        return columns.keys is None or columns.keys[index] is None
    if isinstance(error, InvalidRecord) and error.positions is not None:
        return index in positions_in(error.positions)
    return False


def _has_truncated_positions(error: MillpondError) -> bool:
    return isinstance(error, InvalidRecord | QueueFull) and (error.positions or "").endswith(CUT)


def part_of(batch: PendingBatch, columns: Columns, indexes: list[int]) -> PendingBatch:
    """Return a ready batch with the records of `batch` at `indexes`. `columns` are all its records."""
    part = PendingBatch(batch.queue, batch.number, batch.created_at, batch.deadline)

    def select_items(column: Sequence[Any] | None) -> list[Any] | None:
        return None if column is None else [column[index] for index in indexes]

    times = columns.timestamps
    if not isinstance(times, int):
        times = [times[index] for index in indexes]
    part.columns = Columns(
        select_items(columns.values) or [], select_items(columns.keys), select_items(columns.headers), times
    )
    part.count = len(indexes)
    part.state = BatchState.READY
    part.placed_by = batch.placed_by
    chosen = set(batch.chosen)
    part.chosen = [at for at, index in enumerate(indexes) if index in chosen]
    part.last_error = batch.last_error
    part.root = batch.root or batch
    if batch.root is None:
        part.indexes = indexes
    else:
        part.indexes = [batch.indexes[index] for index in indexes]
    return part
