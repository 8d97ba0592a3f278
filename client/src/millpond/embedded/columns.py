"""Groups the records of one produce call by partition, and assembles the call's result."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from millpond.embedded.partition import PendingAppend
from millpond.embedded.sending import SendOptions
from millpond.wire.errors import MillpondError, Outcome, PartialDelivery, RecordTooLarge
from millpond.wire.partitioner import partition_for
from millpond.wire.records.batch import ANONYMOUS, Batch, Producer, encode_batch
from millpond.wire.records.record import Headers

BATCH_RECORDS_MAX: Final = 10_000
BATCH_BYTES_MAX: Final = 1 << 20
"""The limit of a batch, which readers decode as a whole. Calls with more records write several batches."""

Pair = tuple[bytes | None, bytes | None]
"""A record's key and value."""


def _anonymous_producer(_records: int) -> Producer:
    return ANONYMOUS


def _size_of(headers: Headers) -> int:
    return sum(len(name) + len(value) for name, value in headers.multi_items())


class Column:
    """The records of one call for one partition, with their indexes in the call."""

    def __init__(self, headers: Headers | None) -> None:
        self._headers = headers
        self._header_bytes = 0 if headers is None else _size_of(headers)
        self.indexes: list[int] = []
        self._keys: list[bytes | None] = []
        self._values: list[bytes | None] = []
        self._cuts = [0]
        """The position at which each batch begins, among this column's records."""
        self._batch_bytes = 0

    def add(self, index: int, key: bytes | None, value: bytes | None) -> None:
        """Add a record."""
        size_bytes = len(key or b"") + len(value or b"") + self._header_bytes
        in_batch = len(self.indexes) - self._cuts[-1]
        if in_batch and (in_batch >= BATCH_RECORDS_MAX or self._batch_bytes + size_bytes > BATCH_BYTES_MAX):
            self._cuts.append(len(self.indexes))
            self._batch_bytes = 0
        self._batch_bytes += size_bytes
        self.indexes.append(index)
        self._keys.append(key)
        self._values.append(value)

    def batches(
        self, now_ms: int, producer_of: Callable[[int], Producer] = _anonymous_producer
    ) -> list[Batch]:
        """Encode the records as batches. `producer_of(count)` gives each its producer id and sequence."""
        ends = [*self._cuts[1:], len(self.indexes)]
        return [
            encode_batch(
                self._values[start:end],
                now_ms,
                keys=self._keys[start:end],
                headers=None if self._headers is None else [self._headers] * (end - start),
                producer=producer_of(end - start),
            )
            for start, end in zip(self._cuts, ends, strict=True)
        ]


def columns_of(
    pairs: Sequence[Pair], keyless: int, partitions: int, bytes_max: int, way: SendOptions
) -> dict[int, Column]:
    """Group records by place (see `_places`). Those without a key go to the partition `keyless`.

    Raises TypeError for anything but bytes or None, and RecordTooLarge.
    """
    columns: dict[int, Column] = {}
    place = way.place
    header_bytes = 0 if way.headers is None else _size_of(way.headers)
    # The size of the headers, which all records of the call share, is checked only once.
    if header_bytes > bytes_max:
        raise RecordTooLarge(size_bytes=header_bytes, limit_bytes=bytes_max)
    for index, (given_key, given_value) in enumerate(pairs):
        key, value = check_record(given_key, given_value, bytes_max)
        number = place or (keyless if key is None else partition_for(key, partitions))
        column = columns.get(number)
        if column is None:
            column = columns[number] = Column(way.headers)
        column.add(index, key, value)
    return columns


def _as_bytes(name: str, part: object) -> bytes:
    if not isinstance(part, bytes | bytearray | memoryview):
        raise TypeError(f"{name} must be bytes or None, not {type(part).__name__}; encode it first")
    return bytes(part)


def check_record(key: bytes | None, value: bytes | None, bytes_max: int) -> Pair:
    """Return the record, with buffers copied to bytes. Raises TypeError and RecordTooLarge."""
    if key is not None and type(key) is not bytes:
        key = _as_bytes("key", key)
    if value is not None and type(value) is not bytes:
        value = _as_bytes("value", value)
    size_bytes = len(key or b"") + len(value or b"")
    if size_bytes > bytes_max:
        raise RecordTooLarge(size_bytes=size_bytes, limit_bytes=bytes_max)
    return key, value


def results_of(
    columns: Mapping[int, Column], tickets: Mapping[int, PendingAppend], failed: Mapping[int, MillpondError]
) -> list[tuple[int, int]]:
    """Return (partition, offset) in the order of the call, or raise the errors of `produce_many`."""
    count = sum(len(column.indexes) for column in columns.values())
    result: list[tuple[int, int] | None] = [None] * count
    errors: dict[int, MillpondError] = {}
    for number, column in columns.items():
        if number in failed:
            errors.update(dict.fromkeys(column.indexes, failed[number]))
        else:
            ticket = tickets[number]
            _, partition = ticket.partition.log.partition
            for offset, index in enumerate(column.indexes, start=ticket.base_offset):
                result[index] = (partition, offset)
    if errors and len(errors) == count:
        # Prefer an error with an unknown outcome, since a retry after `not_written` could create duplicates.
        raise max(failed.values(), key=lambda error: getattr(error, "outcome", None) == Outcome.UNKNOWN)
    if errors:
        raise PartialDelivery(result=result, failed=errors)
    return [place for place in result if place is not None]
