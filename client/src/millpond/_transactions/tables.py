"""Tables in transactions: their changes are written at the commit, and show as soon as it has succeeded.

Each table (`table.py`) has a `TablePart`, which `steps.py` calls.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from millpond._core.producer.accumulator import HashedPartition
from millpond._core.producer.batch import PendingBatch
from millpond._core.producer.transaction import TransactionWrites
from millpond._core.tables.stored_values import replacing
from millpond._core.tables.table_values import TableValues
from millpond._transactions.participant import Commit, Participant
from millpond._transactions.parts import Encoders, HasPart
from millpond._transactions.records import enqueue_record
from millpond.wire.errors import (
    MillpondError,
)
from millpond.wire.records.batch import Batch


class Conflict(NamedTuple):
    """Another transaction's or producer's record of a key that a transaction has read."""

    partition: int
    offset: int
    is_predecessor: bool
    """Whether it is from an earlier transaction with the same transactional id. That one has ended."""


@dataclass(eq=False, kw_only=True)
class TablePart(Participant):
    """Writes a transaction's changes of one table, and lets the table show them at the commit."""

    topic: str
    encoders: Encoders
    values: Callable[[], TableValues]
    error: Callable[[], Exception | None]
    """Returns what has stopped the table, if anything has."""
    partition_of: Callable[[Any], int | None]
    """Returns the partition in which a Kafka client has put a key, or None if the topic's hash decides."""
    superseded_of: Callable[[Any], list[tuple[int, int]]]
    """Returns (partition, timestamp) of a key's older records in other partitions. A deletion covers those
    too.
    """
    catch_up: Callable[[float | None], Awaitable[None]]
    take_own: Callable[[Mapping[PendingBatch, Batch]], None]
    """Applies the batches that this program has just committed, without waiting to read them back."""
    has_conflict: Callable[[Commit], Awaitable[bool]]
    """Returns whether the transaction's reads are out of date. Its records must be acknowledged (rule 64)."""
    pass_conflict: Callable[[], Awaitable[None]]
    """Waits briefly until the table shows the last conflict, because a retry before that would fail too."""
    doubts: int = 0
    """How many of this program's commits to the topic had an unknown outcome."""
    doubts_settled: int = 0
    """How many of those the table has caught up with."""

    @property
    def is_following(self) -> bool:
        """Whether the table has read its topic, and has not stopped."""
        return self.values().is_read and self.error() is None

    def follow(self, writes: TransactionWrites) -> None:
        """Have a transaction keep the batches that it writes to the topic from now on."""
        if self.values().is_read:
            writes.followed.add(self.topic)

    async def begin(self, writes: TransactionWrites, timeout: float | None) -> None:
        self.follow(writes)
        # An earlier commit may have changed the topic without the table's knowledge. Read that first.
        if self.doubts > self.doubts_settled:
            await self.catch_up(timeout)
        await self.pass_conflict()

    async def stage(self, commit: Commit) -> None:
        producer, _, draft, deadline = commit
        if not (changed := draft.of(self).changed):
            return
        write = partial(enqueue_record, producer.topic_with(self.topic, self.encoders), deadline)
        topic = await producer.connection.topic(self.topic, deadline)
        for key, value in changed.items():
            if (where := self.partition_of(key)) is None:  # as a table does, despite any `partitioner`
                where = HashedPartition(topic.partition_for(key))
            update = replacing(self.values().latest.get(key), value)
            await write(value=update, key=key, partition=where)
            for partition, timestamp in self.superseded_of(key) if value is None else ():
                await write(value=None, key=key, partition=partition, timestamp=timestamp)

    def committed(self, writes: TransactionWrites) -> None:
        if self.values().is_read:
            self.take_own(writes.kept)

    def in_doubt(self, writes: TransactionWrites, error: MillpondError) -> None:
        self.doubts += any(batch.queue.topic == self.topic for batch in writes.kept)


AnyTable: TypeAlias = HasPart[TablePart]
"""A `Table` from either the asyncio or the synchronous client."""
