"""The changes that a transaction can make: records, scheduled messages and table updates.

`Changes` only buffers them. `millpond.transaction` and `millpond._api.processing` write them at the commit.
"""

from __future__ import annotations

from datetime import datetime
from functools import partial
from typing import Any

from millpond._core.producer.draft import Draft, copied
from millpond._transactions.buffer import CHANGES_MAX, SCHEDULED_TOGETHER, Buffer
from millpond._transactions.parts import AnyProducer, HasPart, find_part, part_of
from millpond._transactions.records import enqueue_record
from millpond._transactions.tables import AnyTable, TablePart
from millpond._transport.producer.expiry import expiring
from millpond._transport.producer.topic import BoundTopic, HeadersLike, Where
from millpond.wire.companions import Priority
from millpond.wire.durations import Duration
from millpond.wire.records.record import Headers, headers_of
from millpond.wire.trace_context import context_in, with_context

__all__ = ["CHANGES_MAX", "SCHEDULED_TOGETHER", "Changes"]


class Changes(HasPart[Buffer]):
    """The records, scheduled messages and table updates staged in one transaction.

    A `Producer.process` handler receives a `Changes`, and `Transaction` has the same methods.

    These methods return immediately and are not awaited, even in the asyncio client. They copy their
    arguments, which are written at the commit. If a write is rejected, the commit raises
    `TransactionAborted`.

    `set` and `delete` must be called from inside the transaction. The other methods can be called from any
    task or thread.
    """

    def __init__(self, producer: AnyProducer, below: Draft | None = None) -> None:
        self._part = Buffer(part_of(producer), below)

    def send(
        self,
        topic: str,
        value: Any,
        *,
        key: Any = None,
        headers: HeadersLike | None = None,
        partition: Where | None = None,
        timestamp: int | datetime | None = None,
        priority: Priority | None = None,
        ttl: Duration | None = None,
    ) -> None:
        """Stage a record to be sent when the transaction commits.

        Args:
            topic: The name of an existing topic.
            value: The record's value: bytes, or an object for the producer's `value_serializer`. `None` sends
                a tombstone.
            key: The record's key: bytes, or an object for the producer's `key_serializer`. By default,
                records with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs. Headers passed on
                from a received record or message lose its expiry and reply address; pass
                `dict(record.headers)` to keep those.
            partition: A partition number, or a function `(key, value, partitions)` that returns one. By
                default, the producer's `partitioner` or else the key decides, and a record without a key can
                go to any partition.
            timestamp: Milliseconds since the Unix epoch, or a timezone-aware `datetime`. Defaults to the time
                of the commit.
            priority: The work queue priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`.
                `None` means normal. Workers prefer urgent messages, but never starve a priority. Each
                priority except normal has its own topic, such as `emails.low`, which is created by its first
                message and deleted with the main topic.
            ttl: Seconds from this call until the message expires. Workers skip expired messages, but
                consumers still receive them.

        Raises:
            InvalidRequest: The transaction is not open, or already has 1,000,000 changes.
        """
        self._part.count_change()
        had = self._with_trace_context(headers if ttl is None else expiring(headers, ttl))
        record = partial(
            enqueue_record,
            value=copied(value),
            key=copied(key),
            headers=had,
            partition=partition,
            timestamp=timestamp,
        )
        self._part.calls.append(lambda deadline: record(self._bound_topic(topic, priority), deadline))

    def schedule(self, topic: str, value: Any, **options: Any) -> None:
        """Stage a message to be scheduled when the transaction commits.

        Pass exactly one of `delay`, `at`, `cron` and `every`.

        Args:
            topic: The name of an existing topic.
            value: The message's value: bytes, or an object for the producer's `value_serializer`.
            **options: Any of the following keyword arguments.
            delay: Seconds until the message is due, counted from when the commit writes it.
            at: When the message is due, as a timezone-aware `datetime` or in milliseconds since the Unix
                epoch. A time in the past means now.
            cron: A five-field cron expression, or a name such as `"@daily"`. The message repeats until it is
                cancelled, and missed runs are coalesced into one. Requires `id`.
            every: An interval in seconds, at least 1. Works like `cron`, with a run at each multiple of the
                interval since the Unix epoch. Requires `id`.
            timezone: The time zone for `cron`, as a name such as `"Europe/Paris"` or a `ZoneInfo`.
            ttl: Seconds from when the message, or each run, is due until it expires and workers skip it.
            id: The ID used to replace or cancel the message. Scheduling the same ID again replaces the
                pending message. By default, the broker generates one. A message with an `id` can overtake
                others that are due at about the same time.
            key: The message's key. Messages with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs.
            priority: The work queue priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`.
                `None` means normal.
            timeout: Seconds that the commit may wait for this write. Defaults to the client's timeout.

        Raises:
            InvalidRequest: The transaction is not open, or already has 1,000,000 changes.
        """
        self._part.count_change()
        had = self._with_trace_context(options.pop("headers", None))
        call = partial(self._part.producer.schedule, topic, copied(value), headers=had, **copied(options))
        # Calls with an id keep their order, since a later one may replace or cancel the same message.
        if options.get("id") is None:
            self._part.unordered.append(call)
        else:
            self._part.calls.append(lambda _deadline: call())

    def cancel(self, topic: str, id: str) -> None:  # noqa: A002 - as in `Producer.cancel`
        """Stage the cancellation of a scheduled message, even one that this transaction scheduled.

        Args:
            topic: The topic that the message was scheduled for.
            id: The ID of the scheduled message.

        Raises:
            InvalidRequest: The transaction is not open, or already has 1,000,000 changes.
        """
        self._part.count_change()
        self._part.calls.append(lambda _deadline: self._part.producer.cancel(topic, id))

    def set(self, table: AnyTable, key: Any, value: Any) -> None:
        """Store a value in a table as part of the transaction.

        Reads inside the transaction see the new value immediately.

        Args:
            table: A `Table` from `Client.table`; not a lazy one.
            key: The key to set.
            value: The new value. To remove a key, use `delete`.

        Raises:
            TypeError: The key or the value is `None`.
            InvalidRequest: The caller is not inside the open transaction, or it already has 1,000,000
                changes.
        """
        if value is None:
            raise TypeError("a table cannot store None; use delete()")
        self._change_table(table, key, copied(value))

    def delete(self, table: AnyTable, key: Any) -> None:
        """Remove a key from a table as part of the transaction.

        Args:
            table: A `Table` from `Client.table`; not a lazy one.
            key: The key to remove. It does not have to exist.

        Raises:
            TypeError: The key is `None`.
            InvalidRequest: The caller is not inside the open transaction, or it already has 1,000,000
                changes.
        """
        self._change_table(table, key, None)

    def _change_table(self, table: Any, key: Any, value: Any) -> None:
        if (part := find_part(table, TablePart)) is None:
            raise TypeError(
                f"table must be from client.table(…) without lazy=True, not {type(table).__name__}"
            )
        if key is None:
            raise TypeError("a key of a table cannot be None")
        self._part.change_table(part, key, value)

    def _with_trace_context(self, headers: HeadersLike | None) -> Headers:
        """Return the headers with the caller's trace context added. That has to happen now, because the
        commit may write the record in another task.
        """
        had = headers_of(headers)
        tracer = self._part.producer.connection.telemetry.tracer
        around = None if tracer is None or context_in(had) else tracer.around.current()
        return had if around is None else with_context(had, around)

    def _bound_topic(self, name: str, priority: Priority | None) -> BoundTopic[Any, Any]:
        with self._part.producer.pipeline.lock:
            return self._part.producer.topic(name, priority)
