"""Finds out how far a group has read the partitions of its other members. `group_end` and `parents` ask."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from millpond._core.consumer.member import Member, Offsets, Partition
from millpond._transport.admin.offsets import OffsetQuestion, ask_leaders
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import ATTEMPT_SECONDS
from millpond.wire.records.record import TopicPartition

ANSWER_SECONDS: Final = 1.0
"""How long to wait for the coordinator, which does not answer if the stream breaks."""


class _EmptyRange(NamedTuple):
    """Offsets without a record to read, such as markers, that follow a group's committed offset."""

    committed: int
    end: int


class GroupProgress:
    """A member's view of the group's committed offsets. `changed` wakes the member's stream."""

    def __init__(
        self, connection: Connection, member: Member, changed: Callable[[], None], *, is_uncommitted: bool
    ) -> None:
        self._connection = connection
        self._member = member
        self._changed = changed
        self._is_uncommitted = is_uncommitted
        self._empty: dict[Partition, _EmptyRange] = {}
        """By partition: how far no record is known to follow the group's committed offset."""

    async def read_to(self, stops: dict[Partition, int]) -> dict[Partition, int]:
        """Return the offsets before which the group has no record left. Empty if that is not known now.

        A committed offset may stay below its stop for good, if only markers or skipped records follow it. So
        the leaders are asked where the next record is. A log that ends before its stop has lost the records
        in between: it counts as read to the stop once its end is, and its entry in `stops` is lowered.
        """
        if (offsets := await self._fetch_offsets(list(stops))) is None:
            return {}
        topics = {topic.topic_id: topic for topic in self._connection.view.topics.values()}
        read_to = {}
        questions = {}
        for partition, stop in stops.items():
            committed = offsets.positions[partition].next_offset if partition in offsets.positions else 0
            known = self._empty.get(partition)
            end = known.end if known is not None and known.committed == committed else committed
            while end in offsets.skips.get(partition, ()):
                end += 1
            self._empty[partition] = _EmptyRange(committed, end)
            read_to[partition] = end
            topic_id, number = partition
            if end < stop and (topic := topics.get(topic_id)) is not None:
                questions[TopicPartition(topic.name, number)] = OffsetQuestion(
                    topic, number, next_offset=end, uncommitted=self._is_uncommitted
                )
        answers, _error = await ask_leaders(self._connection, questions, ATTEMPT_SECONDS)
        for key, log in answers.items():
            partition = questions[key].topic.topic_id, key.partition
            end = max(read_to[partition], log.next_record or 0)
            self._empty[partition] = self._empty[partition]._replace(end=end)
            read_to[partition] = end if end < log.log_end else max(end, stops[partition])
            stops[partition] = min(stops[partition], log.log_end)
        return read_to

    async def _fetch_offsets(self, partitions: list[Partition]) -> Offsets | None:
        """Return the group's committed offsets, or None if the coordinator does not answer in time."""
        if not self._member.is_joined:
            return None
        found: list[Offsets] = []
        answered = asyncio.Event()

        def take(offsets: Offsets) -> None:
            found.append(offsets)
            answered.set()

        self._member.ask(partitions, take)
        self._changed()
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_SECONDS):
                await answered.wait()
        return found[0] if found else None
