"""Finds out which transactions have written to parts of logs that a reader has not reached (rules 61, 62).

`whole_ends` needs that to choose a reader's ends, and `_api.table_reader` to show a transaction in one step.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from millpond._core.consumer.whole import may_hide_transaction
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.backup.records import Diverged, RecordReader
from millpond._transport.connection.connection import Connection
from millpond.wire.errors import MillpondError, OffsetOutOfRange
from millpond.wire.records.header import BatchHeader
from millpond.wire.records.record import TopicPartition

AT_ONCE: Final = 8
"""Partitions that are read at the same time, each on a stream of its own."""


class LookAhead:
    """Passes the headers of batches to `see`, also those of open transactions, and each only once."""

    def __init__(
        self,
        connection: Connection,
        questions: Iterable[OffsetQuestion],
        see: Callable[[TopicPartition, BatchHeader], None],
    ) -> None:
        self.is_invalidated = False
        """Set if compaction, or a loss of records, may have hidden a transaction."""
        self._connection = connection
        self._topics = {question.topic.name: question.topic for question in questions}
        self._see = see
        self._seen_to: dict[TopicPartition, int] = {}
        """For each partition, the offset up to which headers were passed to `see`."""

    async def read(self, starts: Mapping[TopicPartition, int], ends: Mapping[TopicPartition, int]) -> None:
        """Read between these offsets. Raises errors that last longer than the client's timeout."""
        self._seen_to = {key: max(starts[key], self._seen_to.get(key, 0)) for key in ends}
        left = [key for key, end in ends.items() if self._seen_to[key] < end]

        async def read_until_none_is_left() -> None:
            while left:
                key = left.pop()
                await self._read_partition(key, ends[key])

        try:
            async with asyncio.TaskGroup() as tasks:
                for _ in range(min(AT_ONCE, len(left))):
                    tasks.create_task(read_until_none_is_left())
        except ExceptionGroup as errors:
            first = errors.exceptions[0]
            if isinstance(first, MillpondError):
                raise first from first.__cause__
            raise

    async def _read_partition(self, key: TopicPartition, end: int) -> None:
        def see(header: BatchHeader) -> None:
            self.is_invalidated |= may_hide_transaction(header, self._seen_to[key], reader.compacted_to)
            self._seen_to[key] = header.next_offset
            self._see(key, header)

        while (start := self._seen_to[key]) < end:
            reader = RecordReader(
                self._connection,
                self._topics[key.topic],
                key.partition,
                start=start,
                end=end,
                last_epoch=None,
                is_uncommitted=True,
            )
            try:
                async with reader:
                    await reader.see_headers(see)
            except (Diverged, OffsetOutOfRange) as error:
                if isinstance(error, Diverged) or error.log_start <= self._seen_to[key]:
                    self.is_invalidated = True
                    return
                self._seen_to[key] = error.log_start  # the log was trimmed; no reader gets those records
