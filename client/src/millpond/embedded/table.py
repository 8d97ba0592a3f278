"""A dictionary that follows an embedded queue: `queue.table()`."""

from __future__ import annotations

import inspect
import logging
import math
import threading
import time
from collections.abc import Callable, Hashable, ItemsView, Iterator, Mapping, Sequence, ValuesView
from contextlib import suppress
from operator import ge
from types import TracebackType
from typing import Any, Final, Literal, Self

from millpond._core.backoff import Deadline
from millpond._core.consumer.record_batch import Reading, deserialize_record
from millpond._core.tables.stored_values import (
    Stored,
    UnreadableKeys,
    changed_value,
    is_unreadable,
    keep_lookups,
    replacing,
    value_of,
    values_of,
)
from millpond._serde.serdes import Encode, Key, SerdeContext, Serializer, Value, encode_with
from millpond.embedded._places import TOPIC
from millpond.embedded.partition import Partition, RawRecord
from millpond.embedded.shield import Arrivals
from millpond.embedded.spool import POLL_SECONDS
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import (
    ClientClosed,
    DeserializationError,
    InvalidConfig,
    InvalidRequest,
    MillpondError,
    OffsetOutOfRange,
    OperationTimeout,
)
from millpond.wire.timestamps import seconds

OnChange = Callable[[Any, Any], object]

_READ_BYTES: Final = 1 << 20
_logger = logging.getLogger("millpond.embedded")


class Table(Mapping[Key, Value]):
    """An in-memory mapping of each key to its latest value, returned by `Queue.table`.

    The table is thread-safe, and lookups never block. Iteration uses a snapshot taken when it starts. Close
    the table after use, or use it in a `with` block.
    """

    def __init__(
        self,
        partitions: Sequence[Partition],
        arrivals: Arrivals,
        look: Callable[[], bool],
        produce: Callable[[bytes, bytes | None], tuple[int, int]],
        on_change: OnChange | None,
        *,
        reading: Reading,
        key_serializer: Serializer[Key] | None,
        value_serializer: Serializer[Value] | None,
    ) -> None:
        if inspect.iscoroutinefunction(on_change):
            raise InvalidConfig(
                key="on_change", reason="must be a plain function: there is no event loop here"
            )
        self._partitions = partitions
        self._arrivals = arrivals
        self._poll_spool = look
        self._produce = produce
        self._reading = reading
        self._encoders: dict[str, Encode] = {
            field: encode_with(serializer, f"{field}_serializer")
            for field, serializer in (("key", key_serializer), ("value", value_serializer))
            if serializer is not None
        }
        self._values: dict[Key, Any] = {}
        self._positions = [partition.bounds()[0] for partition in partitions]
        self._starts = list(self._positions)
        """For each partition, the log start as of the last check for removed keys. No value is from an
        earlier record.
        """
        self._is_doubtful = False
        """Whether compaction has removed records that the table had not read. One of them may have been a
        tombstone, so the table may have a key that is deleted (rule 63).
        """
        self._compacted_at_first: list[int] | None = [partition.log.compacted_to for partition in partitions]
        """How far each partition was compacted when the table began to load; None once it has loaded. The
        gaps of those earlier compactions hide no deletion of a key that the table has.
        """
        # Guards `_positions`, `_starts`, `_is_doubtful` and `_error`, for threads that wait on them.
        self._applied = threading.Condition()
        self._error: MillpondError | None = None
        self._on_change: OnChange | None = None
        self._unreadable_keys = UnreadableKeys()
        while self._apply_new_records():
            pass
        self._unreadable_keys.check(len(self._values))
        self._on_change = on_change
        self._compacted_at_first = None
        self._thread = threading.Thread(target=self._follow_queue, name="millpond-table", daemon=True)
        self._thread.start()

    # --- reading --------------------------------------------------------------------------------------

    def _check_not_stopped(self) -> None:
        """Raise the error that has stopped the table. One that the program has closed keeps its values."""
        if self._error is not None and not isinstance(self._error, ClientClosed):
            raise self._error.with_traceback(None)

    def __getitem__(self, key: Key) -> Value:
        if self._error is not None:
            self._check_not_stopped()
        value = self._values[key]
        return value_of(value) if type(value) is Stored else value  # type: ignore[no-any-return]  # the program's type

    def __iter__(self) -> Iterator[Key]:
        self._check_not_stopped()
        return iter(list(self._values))

    def __len__(self) -> int:
        self._check_not_stopped()
        return len(self._values)

    def __contains__(self, key: object) -> bool:
        if self._error is not None:
            self._check_not_stopped()
        return key in self._values

    def copy(self) -> dict[Key, Value]:
        """Return a copy of the current contents as a plain `dict`."""
        self._check_not_stopped()
        return values_of(self._values)

    def items(self) -> ItemsView[Key, Value]:
        """Return a snapshot of the current `(key, value)` pairs."""
        return self.copy().items()

    def values(self) -> ValuesView[Value]:
        """Return a snapshot of the current values."""
        return self.copy().values()

    # --- writing --------------------------------------------------------------------------------------

    def set(self, key: Key, value: Value, *, timeout: Duration | None = None) -> None:
        """Store a value for a key.

        When this returns, the value is as durable as a produced record and is visible in this table. A call
        from `on_change` does not wait for it to become visible.

        Args:
            key: The key to set. It must not be None.
            value: The new value. It must not be None; use `delete` to remove a key.
            timeout: Seconds to wait for this table to show the change. None waits indefinitely.

        Raises:
            TypeError: The key or value is None, or is not `bytes` after serialization.
            RecordTooLarge: A record exceeds the queue's `record_bytes_max`.
            StorageFull: The disk is full. Nothing was written.
            StorageFailed: The disk failed. Its `outcome` says whether the write may have succeeded.
            DeliveryTimeout: The disk sync took too long. Its `outcome` says whether the write may have
                succeeded.
            CorruptBatch: The partition is corrupt and rejects writes.
            OperationTimeout: The change is stored, but did not reach this table within `timeout`.
            ClientClosed: The table or queue is closed.
        """
        if value is None:
            raise TypeError("a table cannot store None; use delete()")
        self._write(key, value, _deadline(timeout))

    def delete(self, key: Key, *, timeout: Duration | None = None) -> None:
        """Delete a key, whether or not it exists.

        When this returns, the deletion is as durable as a produced record and is visible in this table. A
        call from `on_change` does not wait for it to become visible.

        Args:
            key: The key to delete. It must not be None.
            timeout: Seconds to wait for this table to show the change. None waits indefinitely.

        Raises:
            TypeError: The key is None, or is not `bytes` after serialization.
            RecordTooLarge: A record exceeds the queue's `record_bytes_max`.
            StorageFull: The disk is full. Nothing was written.
            StorageFailed: The disk failed. Its `outcome` says whether the write may have succeeded.
            DeliveryTimeout: The disk sync took too long. Its `outcome` says whether the write may have
                succeeded.
            CorruptBatch: The partition is corrupt and rejects writes.
            OperationTimeout: The change is stored, but did not reach this table within `timeout`.
            ClientClosed: The table or queue is closed.
        """
        self._write(key, None, _deadline(timeout))

    def _serialized(self, field: Literal["key", "value"], item: Any) -> Any:
        encode = self._encoders.get(field)
        return item if encode is None or item is None else encode(item, SerdeContext(TOPIC, field))

    def _write(self, key: Key, value: Value | None, deadline: Deadline) -> None:
        if key is None:
            raise TypeError("a key of a table cannot be None")
        if self._error is not None:
            raise self._error
        update = replacing(self._values.get(key) if isinstance(key, Hashable) else None, value)
        number, offset = self._produce(self._serialized("key", key), self._serialized("value", update))
        if threading.current_thread() is not self._thread:
            self._wait_until(lambda: self._positions[number] > offset, deadline)

    def catch_up(self, *, timeout: Duration | None = None) -> None:
        """Wait until the table reflects everything written to the queue before this call.

        Args:
            timeout: Seconds to wait. None waits indefinitely.

        Raises:
            OperationTimeout: The table did not catch up in time.
            InvalidRequest: The call was made from `on_change`.
            ClientClosed: The table or queue is closed.
        """
        if self._error is not None:
            raise self._error
        if threading.current_thread() is self._thread:
            raise InvalidRequest(reason="on_change cannot wait for its table, which waits for it")
        deadline = _deadline(timeout)
        self._poll_spool()
        ends = [partition.readable_end for partition in self._partitions]
        starts = [partition.bounds()[0] for partition in self._partitions]
        # Retention wakes nobody, so wake the table's thread to let it see the new log starts.
        self._arrivals.notify()
        self._wait_until(lambda: all(map(ge, self._positions, ends)), deadline)
        self._wait_until(lambda: all(map(ge, self._starts, starts)) and not self._is_doubtful, deadline)

    def _wait_until(self, is_applied: Callable[[], bool], deadline: Deadline) -> None:
        with self._applied:
            left_s = min(deadline.left_s(time.monotonic()), threading.TIMEOUT_MAX / 2)
            if not self._applied.wait_for(lambda: is_applied() or self._error is not None, left_s):
                raise OperationTimeout(what="waiting for the table", timeout=deadline.timeout)
            if not is_applied() and self._error is not None:
                raise self._error

    # --- following ------------------------------------------------------------------------------------

    def _follow_queue(self) -> None:
        try:
            while self._error is None:
                seen = self._arrivals.count
                if not self._apply_new_records() and not self._arrivals.wait(seen, POLL_SECONDS):
                    self._poll_spool()
        except MillpondError as error:
            if not isinstance(error, ClientClosed):
                _logger.error("the table is no longer updated: %s", str(error))  # noqa: TRY400 - a traceback would not help
            self._stop_with_error(error)

    def _apply_new_records(self) -> bool:
        """Apply some new records of each partition. Return whether there were any."""
        has_read = False
        is_raw = self._reading == Reading()
        for number, partition in enumerate(self._partitions):
            end = partition.readable_end
            try:
                records = partition.read(self._positions[number], _READ_BYTES)
            except OffsetOutOfRange:  # with cleanup_policy=both, retention has deleted them
                self._positions[number], has_read = partition.bounds()[0], True
                continue
            for record in records:
                if record.key is None:
                    continue
                if is_raw:
                    self._store(record.key, record.value)
                else:
                    self._apply(record)
            has_read |= bool(records)
            position = self._positions[number]
            at_first = self._compacted_at_first
            # Without records, compaction may have removed all of them up to the end.
            reached = records[-1].offset + 1 if records else max(end, position)
            is_compacted = partition.log.compacted_to > max(position, at_first[number] if at_first else 0)
            with self._applied:
                self._is_doubtful |= is_compacted and len(records) < reached - position
                self._positions[number] = reached
                self._applied.notify_all()
        self._drop_removed_keys(is_at_end=not has_read)
        return has_read

    def _drop_removed_keys(self, *, is_at_end: bool) -> None:
        """Delete the keys that have no record left in the queue (rule 63).

        The whole queue is read for that, so it is done only if retention has moved a log start, or if the
        table may have missed a tombstone.
        """
        starts = [partition.bounds()[0] for partition in self._partitions]
        if starts == self._starts and not self._is_doubtful:
            return
        compacted_to = [partition.log.compacted_to for partition in self._partitions]
        if not (is_at_end or all(map(ge, self._positions, compacted_to))):
            # The table has not passed the compacted part yet, and may meet more gaps.
            return
        gone: dict[Any, None] = dict.fromkeys(self._values)
        only_keys = self._reading._replace(decode_value=None)
        for partition in self._partitions:
            for record in _stored_records(partition):
                with suppress(DeserializationError, TypeError):  # the table never had such a key
                    gone.pop(
                        deserialize_record(record, only_keys).key if only_keys.decode_key else record.key,
                        None,
                    )
        for key in gone:
            self._store(key, None)
        with self._applied:
            self._starts = starts
            self._is_doubtful = False
            self._applied.notify_all()

    def _apply(self, record: RawRecord) -> None:
        """Apply a record. An unusable key is left out, and an unreadable value is kept as its error."""
        try:
            key = deserialize_record(record, self._reading._replace(decode_value=None)).key
            hash(key)
        except (DeserializationError, TypeError) as error:
            _logger.warning("the table leaves out key %r: %s", record.key, error)
            if isinstance(error, DeserializationError):
                self._unreadable_keys.note(error)
            return
        try:
            value = deserialize_record(record, self._reading._replace(decode_key=None)).value
        except DeserializationError as error:
            _logger.warning("the table cannot read the value of key %r: %s", key, error)
            value = Stored(record.value or b"", error=error)
        self._store(key, value)

    def _store(self, key: Any, value: Any) -> None:
        if value is None:
            self._values.pop(key, None)
        else:
            if type(value) is Stored:
                keep_lookups(self._values, [(key, value)])
            self._values[key] = value
        if self._on_change is not None and not is_unreadable(value):
            try:
                self._on_change(key, changed_value(value))
            except Exception:  # the program's callback may raise anything; the table goes on
                _logger.exception("on_change failed for key %r", key)

    # --- closing --------------------------------------------------------------------------------------

    def close(self, timeout: Duration | None = None) -> None:
        """Stop updating the table.

        Its values can still be read. Closing again does nothing.

        Args:
            timeout: Seconds to wait for the table's background thread to exit. None waits indefinitely.
        """
        self._stop_with_error(ClientClosed(what="table"))
        self._arrivals.notify()
        if threading.current_thread() is not self._thread:
            self._thread.join(in_seconds(timeout))

    def _stop_with_error(self, error: MillpondError) -> None:
        with self._applied:
            self._error = self._error or error
            self._applied.notify_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _deadline(timeout: Duration | None) -> Deadline:
    return Deadline.after(time.monotonic(), math.inf if timeout is None else seconds(timeout, "timeout"))


def _stored_records(partition: Partition) -> Iterator[RawRecord]:
    """Yield the records that a partition has now, or those that replace them meanwhile."""
    position = 0
    end = partition.readable_end
    while position < max(end, partition.log.compacted_to):
        try:
            records = partition.read(position, _READ_BYTES)
        except OffsetOutOfRange:
            position = partition.bounds()[0]
            continue
        if not records:
            return
        yield from records
        position = records[-1].offset + 1
