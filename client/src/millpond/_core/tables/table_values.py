"""Keeps the values of a table: what it has read, and what its own program has committed since.

`table` applies the records. `_transactions/tables.py` consults the values for writes in a transaction.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress, repeat
from typing import Any, NoReturn

from millpond._core.consumer.record_batch import RecordBatch
from millpond._core.tables.key_offsets import KeyOffsets
from millpond._core.tables.stored_values import Stored, keep_lookups
from millpond.wire.errors import InvalidRequest
from millpond.wire.records.record import TopicPartition


class _UnopenedValues(dict[Any, Any]):
    """Stands in for the values of a table that is not open. Lookups raise, so that it does not seem empty."""

    def _raise_not_open(self, *_: object) -> NoReturn:
        raise InvalidRequest(reason="the table is not open: await it, or enter it with `async with`")

    __getitem__ = __contains__ = __iter__ = __len__ = copy = get = _raise_not_open


class TableValues:
    """A table's current value of each key. Other threads may read `latest` at any time."""

    def __init__(
        self, *, is_read: bool = True, keys_may_stray: bool = False, may_shrink: bool = False
    ) -> None:
        """Create the values of a table, which is open if `is_read`.

        `keys_may_stray`: a key may be in several partitions (see `_newest`). `may_shrink`: keep each key's
        offset, so that `drop_before` can find the keys that retention has removed.
        """
        self.latest: dict[Any, Any] = {} if is_read else _UnopenedValues()
        self.is_read = is_read
        self._ahead: dict[Any, tuple[int, int]] = {}
        """The partition and offset of the program's own writes that it has not read back yet, by key. Older
        records must not undo them.
        """
        self._newest: dict[Any, tuple[int, int]] | None = {} if keys_may_stray else None
        """The partition and timestamp of each key's last record or tombstone; None unless `keys_may_stray`.

        A key may be in several partitions if the topic has gained partitions, or if Kafka's clients write to
        it, which do not agree on a hash. Partitions are read in any order, so the timestamp decides which
        record counts.
        """
        self._superseded: dict[Any, dict[int, int]] = {}
        """For a key that is in several partitions: its last timestamp in each, except the partition in
        `_newest`.
        """
        self.log_starts: Mapping[int, int] = {}
        """No value is from a record before these offsets, by partition."""
        self._offsets = KeyOffsets() if may_shrink else None
        self._early = KeyOffsets()
        """Records that were applied while earlier ones of their partition were held back (rule 62)."""

    def last_partition_of(self, key: Any) -> int | None:
        """Return the partition of a key's last record or tombstone, or None if that is not known."""
        newest = None if self._newest is None else self._newest.get(key)
        return None if newest is None else newest[0]

    def superseded_of(self, key: Any) -> list[tuple[int, int]]:
        """Return the other partitions that have a key, each with the timestamp of its last record there."""
        return list(self._superseded.get(key, {}).items())

    def has_applied(self, key: Any, partition: int, offset: int) -> bool:
        """Whether a record that the reader has not shown yet, or a later one of its key, was applied."""
        ahead = self._ahead.get(key)
        is_own = ahead is not None and ahead[0] == partition and ahead[1] >= offset
        return is_own or self._early.of(partition).get(key, -1) >= offset

    def track_newest(self, key: Any, partition: int, timestamp: int) -> bool:
        """Record a key's latest write. Return False if another partition has a later record with that key."""
        if self._newest is None:
            return True
        newest = self._newest.get(key)
        if newest is not None and newest[0] != partition:
            others = self._superseded.setdefault(key, {})
            if newest[1] > timestamp:
                others[partition] = max(timestamp, others.get(partition, timestamp))
                return False
            others.pop(partition, None)
            others[newest[0]] = newest[1]
        elif newest is not None:
            # Within a partition the later offset wins, even if its producer's clock was behind.
            timestamp = max(timestamp, newest[1])
        self._newest[key] = partition, timestamp
        return True

    def without_superseded(self, batch: RecordBatch[Any, Any]) -> RecordBatch[Any, Any]:
        """Return the records of a batch that still count: they are not before the log start, and no later
        record of their key has been applied.
        """
        early = self._early.of(batch.partition)
        start = self.log_starts.get(batch.partition, 0)
        if early or batch.offsets[0] < start:
            pairs = zip(batch.keys, batch.offsets, strict=True)
            batch = _only(batch, [offset >= start and offset > early.get(key, -1) for key, offset in pairs])
        if self._newest is None:
            return batch
        return _only(
            batch, list(map(self.track_newest, batch.keys, repeat(batch.partition), batch.timestamps))
        )

    def note_shown(self, batches: Sequence[RecordBatch[Any, Any]], shown_to: Mapping[int, int]) -> None:
        """Note the applied batches that have overtaken others: those past their partition's `shown_to`."""
        for batch in batches:
            if batch.next_offset > shown_to[batch.partition]:
                self._early.note(batch.partition, zip(batch.keys, batch.offsets, strict=True))
        for partition, offset in shown_to.items():
            self._early.forget_before(partition, offset)

    def drop_before(self, log_starts: Mapping[int, int]) -> list[Any] | None:
        """Remove and return the keys whose records lie before these log starts. Returns None, and changes no
        value, if the topic must be read again to tell what is left.
        """
        gone: list[Any] = []
        for partition, start in log_starts.items():
            if start > self.log_starts.get(partition, 0):
                if self._offsets is None:
                    return None
                keys = self._offsets.forget_before(partition, start)
                gone += (key for key in keys if self.last_partition_of(key) in (None, partition))
        if any(key in self._superseded for key in gone):
            return None  # an older value in another partition may count again
        self.log_starts = log_starts
        dropped = []
        for key in gone:
            self._ahead.pop(key, None)
            if self._newest is not None:
                self._newest.pop(key, None)
            if key in self.latest:
                self._store(key, None)
                dropped.append(key)
        return dropped

    def apply(self, batch: RecordBatch[Any, Any]) -> None:
        """Apply records that were read."""
        keys = batch.keys
        values = batch.values
        # None is tested by identity and not with `in`, because values may be arrays, which compare in their
        # own way.
        if not (self._ahead or any(value is None for value in values) or any(key is None for key in keys)):
            if Stored in map(type, values):
                keep_lookups(self.latest, zip(keys, values, strict=True))
            self.latest.update(zip(keys, values, strict=True))
            if self._offsets is not None:
                self._offsets.note(batch.partition, zip(keys, batch.offsets, strict=True))
            return
        for key, value, offset in zip(keys, values, batch.offsets, strict=True):
            self.put(key, value, batch.partition, offset)

    def put(self, key: Any, value: Any, partition: int, offset: int) -> None:
        """Apply one record that was read. A value of None deletes the key."""
        ahead = self._ahead.get(key)
        if ahead is not None and ahead[0] == partition:
            if offset < ahead[1]:
                return
            del self._ahead[key]
            if offset == ahead[1]:
                return  # the same object stays, so that a transaction which has read it sees no change
        self._store_at(key, value, partition, offset)

    def apply_own(self, batch: RecordBatch[Any, Any], position: int) -> None:
        """Apply records that this program has committed, but that its reader, at `position`, has not reached.
        The table does not wait for the reader, because another producer's open transaction can hold that back
        for long.
        """
        for index, (key, value, offset) in enumerate(
            zip(batch.keys, batch.values, batch.offsets, strict=True)
        ):
            is_overwritten = self.has_applied(key, batch.partition, offset)
            is_new = offset >= position and not is_overwritten and index not in batch.errors
            if is_new and self.track_newest(key, batch.partition, batch.timestamps[index]):
                self._ahead[key] = batch.partition, offset
                self._store_at(key, value, batch.partition, offset)

    def _store_at(self, key: Any, value: Any, partition: int, offset: int) -> None:
        if self._offsets is not None:
            self._offsets.note(partition, [(key, offset)])
        self._store(key, value)

    def _store(self, key: Any, value: Any) -> None:
        if value is None:
            self.latest.pop(key, None)
        elif key is not None:
            # A record without a key is from before the topic became compacted, and is ignored.
            if type(value) is Stored:
                keep_lookups(self.latest, [(key, value)])
            self.latest[key] = value


def _only(batch: RecordBatch[Any, Any], counts: Sequence[bool]) -> RecordBatch[Any, Any]:
    values, offsets, timestamps, keys = (
        list(compress(column, counts))
        for column in (batch.values, batch.offsets, batch.timestamps, batch.keys)
    )
    where = TopicPartition(batch.topic, batch.partition)
    return RecordBatch(where, values, offsets, timestamps, keys=keys, next_offset=batch.next_offset)
