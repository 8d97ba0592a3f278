"""Finds the end offsets of a worker's topics, for `start="end"` and `stop="end"`.

The worker ends when `QueueEnd.reached` returns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from millpond._core.cluster_view import TopicView
from millpond._core.queue_topics import dead_letters_of, tiers, topics_of
from millpond._core.worker.prefetcher import Prefetcher
from millpond._transport.admin import work
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.whole_ends import Questions, find_whole_ends
from millpond._transport.worker.streams import QUEUES
from millpond.v1 import queues_pb2 as pb
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import Forbidden, MillpondError
from millpond.wire.records.record import TopicPartition

POLL_SECONDS: Final = 0.05
"""The pause between two rounds of questions to the leaders. It grows while no partition finishes."""
POLL_SECONDS_MAX: Final = 1.0
ASK_SECONDS: Final = 5.0
"""How long a leader may take to answer."""
REDRIVEN_SECONDS: Final = 10.0
"""How long to wait for dead letters that are ready, while none of them is leased. They never will be if the
group has workers that name the dead-letter topic itself (rule Q10).
"""


class _UnsettledCounts(NamedTuple):
    ready: int
    leased: int


_NOTHING: Final = _UnsettledCounts(0, 0)


class QueueEnd:
    """The end offsets of a worker's partitions when it started, by topic id and partition.

    `letters`: the dead-letter partitions, which may have redriven messages.
    """

    def __init__(
        self,
        connection: Connection,
        group: str,
        offsets: Mapping[tuple[bytes, int], int],
        letters: Sequence[tuple[bytes, int]],
    ) -> None:
        self.offsets = offsets
        self._letters = letters
        self._connection = connection
        self._group = group

    async def reached(self) -> None:
        """Wait until all messages before the end, and all redriven ones, are settled or await a retry."""
        unfinished = {partition: end for partition, end in self.offsets.items() if end}
        pause_s = POLL_SECONDS
        while unfinished:
            count_before = len(unfinished)
            for partition, end in list(unfinished.items()):
                if await self._count_unsettled(*partition, end) == _NOTHING:
                    del unfinished[partition]
            if len(unfinished) < count_before:
                pause_s = POLL_SECONDS
            else:
                pause_s = min(POLL_SECONDS_MAX, 1.5 * pause_s)
            if unfinished:
                await asyncio.sleep(pause_s)
        # A dead-letter topic may have rights of its own. A worker without them gets nothing from it.
        with suppress(Forbidden):
            await self._wait_for_redriven()

    async def _wait_for_redriven(self) -> None:
        """Wait until no redriven dead letter is ready or leased, or none has moved for REDRIVEN_SECONDS."""
        clock = self._connection.loop.time
        unfinished: dict[tuple[bytes, int], _UnsettledCounts | None] = dict.fromkeys(self._letters)
        pause_s = POLL_SECONDS
        moved_at = clock()
        while unfinished and clock() < moved_at + REDRIVEN_SECONDS:
            counts = {partition: await self._count_unsettled(*partition, None) for partition in unfinished}
            may_be_in_work = any(count is None or count.leased for count in counts.values())
            if counts != unfinished or may_be_in_work:
                moved_at = clock()
            unfinished = {partition: count for partition, count in counts.items() if count != _NOTHING}
            if unfinished:
                await asyncio.sleep(pause_s)
                pause_s = min(POLL_SECONDS_MAX, 1.5 * pause_s)

    async def _count_unsettled(
        self, topic_id: bytes, partition: int, end: int | None
    ) -> _UnsettledCounts | None:
        """Return the numbers of ready and leased messages before `end`, or None if they are unknown."""
        connection = self._connection
        topic = next((topic for topic in connection.view.topics.values() if topic.topic_id == topic_id), None)
        if topic is None:
            return _NOTHING  # it was deleted
        leader = connection.view.leader(topic.name, partition)
        if leader is None:
            return None
        request = pb.DescribeWorkRequest(group=self._group, topic_id=topic_id, partition=partition, end=end)
        try:
            answer = await connection.link(leader.id).call(QUEUES, "Describe", request, ASK_SECONDS)
        except MillpondError as error:
            if error.retriable or error.refresh_metadata:
                return None
            raise
        if end is not None and topic.name.endswith(DEAD_LETTERS) and not answer.begun:
            return None  # dead letters count as ready only once this worker has subscribed (rule Q10)
        return _UnsettledCounts(answer.ready, answer.leased)


async def queue_end(
    connection: Connection, group: str, topics: Sequence[str], prefetcher: Prefetcher
) -> QueueEnd:
    """Create the queues, and ask where the topics and their priorities end now, after open transactions."""

    def ask() -> Questions:
        known = connection.view.topics
        views = [known[name] for tier in prefetcher.tiers for name in topics_of(topics, tier.priority, known)]
        return {
            TopicPartition(question.topic.name, question.partition): question
            for question in _offset_questions(views)
        }

    deadline = connection.deadline(None)
    # With nothing to do, the worker would stop before its subscription has created the queue (rule Q12).
    # Beginning at offset 0 skips no message.
    await work.begin(connection, group, {TopicPartition(topic, 0): 0 for topic in topics}, deadline)
    questions, ends = await find_whole_ends(connection, ask, deadline)
    answers = ends.to_resume_from()
    offsets = {
        (questions[key].topic.topic_id, key.partition): answer.high_watermark
        for key, answer in answers.items()
    }
    known = connection.view.topics
    names = dict.fromkeys(key.topic for key in questions)
    letter_topics = [known[name] for name in dead_letters_of(names, known)]
    letters = [(topic.topic_id, number) for topic in letter_topics for number in range(len(topic.partitions))]
    return QueueEnd(connection, group, offsets, letters)


async def begin_at_end(connection: Connection, group: str, topics: Sequence[str]) -> None:
    """Make the group start at the end of each topic that is new to it, in all priorities (rule Q11)."""
    deadline = connection.deadline(None)
    await catch_up(connection, deadline)
    for name in topics:
        known = connection.view.topics
        priority_topics = [known[tier] for tier in tiers(name, known) if tier in known]
        # Ask for the ends before asking whether the group has begun. If it has not, these ends lie before
        # every message that is sent after another worker has begun.
        answers = await list_offsets(connection, _offset_questions(priority_topics), deadline)
        ends = {key: answer.high_watermark for key, answer in answers.items()}
        states = (await work.describe(connection, group, dict.fromkeys(ends, 0), deadline)).values()
        if not any(state.begun for state in states):
            await work.begin(connection, group, {key: end for key, end in ends.items() if end}, deadline)


def _offset_questions(topics: Sequence[TopicView]) -> list[OffsetQuestion]:
    return [OffsetQuestion(topic, number) for topic in topics for number in range(len(topic.partitions))]
