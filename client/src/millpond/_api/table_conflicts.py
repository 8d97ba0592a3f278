"""Finds out whether another producer has written a key that a transaction has read (rule 64).

`millpond.table` searches once the transaction's own records are acknowledged. The search covers the part of
the log that the table does not show yet. It reads past open transactions, so transactions cannot deadlock.
What it has read stays in an `UnshownLog`, so the next search reads only what is new.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from millpond._api.table_reader import TableReader
from millpond._core.backoff import Deadline
from millpond._core.cluster_view import TopicView
from millpond._core.consumer.whole import transaction_of
from millpond._core.producer.batch import PendingBatch
from millpond._core.producer.draft import TableDraft
from millpond._core.tables.table_values import TableValues
from millpond._core.tables.unshown_keys import UnshownKeys
from millpond._transactions.tables import Conflict
from millpond._transport.admin.ends import written_ends
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.backup.records import Diverged, RecordReader
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.look_ahead import AT_ONCE
from millpond.wire.records.batch import Batch, parse_batch
from millpond.wire.records.header import parse_header


class UnshownLog:
    """What searches have learned about the records that one reader does not show yet, by partition."""

    def __init__(self, reader: TableReader, key_of: Callable[[Any], Any]) -> None:
        self.reader = reader
        self.held = defaultdict[int, UnshownKeys](partial(UnshownKeys, key_of))
        """The batches that the reader holds back."""
        self._unread = defaultdict[int, UnshownKeys](partial(UnshownKeys, key_of))
        """The batches that the reader has not reached, including those of open transactions."""
        self._epochs: dict[int, int | None] = {}
        """The leader epoch in which those were read."""

    def unread(self, partition: int, leader_epoch: int | None, new_from: int) -> UnshownKeys:
        """Return the unread batches that are known. The caller knows that `new_from` was not read yet.

        Only within a leader epoch is a log sure to keep its records (rule 3). Otherwise they are read again.
        """
        is_same_epoch = leader_epoch is not None and leader_epoch == self._epochs.get(partition)
        if not is_same_epoch or self._unread[partition].next_offset > new_from:
            self._unread.pop(partition, None)
        self._epochs[partition] = leader_epoch
        return self._unread[partition]

    def forget_shown(self) -> None:
        """Forget what the reader has passed."""
        for number, keys in self.held.items():
            keys.forget_before(self.reader.shown_to(number))
        for number, keys in self._unread.items():
            keys.forget_before(self.reader.read_to(number))


class ConflictSearch:
    """One search in one table. Call `read`, and then `find`."""

    def __init__(
        self, connection: Connection, topic: TopicView, log: UnshownLog, own: dict[PendingBatch, Batch]
    ) -> None:
        """`own`: the batches that the transaction has written to the topic. There is at least one."""
        self._connection = connection
        self._topic = topic
        self._log = log
        self._own_header = next(iter(own.values())).header
        self._own: dict[int, list[range]] = {}
        self._epochs: dict[int, int | None] = {}
        """For each partition, the leader epoch at the end of the search."""
        for pending in sorted(own, key=lambda each: each.acked_base_offset):
            start = pending.acked_base_offset
            self._own.setdefault(pending.queue.partition, []).append(range(start, start + len(pending)))
            self._epochs[pending.queue.partition] = pending.acked_epoch
        self._unread: dict[int, UnshownKeys] = {}
        """For each partition that is searched, the batches that the table's reader had not reached."""

    async def read(self, deadline: Deadline, *, is_whole: bool) -> None:
        """Read up to the transaction's own records, or with `is_whole` to the end of every partition.

        Raises Diverged and OffsetOutOfRange if the log no longer continues what the table has read.
        """
        ends = {number: own[-1].stop for number, own in self._own.items()}
        if is_whole:
            questions = [OffsetQuestion(self._topic, number) for number in range(len(self._topic.partitions))]
            for key, log in (await written_ends(self._connection, questions, deadline)).items():
                if log.high_watermark >= ends.get(key.partition, 0):
                    ends[key.partition] = log.high_watermark
                    self._epochs[key.partition] = log.epoch_for(log.high_watermark)
        missing = [(number, gap) for number, end in ends.items() if (gap := self._missing(number, end))]
        # The transaction blocks other readers while it searches, so partitions are fetched concurrently.
        for at in range(0, len(missing), AT_ONCE):
            fetches = [self._fetch(*each) for each in missing[at : at + AT_ONCE]]
            for error in await asyncio.gather(*fetches, return_exceptions=True):
                if error is not None:
                    raise error

    def _missing(self, number: int, end: int) -> range:
        """Return the offsets that have to be fetched in a partition."""
        own = self._own.get(number, ())
        start = self._log.reader.read_to(number)
        if any(start > each.start for each in own):
            raise Diverged  # a reader cannot pass an open transaction, so it has read other records there
        self._unread[number] = self._log.unread(number, self._epochs[number], own[0].start if own else end)
        start = max(start, self._unread[number].next_offset)
        # Without other writers, everything up to the transaction's own records is known.
        has_others = end - start > sum(map(len, own))
        return range(start, end if has_others else start)

    async def _fetch(self, number: int, offsets: range) -> None:
        unread = self._unread[number]
        async with RecordReader(
            self._connection,
            self._topic,
            number,
            start=offsets.start,
            end=offsets.stop,
            last_epoch=None,
            is_uncommitted=True,
        ) as reader:
            while (taken := await reader.next()) is not None:
                at = 0
                while at < len(taken.data):
                    size_bytes = parse_header(taken.data, at).size_bytes
                    unread.add(parse_batch(taken.data[at : at + size_bytes]))
                    at += size_bytes

    def find(self, draft: TableDraft, values: TableValues) -> Conflict | None:
        """Return a record that `values` lack, and that changes what `draft` has read."""
        self._log.forget_shown()
        for number, unread in self._unread.items():
            held = self._log.held[number]
            for batch in self._log.reader.held(number):
                held.add(batch)
            unread.forget_before(self._log.reader.read_to(number))
            for keys in (held, unread):
                for key in [*draft.read] if draft.listed is None else keys.records:
                    if conflict := self._conflict_of(key, number, keys, draft, values):
                        return conflict
        return None

    def _conflict_of(
        self, key: Any, number: int, keys: UnshownKeys, draft: TableDraft, values: TableValues
    ) -> Conflict | None:
        """Return the oldest conflicting record of one key.

        A record after the transaction's own write of that key is no conflict: it is ordered after the
        transaction, and its producer makes the same search.
        """
        found = None
        for offset, is_deletion, header in keys.newest_first(key):
            if values.has_applied(key, number, offset):
                break  # so have all older ones
            changes_listing = draft.listed is not None and (key in draft.listed) == is_deletion
            if transaction_of(header) == transaction_of(self._own_header):
                found = None
            elif key in draft.read or changes_listing:
                found = Conflict(number, offset, header.producer_id == self._own_header.producer_id)
        return found
