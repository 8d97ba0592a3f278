"""Indexes records that a table does not show yet by their keys, for the search for conflicts (rule 64).

Behind an open transaction, such records pile up. With this index, a commit looks only at its own keys.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from millpond._core.backup.transactions import Transaction
from millpond._core.consumer.whole import transaction_of
from millpond.wire.records.batch import Batch, decode_batch
from millpond.wire.records.header import Attributes, BatchHeader


class KeyRecord(NamedTuple):
    """What the search needs to know about a record."""

    offset: int
    is_deletion: bool
    header: BatchHeader


class UnshownKeys:
    """The keys of consecutive batches of one partition."""

    def __init__(self, key_of: Callable[[Any], Any]) -> None:
        self.next_offset = 0
        """The end of the last batch that was added."""
        self.records: dict[Any, list[KeyRecord]] = {}
        """The records of each key, oldest first. No list is empty."""
        self._key_of = key_of
        self._batches: deque[tuple[BatchHeader, list[Any]]] = deque()
        self._aborted: set[Transaction] = set()
        """The transactions whose abort marker is in `_batches`."""

    def add(self, batch: Batch) -> None:
        """Add the next batch. One that was added before is ignored."""
        header = batch.header
        if header.next_offset <= self.next_offset:
            return
        keys = []
        if not header.attributes & Attributes.CONTROL:
            records = decode_batch(batch)
            keys = [*map(self._key_of, records.keys or ())]
            for key, value, offset in zip(keys, records.values, records.offsets, strict=False):
                self.records.setdefault(key, []).append(KeyRecord(offset, value is None, header))
        elif header.base_sequence == 0:  # an abort marker
            self._aborted.add((header.producer_id, header.producer_epoch))
        self._batches.append((header, keys))
        self.next_offset = header.next_offset

    def forget_before(self, offset: int) -> None:
        """Forget the batches that end at or before this offset."""
        while self._batches and self._batches[0][0].next_offset <= offset:
            header, keys = self._batches.popleft()
            if header.attributes & Attributes.CONTROL:
                self._aborted.discard((header.producer_id, header.producer_epoch))
            for key in keys:
                del self.records[key][0]
                if not self.records[key]:
                    del self.records[key]

    def newest_first(self, key: Any) -> Iterator[KeyRecord]:
        """Yield a key's records, except those of transactions that are known to be aborted."""
        for record in reversed(self.records.get(key, ())):
            if transaction_of(record.header) not in self._aborted:
                yield record
