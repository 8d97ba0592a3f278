"""Finds out whether another producer has written a key that a transaction has read (rule 64).

`millpond.table` searches once the transaction's own records are acknowledged. The search covers the part of
the log that the table does not show yet. It reads past open transactions, so transactions cannot deadlock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from millpond._api.table_reader import TableReader
from millpond._core.backoff import Deadline
from millpond._core.cluster_view import TopicView
from millpond._core.consumer.whole import transaction_of
from millpond._core.producer.batch import PendingBatch
from millpond._core.producer.draft import TableDraft
from millpond._core.tables.table_values import TableValues
from millpond._transactions.tables import Conflict
from millpond._transport.admin.ends import written_ends
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.backup.records import Diverged, RecordReader
from millpond._transport.connection.connection import Connection
from millpond.wire.records.batch import Batch, decode_batch, parse_batch
from millpond.wire.records.header import Attributes, parse_header


class ConflictSearch:
    """One search in one table. Call `read`, and then `find`."""

    def __init__(
        self, connection: Connection, topic: TopicView, reader: TableReader, own: dict[PendingBatch, Batch]
    ) -> None:
        """`own`: the batches that the transaction has written to the topic. There is at least one."""
        self._connection = connection
        self._topic = topic
        self._reader = reader
        self._own_header = next(iter(own.values())).header
        self._own: dict[int, list[range]] = {}
        for pending in own:
            start = pending.acked_base_offset
            self._own.setdefault(pending.queue.partition, []).append(range(start, start + len(pending)))
        self._unread: dict[int, list[Batch]] = {}
        """For each partition that is searched, the batches that the table's reader had not reached."""

    async def read(self, deadline: Deadline, *, is_whole: bool) -> None:
        """Read up to the transaction's own records, or with `is_whole` to the end of every partition.

        Raises Diverged and OffsetOutOfRange if the log no longer continues what the table has read.
        """
        ends = {number: max(each.stop for each in own) for number, own in self._own.items()}
        if is_whole:
            questions = [OffsetQuestion(self._topic, number) for number in range(len(self._topic.partitions))]
            logs = await written_ends(self._connection, questions, deadline)
            ends = {
                key.partition: max(log.high_watermark, ends.get(key.partition, 0))
                for key, log in logs.items()
            }
        for number, end in ends.items():
            start = self._reader.unshown(number)[1]
            if any(start > each.start for each in self._own.get(number, ())):
                raise Diverged  # a reader cannot pass an open transaction, so it has read other records there
            # Without other writers, the reader has everything up to the transaction's own records.
            has_others = end - start > sum(map(len, self._own.get(number, ())))
            self._unread[number] = await self._fetch(number, start, end) if has_others else []

    async def _fetch(self, number: int, start: int, end: int) -> list[Batch]:
        batches = []
        async with RecordReader(
            self._connection, self._topic, number, start=start, end=end, last_epoch=None, is_uncommitted=True
        ) as reader:
            while (taken := await reader.next()) is not None:
                at = 0
                while at < len(taken.data):
                    size_bytes = parse_header(taken.data, at).size_bytes
                    batches.append(parse_batch(taken.data[at : at + size_bytes]))
                    at += size_bytes
        return batches

    def find(self, draft: TableDraft, values: TableValues, key_of: Callable[[Any], Any]) -> Conflict | None:
        """Return a record that `values` lack, and that changes what `draft` has read.

        A record after the transaction's own write of that key is no conflict: it is ordered after the
        transaction, and its producer makes the same search.
        """
        for number, unread in self._unread.items():
            held, read_to = self._reader.unshown(number)
            written = set()
            for batch in _without_aborted([*held, *(it for it in unread if it.header.next_offset > read_to)]):
                records = decode_batch(batch)
                keys = [*map(key_of, records.keys or ())]
                if transaction_of(batch.header) == transaction_of(self._own_header):
                    written.update(keys)
                    continue
                for key, value, offset in zip(keys, records.values, records.offsets, strict=False):
                    changes_listing = draft.listed is not None and (key in draft.listed) == (value is None)
                    is_affected = (key in draft.read or changes_listing) and key not in written
                    if is_affected and not values.has_applied(key, number, offset):
                        return Conflict(
                            number, offset, batch.header.producer_id == self._own_header.producer_id
                        )
        return None


def _without_aborted(batches: Sequence[Batch]) -> Iterator[Batch]:
    """Yield the batches with records, except those whose abort marker (base sequence 0) is among them."""
    markers = [each.header for each in batches if each.header.attributes & Attributes.CONTROL]
    aborted = {(each.producer_id, each.producer_epoch) for each in markers if each.base_sequence == 0}
    for batch in batches:
        if not batch.header.attributes & Attributes.CONTROL and transaction_of(batch.header) not in aborted:
            yield batch
