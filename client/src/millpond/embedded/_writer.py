"""Appends the records of the process that has an embedded queue open.

Other processes produce through `producing` and `spool`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from millpond.embedded._places import TOPIC
from millpond.embedded._store import Store
from millpond.embedded.columns import Pair, check_record, columns_of, results_of
from millpond.embedded.partition import PendingAppend
from millpond.embedded.sending import SendOptions
from millpond.wire.errors import (
    CorruptBatch,
    InvalidConfig,
    InvalidRecord,
    MillpondError,
    StorageFailed,
    StorageFull,
)
from millpond.wire.partitioner import partition_for
from millpond.wire.records.batch import encode_batch


class Writer:
    """Checks, places and appends records. Call it in the store's shield. Raises as `Queue.produce_many`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._next_keyless = 0

    def produce(self, key: bytes | None, value: bytes | None) -> tuple[int, int]:
        """Append one record without options, and return its partition and offset."""
        with self._store.tracked_call():
            key, value = check_record(key, value, self._store.config.record_bytes_max)
            if key is None:
                self._check_keyless_allowed()
            keyless = self._next_keyless_partition()
            number = keyless if key is None else partition_for(key, len(self._store.data))
            batch = encode_batch([value], _now_ms(), keys=None if key is None else [key])
            ticket = self._store.data[number].append([batch])
            for error in self._confirm_writes([ticket]).values():
                raise error
            return number, ticket.base_offset

    def produce_many(self, pairs: Sequence[Pair], way: SendOptions) -> list[tuple[int, int]]:
        """Append records with one sync, and return their partitions and offsets."""
        with self._store.tracked_call():
            bytes_max = self._store.config.record_bytes_max
            if way.priority != "normal" and self._store.config.cleanup_policy != "delete":
                raise InvalidConfig(key="priority", reason="is for workers, and a compacted queue has none")
            if any(key is None for key, _ in pairs):
                self._check_keyless_allowed()
            columns = columns_of(pairs, self._next_keyless_partition(), len(self._store.data), bytes_max, way)
            for number in columns:
                self._store.places.at(number).check_takes_appends()
            tickets: dict[int, PendingAppend] = {}
            failed: dict[int, MillpondError] = {}
            now_ms = _now_ms()
            for number, column in columns.items():
                try:
                    tickets[number] = self._store.places.at(number).append(column.batches(now_ms))
                except (StorageFull, StorageFailed, CorruptBatch) as error:
                    failed[number] = error
            unconfirmed = self._confirm_writes(list(tickets.values()))
            for number, ticket in tickets.items():
                if ticket in unconfirmed:
                    failed[number] = unconfirmed[ticket]
            return results_of(columns, tickets, failed)

    def _confirm_writes(self, tickets: list[PendingAppend]) -> Mapping[PendingAppend, MillpondError]:
        """Wait for the disk if `flush` requires it, and wake consumers. Returns the failed tickets."""
        failed = self._store.commits.wait(tickets) if self._store.config.flush == "commit" else {}
        self._store.arrivals.notify()
        self._store.work.wake_groups()
        self._store.upkeep.retain_if_due()
        return failed

    def _check_keyless_allowed(self) -> None:
        if self._store.config.cleanup_policy != "delete":
            reason = "this queue is compacted, so every record needs a key, and this one has none"
            raise InvalidRecord(reason=reason, keyless_in=TOPIC)

    def _next_keyless_partition(self) -> int:
        """The partition for records without a key: the next in turn, skipping corrupt ones if possible."""
        first = self._next_keyless = (self._next_keyless + 1) % len(self._store.data)
        turns = (*range(first, len(self._store.data)), *range(first))
        return next((number for number in turns if self._store.data[number].log.corruption is None), first)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
