"""Finds where the records of a snapshot end, and which transactions it leaves out (rules 24 and 25)."""

from __future__ import annotations

from collections.abc import Sequence

from millpond._core.backup.transactions import LateTransactions
from millpond._transport.admin.ends import Logs, find_ends
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.backup.calls import topic_of
from millpond._transport.backup.records import Diverged, RecordReader
from millpond._transport.connection import Connection
from millpond.wire.errors import OffsetOutOfRange
from millpond.wire.header import parse_header
from millpond.wire.record import TopicPartition


class Cut:
    """The offsets at which a snapshot ends. Made by `find_cut`. Call `scan` for each partition; `late` then
    knows the transactions to leave out.
    """

    def __init__(self, connection: Connection, before: Logs, ends: Logs, after: Logs) -> None:
        """`before`, `after`: the log offsets from before and after the search for `ends`."""
        self.ends = ends
        self.late = LateTransactions()
        self.is_spoilt = False
        """Whether a log has changed so that the snapshot needs a later cut."""
        self._connection = connection
        self._before = before
        self._after = after

    async def scan(self, key: TopicPartition) -> None:
        """Pass a partition's batches around the cut to `late`. Raises the errors of reading them."""
        cut = min(self._before[key].high_watermark, self.ends[key].high_watermark)
        start, end = self._before[key].stable_end, self._after[key].high_watermark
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
                while (taken := await reader.next()) is not None:
                    at = 0
                    while at < len(taken.data):
                        header = parse_header(taken.data, at)
                        self.late.see(key, header, cut)
                        at += header.size_bytes
        except (Diverged, OffsetOutOfRange):
            self.is_spoilt = True
        else:
            self.check(key, reader)

    def check(self, key: TopicPartition, reader: RecordReader) -> None:
        """Set `is_spoilt` if compaction replaced records to copy with newer ones that the snapshot lacks."""
        self.is_spoilt |= reader.compacted_to > self._before[key].stable_end


async def find_cut(connection: Connection, questions: Sequence[OffsetQuestion]) -> Cut:
    """Find the offsets at which a snapshot of these partitions ends. Raises the errors of `find_ends`."""
    everything = [question._replace(uncommitted=True) for question in questions]
    before = await list_offsets(connection, everything, connection.deadline(None))
    ends = await find_ends(connection, questions, connection.deadline(None))
    after = await list_offsets(connection, everything, connection.deadline(None))
    return Cut(connection, before, ends, after)
