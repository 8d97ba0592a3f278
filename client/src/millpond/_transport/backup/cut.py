"""Finds where the records of a snapshot end, and which transactions it leaves out (rules 24 and 25).

The offsets at which a snapshot ends are its *cut*. `backup/writing.py` finds one in each round.
"""

from __future__ import annotations

from collections.abc import Sequence

from millpond._core.backup.transactions import LateTransactions, Transaction
from millpond._transport.admin.ends import Logs, find_ends, written_ends
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.backup.calls import topic_of
from millpond._transport.backup.records import Diverged, RecordReader
from millpond._transport.connection import Connection
from millpond.wire.errors import OffsetOutOfRange
from millpond.wire.record import TopicPartition


class Cut:
    """The offsets at which a snapshot ends. Made by `find_cut`. Call `scan` for each partition, and then
    `left_out`.
    """

    def __init__(self, connection: Connection, before: Logs, ends: Logs, after: Logs) -> None:
        """`before` and `after` are the offsets of the logs from before and after the search for `ends`.
        `before` is the *first reading*, made together with the positions of groups and queues.
        """
        self.ends = ends
        self._late = LateTransactions()
        self.is_invalidated = False
        """Whether a log has changed so that the snapshot needs a later cut."""
        self._connection = connection
        self._before = before
        self._after = after
        self._is_held = False

    async def scan(self, key: TopicPartition) -> None:
        """Note a partition's batches around the cut. Raises the errors of reading them."""
        cut = min(self._before[key].high_watermark, self.ends[key].high_watermark)
        start = self._before[key].stable_end
        end = self._after[key].high_watermark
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

    def end_at_first_reading(self) -> None:
        """End the snapshot at the first reading, because commits were held while that was made (rule 60).

        Later records are not copied. They may be effects of a transaction that is left out, such as the
        messages that it has scheduled.
        """
        self._is_held = True
        for key, log in self.ends.items():
            end = min(log.high_watermark, max(log.log_start, self._before[key].high_watermark))
            self.ends[key] = log._replace(high_watermark=end)

    def left_out(self) -> tuple[Transaction, ...]:
        """Return the transactions to leave out."""
        if self._is_held:
            return self._late.uncommitted_at({key: log.high_watermark for key, log in self._before.items()})
        return self._late.left_out()

    def check(self, key: TopicPartition, reader: RecordReader) -> None:
        """Set `is_invalidated` if compaction replaced records to copy with newer ones that the
        snapshot lacks.
        """
        self.is_invalidated |= reader.compacted_to > self._before[key].stable_end


async def find_cut(connection: Connection, before: Logs, questions: Sequence[OffsetQuestion]) -> Cut:
    """Find the offsets at which a snapshot of these partitions ends. `before` is the first reading, by
    `written_ends`. Raises the errors of `find_ends`.
    """
    ends = await find_ends(connection, questions, connection.deadline(None))
    return Cut(connection, before, ends, await written_ends(connection, questions, connection.deadline(None)))
