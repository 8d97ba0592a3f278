"""Detects when a group has read up to the end offsets of a member with `stop` (rules 24 and 61).

A member finishes only when the whole group has. Once it has read its own partitions, it polls the group's
committed offsets until the other partitions are read too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.consumer.assignment import Assignment
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.member import Member, Partition, Position
from millpond._core.consumer.reader import RecordReader
from millpond._core.consumer.subscription import Offsets, Stop
from millpond._transport.admin.ends import stop_offsets
from millpond._transport.admin.offsets import OffsetQuestion, ask_leaders
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import ATTEMPT_SECONDS
from millpond._transport.consumer.whole_ends import Ask, find_whole_ends
from millpond.wire.errors import MillpondError
from millpond.wire.records.record import TopicPartition

POLL_SECONDS: Final = 0.1
"""The interval of checks whether the other members have also reached the end."""
ANSWER_SECONDS: Final = 1.0
"""How long to wait for the coordinator, which does not answer if the stream breaks."""


class _EmptyRange(NamedTuple):
    """Offsets without a record to read, such as markers, that follow a group's committed offset."""

    committed: int
    end: int


class GroupEnd:
    """Tracks whether a group has reached the end offsets. `changed` wakes the consumer."""

    def __init__(
        self,
        connection: Connection,
        member: Member,
        assignment: Assignment,
        record_reader: RecordReader[Any, Any],
        fetcher: Fetcher,
        *,
        ask: Ask,
        changed: Callable[[], None],
    ) -> None:
        self._is_reached = False
        self.stops: dict[Partition, int] = {}
        """The offset at which reading stops, for each partition that has something to read."""
        self._ends_moved_at_search = 0
        """`Fetcher.ends_moved` when the search for `stops` began. If that has changed since, compaction has
        moved an end, and the stops have to be found again.
        """
        self._fetcher = fetcher
        self._ask = ask
        self._connection = connection
        self._member = member
        self._assignment = assignment
        self._record_reader = record_reader
        self._changed = changed
        self._questions: dict[Partition, OffsetQuestion] = {}
        self._committed: Mapping[Partition, Position] | None = None
        self._empty: dict[Partition, _EmptyRange] = {}
        """By partition: how far no record is known to follow the group's committed offset."""

    @property
    def is_reached(self) -> bool:
        """Whether this member has read its partitions to the end, and others have committed the rest."""
        return self._is_reached and self._ends_moved_at_search == self._fetcher.ends_moved

    async def find(self, stop: Stop | Offsets, deadline: Deadline) -> None:
        """Find where each partition stops, and raise the limits of the cursors to there. Raises as
        `find_ends`.
        """
        ends_moved = self._fetcher.ends_moved
        questions, whole_ends = await find_whole_ends(self._connection, self._ask, deadline)
        ends = whole_ends.to_resume_from()
        stops = await stop_offsets(self._connection, questions.values(), ends, stop, deadline)
        if self._fetcher.cursors and not self._record_reader.finished:
            # Batches that were fetched meanwhile are cut at the earlier stops. `watch` searches again once
            # they are read.
            return
        # All records before a stop may be deleted. Reading must still begin, so that `on_gap` applies.
        stops = {key: offset for key, offset in stops.items() if offset}
        for key, offset in stops.items():
            partition = questions[key].topic.topic_id, key.partition
            self.stops[partition] = offset
            self._questions[partition] = questions[key]._replace(timestamp=None)
        self._fetcher.stop_later(stops)
        self._ends_moved_at_search = ends_moved
        self._is_reached = False

    async def watch(self) -> None:
        """Keep `is_reached` up to date."""
        while True:
            if not self.is_reached and self._record_reader.finished and self._member.is_joined:
                if self._ends_moved_at_search == self._fetcher.ends_moved:
                    await self._check_others()
                else:
                    await self._move_on()
            await asyncio.sleep(POLL_SECONDS)

    def void(self) -> None:
        """Reset `is_reached`, because records may have to be read again."""
        self._is_reached = False

    async def _move_on(self) -> None:
        """Find later ends for all partitions, since an end that compaction has moved may divide a
        transaction.
        """
        try:
            await self.find("end", self._connection.deadline(None))
        except MillpondError as error:
            self._fetcher.fail(error)
        self._changed()

    async def _check_others(self) -> None:
        """Set `is_reached` if the group has finished all partitions that this member does not read."""
        others = [partition for partition in self.stops if not self._is_read_here(partition)]
        done = await self._fully_read_partitions(others) if others else set()
        if not self._record_reader.finished:
            return
        if all(self._is_read_here(partition) or partition in done for partition in self.stops):
            self._is_reached = True
            self._changed()

    def _is_read_here(self, partition: Partition) -> bool:
        """A revoked partition is no longer fetched, so its end was not reached here."""
        cursor = self._assignment.reading.get(partition)
        return cursor is not None and self._fetcher.cursors.get(cursor.key) is cursor

    async def _fully_read_partitions(self, partitions: list[Partition]) -> set[Partition]:
        """Return those of the partitions in which the group has no record left before the stop.

        A committed offset may stay below the stop for good, if only markers follow it. So the leaders are
        asked where the next record is.
        """
        committed = await self._fetch_committed_offsets(partitions)
        if committed is None:
            return set()
        for partition in partitions:
            offset = committed[partition].next_offset if partition in committed else 0
            if partition not in self._empty or self._empty[partition].committed != offset:
                self._empty[partition] = _EmptyRange(offset, offset)
        unfinished: dict[TopicPartition, Partition] = {}
        for partition in partitions:
            if self._empty[partition].end < self.stops[partition]:
                _, number = partition
                unfinished[TopicPartition(self._questions[partition].topic.name, number)] = partition
        questions = {
            key: self._questions[partition]._replace(next_offset=self._empty[partition].end)
            for key, partition in unfinished.items()
        }
        answers, _error = await ask_leaders(self._connection, questions, ATTEMPT_SECONDS)
        for key, log in answers.items():
            partition = unfinished[key]
            # A log that ends before the stop has lost the records in between.
            self.stops[partition] = min(self.stops[partition], log.log_end)
            offset, empty_to = self._empty[partition]
            self._empty[partition] = _EmptyRange(offset, max(empty_to, log.next_record or 0))
        return {partition for partition in partitions if self._empty[partition].end >= self.stops[partition]}

    async def _fetch_committed_offsets(
        self, partitions: list[Partition]
    ) -> Mapping[Partition, Position] | None:
        """Return the group's committed offsets, or None if the coordinator does not answer in time."""
        answered = asyncio.Event()

        def take(committed: Mapping[Partition, Position]) -> None:
            self._committed = committed
            answered.set()

        self._member.ask(partitions, take)
        self._changed()
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_SECONDS):
                await answered.wait()
        committed = self._committed
        self._committed = None
        return committed
