"""What a program can change in a transaction: records, scheduled messages and tables.

A `Changes` only buffers them. `millpond.transaction` and `millpond.processing` write them at the commit.
"""

from __future__ import annotations

from datetime import datetime
from functools import partial
from typing import Any

from millpond._core.producer.accumulator import headers_of
from millpond._core.producer.draft import Draft, copied
from millpond._transactions.buffer import CHANGES_MAX, SCHEDULED_TOGETHER, Buffer
from millpond._transactions.parts import AnyProducer, HasPart, find_part, part_of
from millpond._transactions.records import enqueue_record
from millpond._transactions.tables import AnyTable, TablePart
from millpond._transport.producer.expiry import expiring
from millpond._transport.producer.topic import BoundTopic, HeadersLike, Where
from millpond.wire.companions import Priority
from millpond.wire.durations import Duration
from millpond.wire.record import Headers
from millpond.wire.trace_context import context_in, with_context

__all__ = ["CHANGES_MAX", "SCHEDULED_TOGETHER", "Changes"]


class Changes(HasPart[Buffer]):
    """The records, scheduled messages and table changes of one transaction.

    A handler of `producer.process` receives a `Changes`, and every `Transaction` is one.

    These methods never wait, even in the asyncio client. Their arguments are copied, and written at the
    commit, which raises TransactionAborted if a write is refused. `set` and `delete` can only be called
    inside the transaction, the others in any task or thread.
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
        """Send a record as part of the transaction. The arguments are those of `Producer.send`."""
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
        """Schedule a message as part of the transaction. The arguments are those of `Producer.schedule`."""
        self._part.count_change()
        had = self._with_trace_context(options.pop("headers", None))
        call = partial(self._part.producer.schedule, topic, copied(value), headers=had, **copied(options))
        # Calls with an id keep their order, since a later one may replace or cancel the same message.
        if options.get("id") is None:
            self._part.unordered.append(call)
        else:
            self._part.calls.append(lambda _deadline: call())

    def cancel(self, topic: str, id: str) -> None:  # noqa: A002 - as in `Producer.cancel`
        """Cancel a scheduled message as part of the transaction, even one that this transaction scheduled."""
        self._part.count_change()
        self._part.calls.append(lambda _deadline: self._part.producer.cancel(topic, id))

    def set(self, table: AnyTable, key: Any, value: Any) -> None:
        """Store a value in a table as part of the transaction.

        Reads inside the transaction see it at once.
        """
        if value is None:
            raise TypeError("a table cannot store None; use delete()")
        self._change_table(table, key, copied(value))

    def delete(self, table: AnyTable, key: Any) -> None:
        """Remove a key from a table as part of the transaction, whether or not the table has it."""
        self._change_table(table, key, None)

    def _change_table(self, table: Any, key: Any, value: Any) -> None:
        if (part := find_part(table, TablePart)) is None:
            raise TypeError(f"table must be one of client.table(…), not {type(table).__name__}")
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
