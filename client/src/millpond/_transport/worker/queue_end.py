"""Where the topics of a worker end when it starts: there a new group begins, or the worker stops."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from millpond._core.cluster_view import TopicView
from millpond._core.queue_lanes import lanes, topics_of
from millpond._core.worker.desk import Desk
from millpond._transport.admin import work
from millpond._transport.admin.ends import find_ends
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.connection import Connection
from millpond._transport.worker.streams import QUEUES
from millpond.v1 import queues_pb2 as pb
from millpond.wire.errors import MillpondError

LOOK_S: Final = 0.05
"""Between two questions to a leader, at first."""
LOOK_S_MAX: Final = 1.0
ASK_S: Final = 5.0
"""For a leader to answer."""


class QueueEnd:
    """The ends of all partitions that have something. `offsets` are by topic id and partition."""

    def __init__(self, connection: Connection, group: str, offsets: Mapping[tuple[bytes, int], int]) -> None:
        self.offsets = offsets
        self._connection = connection
        self._group = group

    async def reached(self) -> None:
        """Until all messages before the end are settled, or wait for a retry."""
        left = {partition: end for partition, end in self.offsets.items() if end}
        pause = LOOK_S
        while left:
            count = len(left)
            for partition, end in list(left.items()):
                if await self._is_reached(*partition, end):
                    del left[partition]
            pause = LOOK_S if len(left) < count else min(LOOK_S_MAX, 1.5 * pause)
            if left:
                await asyncio.sleep(pause)

    async def _is_reached(self, topic_id: bytes, partition: int, end: int) -> bool:
        connection = self._connection
        topic = next((topic for topic in connection.view.topics.values() if topic.topic_id == topic_id), None)
        if topic is None:
            return True  # it was deleted
        leader = connection.view.leader(topic.name, partition)
        if leader is None:
            return False
        request = pb.DescribeWorkRequest(group=self._group, topic_id=topic_id, partition=partition, end=end)
        try:
            answer = await connection.link(leader.id).call(QUEUES, "Describe", request, ASK_S)
        except MillpondError as error:
            if error.retriable or error.refresh_metadata:
                return False
            raise
        return not (answer.ready or answer.leased)


async def queue_end(
    connection: Connection, group: str, topics: Sequence[str], desk: Desk, *, stops: bool
) -> QueueEnd:
    """Ask the leaders where the topics and their companions end now. A worker that `stops` there waits for
    open transactions.
    """
    known = connection.view.topics
    found = [known[name] for lane in desk.lanes for name in topics_of(topics, lane.priority, known)]
    answers = await (find_ends if stops else list_offsets)(
        connection, _questions(found), connection.deadline(None)
    )
    offsets = {
        (known[key.topic].topic_id, key.partition): each.high_watermark for key, each in answers.items()
    }
    return QueueEnd(connection, group, offsets)


async def begin_at_end(connection: Connection, group: str, topics: Sequence[str]) -> bool:
    """Let the group begin at the end of those topics that it has never been on, with all priorities (rule
    Q11). False: some brokers are too old for that, and have to be told where to begin when the worker comes.
    """
    deadline, is_done = connection.deadline(None), True
    await catch_up(connection, deadline)
    for name in topics:
        known = connection.view.topics
        found = [known[lane] for lane in lanes(name, known) if lane in known]
        # The ends come first: they then lie before all that is sent after another worker has begun.
        answers = await list_offsets(connection, _questions(found), deadline)
        ends = {key: answer.high_watermark for key, answer in answers.items()}
        states = (await work.describe(connection, group, dict.fromkeys(ends, 0), deadline)).values()
        if not any(state.begun for state in states):
            await work.begin(connection, group, ends, deadline)
            is_done = is_done and all(state.HasField("begun") for state in states)
    return is_done


def _questions(topics: Sequence[TopicView]) -> list[OffsetQuestion]:
    return [OffsetQuestion(topic, number) for topic in topics for number in range(len(topic.partitions))]
