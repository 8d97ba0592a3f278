"""The changes of a transaction: buffered from any task or thread, and written when it commits."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from millpond._core.cluster_view import TopicView
from millpond._core.durations import Duration
from millpond._core.producer.accumulator import headers_of
from millpond._core.producer.draft import Draft, copied
from millpond._core.retry import Deadline
from millpond._transport.producer.expiry import expiring
from millpond._transport.producer.topic import BoundTopic, HeadersLike, Where
from millpond.wire.companions import Priority
from millpond.wire.errors import BufferFull, InvalidRequest
from millpond.wire.record import Headers
from millpond.wire.trace_context import context_in, with_context

if TYPE_CHECKING:
    from millpond.producer import Producer
    from millpond.sync.table import Table as SyncTable
    from millpond.table import Table

CHANGES_MAX: Final = 1_000_000
"""The most changes in one transaction. They stay in memory until it ends, unlike the producer's own sends."""
SCHEDULED_TOGETHER: Final = 200
"""How many messages a commit schedules concurrently."""


class Changes:
    """The records, scheduled messages and table changes of one transaction.

    A handler of `producer.process` receives a `Changes`, and every `Transaction` is one.

    These methods never wait, even in the asyncio client. Their arguments are copied, and written at the
    commit, which raises TransactionAborted if a write is refused. `set` and `delete` can only be called
    inside the transaction, the others in any task or thread.
    """

    def __init__(self, producer: Producer[Any, Any], below: Draft | None = None) -> None:
        self._producer = producer
        self._transactional = producer._transactions()  # noqa: SLF001 - its other half
        self._draft: Draft = Draft(self._transactional, below)
        self._calls: list[Callable[[Deadline], Awaitable[object]]] = []
        self._unordered: list[Callable[[], Awaitable[object]]] = []
        """Calls that schedule messages without an id. None can replace another, so their order is free."""
        self._noted = 0
        self._takes_changes = False

    def _enter(self) -> None:
        """Mark the calling task or thread as inside the transaction."""
        self._takes_changes = True
        self._draft.enter()

    def _close(self) -> None:
        self._takes_changes = self._draft.is_open = False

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
        self._count_change()
        had = self._with_trace_context(headers if ttl is None else expiring(headers, ttl))
        record = partial(
            _enqueue_record,
            value=copied(value),
            key=copied(key),
            headers=had,
            partition=partition,
            timestamp=timestamp,
        )
        self._calls.append(lambda deadline: record(self._bound_topic(topic, priority), deadline))

    def schedule(self, topic: str, value: Any, **options: Any) -> None:
        """Schedule a message as part of the transaction. The arguments are those of `Producer.schedule`."""
        self._count_change()
        had = self._with_trace_context(options.pop("headers", None))
        call = partial(self._producer.schedule, topic, copied(value), headers=had, **copied(options))
        if options.get("id") is None:
            self._unordered.append(call)
        else:
            self._calls.append(lambda _deadline: call())

    def cancel(self, topic: str, id: str) -> None:  # noqa: A002 - as in `Producer.cancel`
        """Cancel a scheduled message as part of the transaction, even one that this transaction scheduled."""
        self._count_change()
        self._calls.append(lambda _deadline: self._producer.cancel(topic, id))

    def set(self, table: Table[Any, Any] | SyncTable[Any, Any], key: Any, value: Any) -> None:
        """Store a value in a table as part of the transaction.

        Reads inside the transaction see it at once.
        """
        if value is None:
            raise TypeError("a table cannot store None; use delete()")
        self._change_table(table, key, copied(value))

    def delete(self, table: Table[Any, Any] | SyncTable[Any, Any], key: Any) -> None:
        """Remove a key from a table as part of the transaction, whether or not the table has it."""
        self._change_table(table, key, None)

    def _change_table(self, table: Any, key: Any, value: Any) -> None:
        inner = getattr(table, "_inner", table)
        if not hasattr(inner, "_take_own"):
            raise TypeError(f"table must be one of client.table(…), not {type(table).__name__}")
        if key is None:
            raise TypeError("a key of a table cannot be None")
        self._count_change()
        if not self._draft.has_caller:  # its reads did not see the changes so far, so an update would be lost
            raise InvalidRequest(
                reason=f"this task or thread is not inside the transaction of {self._transactional.id!r},"
                " and its tables do not show it; start it there, a thread with `asyncio.to_thread`"
            )
        if inner._error is not None:  # noqa: SLF001 - its other half; its values are out of date
            raise inner._error  # noqa: SLF001 - as above
        self._draft.of(inner).changed[key] = value

    def _count_change(self) -> None:
        name = self._transactional.id
        if not self._takes_changes:
            raise InvalidRequest(reason=f"this transaction of {name!r} has not begun, or has ended")
        if self._noted >= CHANGES_MAX:
            raise InvalidRequest(reason=f"a transaction of {name!r} may have up to {CHANGES_MAX} changes")
        self._noted += 1

    def _with_trace_context(self, headers: HeadersLike | None) -> Headers:
        """Return the headers with the caller's trace context added, since another task may write them."""
        had, tracer = headers_of(headers), self._producer._connection.telemetry.tracer  # noqa: SLF001 - its other half
        around = None if tracer is None or context_in(had) else tracer.around.current()
        return had if around is None else with_context(had, around)

    def _absorb(self, other: Changes) -> bool:
        """Merge a job's changes into these, and return whether they were merged.

        They are not if the job has read a table value that has changed since, or that these changes
        overwrite.
        """
        drafts = other._draft.tables.values()
        for draft in drafts:
            now = draft.table._values  # noqa: SLF001 - its other half
            if draft.is_stale(now.latest, now.version, self._draft.of(draft.table).changed):
                return False
        for draft in drafts:
            self._draft.of(draft.table).changed.update(draft.changed)
        self._calls += other._calls
        self._unordered += other._unordered
        return True

    def _bound_topic(self, name: str, priority: Priority | None) -> BoundTopic[Any, Any]:
        with self._producer._pipeline.lock:  # noqa: SLF001 - its other half
            return self._producer.topic(name, priority=priority)

    async def _write_changes(self, deadline: Deadline) -> None:
        """Pass all buffered changes to the producer."""
        for call in self._calls:
            await call(deadline)
        for at in range(0, len(self._unordered), SCHEDULED_TOGETHER):
            calls = (each() for each in self._unordered[at : at + SCHEDULED_TOGETHER])
            for result in await asyncio.gather(*calls, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
        for draft in [each for each in self._draft.tables.values() if each.changed]:
            topic = self._producer._bound(draft.table.topic, draft.table._producer)  # noqa: SLF001 - its other halves
            view = await self._producer._connection.topic(draft.table.topic, deadline)  # noqa: SLF001 - as above
            by_hash = partial(_partition_by_key, view)
            for key, value in draft.changed.items():
                where = draft.table._partition_of(key)  # noqa: SLF001 - as above
                await _enqueue_record(
                    topic, deadline, value=value, key=key, partition=by_hash if where is None else where
                )
                for partition, timestamp in draft.table._superseded_of(key) if value is None else ():  # noqa: SLF001 - as above
                    await _enqueue_record(
                        topic, deadline, value=None, key=key, partition=partition, timestamp=timestamp
                    )


def _partition_by_key(topic: TopicView, key: bytes | None, _value: bytes | None, partitions: int) -> int:
    """Choose the partition as a table does, whatever `partitioner` the producer has."""
    return topic.key_placer(key or b"", partitions)


async def _enqueue_record(
    topic: BoundTopic[Any, Any], deadline: Deadline, *, value: Any, **record: Any
) -> None:
    """Enqueue a record, holding the lock that the threads of a synchronous producer take."""
    await topic.learn(deadline)
    while True:
        try:
            with topic.pipeline.lock:
                topic.send_nowait(value, **record)
        except BufferFull:
            if not await topic.pipeline.wait_for_room(None, deadline):
                raise
        else:
            return
