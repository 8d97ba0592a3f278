"""Finds where the records of a snapshot end, and which transactions it leaves out (rules 24 and 25).

The offsets at which a snapshot ends are its *cut*. `backup/_copying.py` finds one in each round.
"""

from __future__ import annotations

from collections.abc import Sequence

from millpond._core.backup.transactions import LateTransactions, Transaction
from millpond._transport.admin.ends import Logs, find_ends, wait_until_stable, written_ends
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.backup.calls import topic_of
from millpond._transport.backup.holding import Hold
from millpond._transport.backup.records import Diverged, RecordReader
from millpond._transport.connection.connection import Connection
from millpond.wire.errors import OffsetOutOfRange
from millpond.wire.records.record import TopicPartition


class Cut:
    """The offsets at which a snapshot ends. Made by `find_cut`. Call `scan` for each partition, and then
    `left_out`.
    """

    def __init__(self, connection: Connection, before: Logs, ends: Logs, after: Logs | None) -> None:
        """`before` and `after` are the offsets of the logs from before and after the search for `ends`.
        `before` is the *first reading*, made together with the positions of groups and queues. `after` is
        None if nothing was committed during that reading, so that the snapshot ends there.
        """
        self.ends = ends
        self._late = LateTransactions()
        self.is_invalidated = False
        """Whether a log has changed so that the snapshot needs a later cut."""
        self._connection = connection
        self._before = before
        self._after = after

    async def scan(self, key: TopicPartition) -> None:
        """Note a partition's batches around the cut. Raises the errors of reading them."""
        cut = min(self._before[key].high_watermark, self.ends[key].high_watermark)
        start = self._before[key].stable_end
        if self._after is not None:
            end = self._after[key].high_watermark
        elif cut > start:
            end = self._before[key].high_watermark
        else:
            return  # the snapshot has no record from behind an open transaction
        if start >= end:
            return
        topic = topic_of(self._connection, key.topic)
        try:
            async with RecordReader(
                self._connection,
                topic,
                key.partition,
                start=start,
                end=end,
                last_epoch=None,
                is_uncommitted=True,
            ) as reader:
                await reader.see_headers(lambda header: self._late.see(key, header, cut))
        except (Diverged, OffsetOutOfRange):
            self.is_invalidated = True
        else:
            self.check(key, reader)

    def left_out(self) -> tuple[Transaction, ...]:
        """Return the transactions to leave out."""
        if self._after is None:
            return self._late.uncommitted_at({key: log.high_watermark for key, log in self._before.items()})
        return self._late.left_out()

    def check(self, key: TopicPartition, reader: RecordReader) -> None:
        """Set `is_invalidated` if compaction replaced records to copy with newer ones that the
        snapshot lacks.
        """
        stable_end = self._before[key].stable_end
        # Past the stable end, compaction also hides which transaction a batch belongs to.
        is_affected = reader.has_gaps or reader.offset > stable_end
        self.is_invalidated |= is_affected and reader.compacted_to > stable_end


async def find_cut(
    connection: Connection, before: Logs, hold: Hold | None, questions: Sequence[OffsetQuestion]
) -> Cut:
    """Find the offsets at which a snapshot of these partitions ends. `before` is the first reading, by
    `written_ends`. Raises the errors of `find_ends`.
    """
    if hold is Hold.KEPT:
        return Cut(connection, before, await _ends_at_first_reading(connection, before, questions), None)
    ends = await find_ends(connection, questions, connection.deadline(None))
    return Cut(connection, before, ends, await written_ends(connection, questions, connection.deadline(None)))


async def _ends_at_first_reading(
    connection: Connection, before: Logs, questions: Sequence[OffsetQuestion]
) -> Logs:
    """Return the ends of a snapshot whose first reading lay between two commits (rule 60).

    Later records are not copied. They may be effects of a transaction that is left out, such as the messages
    that it has scheduled. An open transaction is waited for only if committed records lay behind it.
    """
    asked = {TopicPartition(each.topic.name, each.partition): each for each in questions}
    logs = {key: before[key] for key in asked}
    blocked = [question for key, question in asked.items() if before[key].held_records]
    if blocked:
        logs |= await wait_until_stable(connection, blocked, before, connection.deadline(None))
    ends = {}
    for key, log in logs.items():
        end = max(log.log_start, min(log.stable_end, before[key].high_watermark))
        ends[key] = log._replace(high_watermark=end)
    return ends
