"""The values of a table: what it has read, and what its own program has committed since."""

from __future__ import annotations

from itertools import compress, repeat
from typing import Any, NoReturn

from millpond._core.consumer.record_batch import RecordBatch
from millpond.wire.errors import InvalidRequest
from millpond.wire.record import TopicPartition


class _UnopenedValues(dict[Any, Any]):
    """Stands in for the values of a table that is not open. Lookups raise, so that it does not seem empty."""

    def _raise_not_open(self, *_: object) -> NoReturn:
        raise InvalidRequest(reason="the table is not open: await it, or enter it with `async with`")

    __getitem__ = __contains__ = __iter__ = __len__ = copy = _raise_not_open


class TableValues:
    """A table's current value of each key. Other threads may read `latest` at any time."""

    def __init__(self, *, is_read: bool = True, keys_may_stray: bool = False) -> None:
        self.latest: dict[Any, Any] = {} if is_read else _UnopenedValues()
        self.is_read = is_read
        self.version = 0
        """Grows with each change."""
        self._ahead: dict[Any, tuple[int, int]] = {}
        """Partition and offset of the program's own writes not yet read back. Older records must not undo
        them.
        """
        self._newest: dict[Any, tuple[int, int]] | None = {} if keys_may_stray else None
        """Partition and timestamp of each key's last record or tombstone. Only kept for a topic that has
        gained partitions, or that Kafka's clients write to, which do not agree on a hash. There, a key may be
        in several partitions, which are read in any order.
        """
        self._superseded: dict[Any, dict[int, int]] = {}
        """For a key that is in several partitions: its last timestamp in each, except that of `_newest`."""

    def last_partition_of(self, key: Any) -> int | None:
        """Return the partition of a key's last record or tombstone, or None if that is not known."""
        newest = None if self._newest is None else self._newest.get(key)
        return None if newest is None else newest[0]

    def superseded_of(self, key: Any) -> list[tuple[int, int]]:
        """Return the other partitions that have a key, each with the timestamp of its last record there."""
        return list(self._superseded.get(key, {}).items())

    def track_newest(self, key: Any, partition: int, timestamp: int) -> bool:
        """Record a key's latest write. Return False if another partition has a later record with that key."""
        if self._newest is None:
            return True
        newest = self._newest.get(key)
        if newest is not None and newest[0] != partition:
            others = self._superseded.setdefault(key, {})
            if newest[1] > timestamp:
                others[partition] = timestamp
                return False
            others.pop(partition, None)
            others[newest[0]] = newest[1]
        self._newest[key] = partition, timestamp
        return True

    def without_superseded(self, batch: RecordBatch[Any, Any]) -> RecordBatch[Any, Any]:
        """Pass each record to `track_newest`, and return those that no other partition has superseded."""
        if self._newest is None:
            return batch
        counts = list(map(self.track_newest, batch.keys, repeat(batch.partition), batch.timestamps))
        values, offsets, timestamps, keys = (
            list(compress(column, counts))
            for column in (batch.values, batch.offsets, batch.timestamps, batch.keys)
        )
        where = TopicPartition(batch.topic, batch.partition)
        return RecordBatch(where, values, offsets, timestamps, keys=keys, next_offset=batch.next_offset)

    def apply(self, batch: RecordBatch[Any, Any]) -> None:
        """Apply records that were read."""
        keys, values = batch.keys, batch.values
        self.version += 1
        # By identity: the values may be arrays, which compare in their own way.
        if not (self._ahead or any(value is None for value in values) or any(key is None for key in keys)):
            self.latest.update(zip(keys, values, strict=True))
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
        self._store(key, value)

    def apply_own(self, batch: RecordBatch[Any, Any], position: int) -> None:
        """Apply records that this program has committed and the reader, at `position`, has not reached.
        Another producer's open transaction can hold the reader back for long.
        """
        for index, (key, value, offset) in enumerate(
            zip(batch.keys, batch.values, batch.offsets, strict=True)
        ):
            ahead = self._ahead.get(key)
            is_overwritten = ahead is not None and ahead[0] == batch.partition and ahead[1] > offset
            is_new = offset >= position and not is_overwritten and index not in batch.errors
            if is_new and self.track_newest(key, batch.partition, batch.timestamps[index]):
                self._ahead[key] = batch.partition, offset
                self._store(key, value)

    def _store(self, key: Any, value: Any) -> None:
        self.version += 1
        if value is None:
            self.latest.pop(key, None)
        elif key is not None:  # otherwise a record from before the topic was compacted
            self.latest[key] = value
