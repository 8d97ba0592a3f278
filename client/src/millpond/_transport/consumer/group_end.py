"""Detects when a group has read up to the end offsets of a member with `stop` (rules 24 and 61).

A member finishes only when the whole group has. Once it has read its own partitions, it polls the group's
committed offsets until the other partitions are read too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from millpond._core.backoff import Deadline
from millpond._core.consumer.assignment import Assignment
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.member import Member, Partition
from millpond._core.consumer.reader import RecordReader
from millpond._core.consumer.subscription import Offsets, Stop
from millpond._transport.admin.ends import stop_offsets
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.group_progress import GroupProgress
from millpond._transport.consumer.whole_ends import Ask, find_whole_ends
from millpond.wire.errors import MillpondError

POLL_SECONDS: Final = 0.1
"""The interval of checks whether the other members have also reached the end."""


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
        progress: GroupProgress,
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
        self._progress = progress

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
        """Return those of the partitions in which the group has no record left before the stop."""
        stops = {partition: self.stops[partition] for partition in partitions}
        read_to = await self._progress.read_to(stops)
        self.stops |= stops
        return {partition for partition, offset in read_to.items() if offset >= stops[partition]}
