"""A reader over a fetcher of two partitions, and a group member's share of them."""

from __future__ import annotations

from collections.abc import Sequence

from millpond._core.consumer.assignment import Assignment, InHand
from millpond._core.consumer.cursor import FetchedPart
from millpond._core.consumer.fetch_buffer import FetchedDivergence, FetchedGap
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.reader import RecordReader
from millpond._core.consumer.record_batch import Reading
from millpond.wire.records.record import TopicPartition
from tests.support.fakes.leader import TOPIC_ID, cluster, placed


class Table:
    """A hand over a fetcher of partitions 0 and 1, and what it was dealt."""

    def __init__(self, reading: Reading = Reading(), stop_at: int | None = None) -> None:  # noqa: B008 - immutable
        self.gaps: list[FetchedGap] = []
        self.divergences: list[FetchedDivergence] = []
        self.fetcher = Fetcher(buffer_bytes=1 << 20, on_gap="warn", jitter=lambda: 0.0)
        self.cursors = [
            self.fetcher.add(TopicPartition("t", partition), TOPIC_ID, 0, stop_at=stop_at)
            for partition in (0, 1)
        ]
        (self.session,) = self.fetcher.plan(cluster(1, 1), 0.0)
        self.hand: RecordReader[object, object] = RecordReader(
            self.fetcher, reading, self.gaps.append, self.divergences.append
        )

    def deal(self, partition: int, offset: int, values: Sequence[bytes], log_start: int = 0) -> None:
        batch = placed(values, offset)
        end = batch.header.next_offset
        part = FetchedPart(partition + 1, bytes(batch.data), end, log_start, None)
        self.fetcher.received(self.session, [part], 0.0)

    def take_record(self) -> object:
        if self.hand.at >= len(self.hand.records):
            assert self.hand.load(0.0)
        self.hand.at += 1
        return self.hand.records[self.hand.at - 1].value

    @property
    def positions(self) -> list[int]:
        return [self.hand.position(cursor) for cursor in self.cursors]


class Consumer:
    """A share of partitions 0 and 1, and what it commits and releases."""

    group = "g"

    def __init__(self, reading=Reading()):  # noqa: B008 - immutable
        self.table = Table(reading)
        self.committed = {}
        self.released = []
        self.interruptions = 0
        self.assignment = Assignment(self, self.table.fetcher, self.table.hand, self._interrupt)
        for partition, cursor in enumerate(self.table.cursors):
            self.assignment.begin((TOPIC_ID, partition), cursor)

    def _interrupt(self):
        self.interruptions += 1

    def commit(self, offsets, _told, *, may_wait):
        self.committed |= {partition: position.next_offset for (_, partition), position in offsets.items()}

    def release(self, partitions):
        self.released += [partition for _, partition in partitions]

    def take(self):
        """As a program does that iterates."""
        self.assignment.asked()
        value = self.table.take_record()
        self.assignment.touch()
        self.assignment.handed_out(InHand.RECORD)
        return value

    def commits(self):
        self.assignment.commit_finished(lambda _: None, may_wait=True)
        return self.committed

    def revoke(self, partition):
        self.assignment.revoke([(TOPIC_ID, partition)])
        return [number for _, number in self.assignment.free]
