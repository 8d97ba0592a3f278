"""Finds the offsets at which a group member starts to read its newly assigned partitions.

These are the group's committed offsets. Without one, the consumer's `start` applies: the partition's leader
resolves it to an offset, so that it can be committed (rule G10). Each assignment needs a call of
`Beginnings.find`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Final, NamedTuple

from millpond._core.cluster_view import ClusterView
from millpond._core.consumer.member import Partition, Position
from millpond._core.consumer.subscription import Start, start_in
from millpond._core.mistaken_times import time_resembling
from millpond._transport.admin.offsets import (
    OffsetAnswer,
    OffsetQuestion,
    ask_leaders,
    list_offsets,
    warn_if_expired,
)
from millpond._transport.connection.connection import Connection
from millpond.wire.errors import InvalidRequest, MillpondError, UnknownTopic
from millpond.wire.records.record import TopicPartition
from millpond.wire.timestamps import milliseconds

ATTEMPT_SECONDS: Final = 5.0
"""How long leaders are asked before the failure is logged."""
PAUSE_SECONDS: Final = 0.5
"""The pause after a failed search, and the longest wait for new metadata between two checks."""
BOUNDS_SECONDS: Final = 2.0
"""How long leaders are asked where their logs begin. The time is short, so that an unreachable leader does
not keep the other partitions waiting.
"""
AGAIN_SECONDS: Final = 0.1
"""The pause between two such requests."""

_log: Final = logging.getLogger("millpond")


class Beginning(NamedTuple):
    """The position at which a group member starts to read one partition."""

    key: TopicPartition
    position: Position
    is_floating: bool
    """Whether to start wherever the log begins, if that is after `position`; see `Cursor.floating`."""
    is_known: bool
    """Whether `position` may be committed: it was committed before, or its leader has said that it is not
    past the end of the log.
    """
    is_compacted: bool


class Beginnings:
    """Finds the start positions of newly assigned partitions.

    `holds` says whether a partition is still this member's. `fail` is called with an error that has lasted
    for `trouble_timeout` seconds, and again after each further such time.
    """

    def __init__(
        self,
        connection: Connection,
        start: Start,
        *,
        trouble_timeout: float,
        holds: Callable[[Partition], bool],
        fail: Callable[[MillpondError], None],
    ) -> None:
        self.partitions: dict[bytes, int] = {}
        """By topic id, how many partitions each topic had when the consumer was opened."""
        self._connection = connection
        self._start = start
        self._trouble_timeout = trouble_timeout
        self._holds = holds
        self._fail = fail

    async def find(self, committed: Mapping[Partition, Position | None]) -> dict[Partition, Beginning]:
        """Return each partition's start position, except in deleted topics. Retries without a limit."""
        since = self._connection.loop.time()
        is_logged = False
        while True:
            try:
                return await self._find(committed)
            except UnknownTopic:
                pass  # a topic was deleted just now; the next attempt leaves it out
            except MillpondError as error:
                if not is_logged:
                    _log.warning("%s; reading waits until this is resolved", error)
                    is_logged = True
                now = self._connection.loop.time()
                if now - since >= self._trouble_timeout:
                    since = now
                    self._fail(error)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _find(self, committed: Mapping[Partition, Position | None]) -> dict[Partition, Beginning]:
        keys = await self._resolve_topic_names(committed)
        committed = await self._without_foreign_epochs(committed, keys)
        view = self._connection.view
        keys = {partition: key for partition, key in keys.items() if key.topic in view.topics}
        from_start_option = {
            partition: key
            for partition, key in keys.items()
            if committed[partition] is None and self._existed_at_opening(partition)
        }
        answers = await self._list_start_offsets(view, from_start_option)
        # The other partitions without a position can be read without their leader's answer. It is only needed
        # to commit where they begin.
        others = {key for partition, key in keys.items() if committed[partition] is None} - answers.keys()
        answers |= await self._fetch_log_bounds(view, others)
        beginnings = {}
        for partition, key in keys.items():
            position = committed[partition]
            is_floating = False
            answer = answers.get(key)
            is_known = position is not None or answer is not None
            if position is None:
                start = start_in(key, self._start) if partition in from_start_option else "beginning"
                offset = start_offset(start, answer)
                self._check_not_a_time(offset, answer)
                position = Position(offset, None if answer is None else answer.epoch_for(offset))
                is_floating = start == "beginning"
                is_known = answer is not None and position.next_offset <= answer.log_end
            beginnings[partition] = Beginning(
                key, position, is_floating, is_known, view.topics[key.topic].compacted
            )
        return beginnings

    def _check_not_a_time(self, offset: int, answer: OffsetAnswer | None) -> None:
        """Reject a start past the end that looks like a time: the group would skip its backlog."""
        if answer is not None and offset > answer.log_end and (time := time_resembling(offset)):
            reason = f"start={offset} is an offset past the end; to start at {time}, use a datetime"
            self._fail(error := InvalidRequest(reason=reason))
            raise error

    def _existed_at_opening(self, partition: Partition) -> bool:
        """Whether `start` applies to a partition. A newer one is read from its beginning, since all of its
        records came while the group was there to read them.
        """
        topic_id, number = partition
        return number < self.partitions.get(topic_id, 0)

    async def _without_foreign_epochs(
        self, committed: Mapping[Partition, Position | None], keys: Mapping[Partition, TopicPartition]
    ) -> dict[Partition, Position | None]:
        """Return the positions, with each leader epoch replaced that its partition has never had.

        A Kafka client can commit such an epoch, and the leader would refuse that position for ever. An epoch
        may also look foreign only because the client's view is behind. So the leader is asked first, which
        confirms that it still leads (rule 49), and the view is checked again.
        """
        positions = dict(committed)
        topics = self._connection.view.topics
        suspect = {
            partition: key
            for partition, key in keys.items()
            if self._is_ahead_of_view(key, committed[partition])
        }
        if not suspect:
            return positions
        questions = [
            OffsetQuestion(topics[key.topic], key.partition, uncommitted=True) for key in suspect.values()
        ]
        deadline = self._connection.deadline(min(ATTEMPT_SECONDS, self._trouble_timeout))
        answers = await list_offsets(self._connection, questions, deadline)
        for partition, key in suspect.items():
            position = committed[partition]
            if position is not None and self._is_ahead_of_view(key, position):
                epoch = answers[key].epoch_for(position.next_offset)
                positions[partition] = position._replace(leader_epoch=epoch)
        return positions

    def _is_ahead_of_view(self, key: TopicPartition, position: Position | None) -> bool:
        """Whether a position has a later leader epoch than the client has heard of."""
        topic = self._connection.view.topics.get(key.topic)
        if topic is None or key.partition >= len(topic.partitions):
            return False
        epoch = None if position is None else position.leader_epoch
        return epoch is not None and epoch > topic.partitions[key.partition].leader_epoch

    async def _fetch_log_bounds(
        self, view: ClusterView, keys: set[TopicPartition]
    ) -> dict[TopicPartition, OffsetAnswer]:
        """Return the start and end offsets of the partitions whose leaders answer within BOUNDS_SECONDS."""
        connection = self._connection
        bounds = dict[TopicPartition, OffsetAnswer]()
        deadline = connection.deadline(BOUNDS_SECONDS)
        while unanswered := sorted(keys - bounds.keys()):
            questions = {
                key: OffsetQuestion(view.topics[key.topic], key.partition, uncommitted=True)
                for key in unanswered
            }
            answers, error = await ask_leaders(connection, questions, connection.left_s(deadline))
            bounds |= answers
            may_retry = error is not None and error.retriable
            if not may_retry or connection.left_s(deadline) <= AGAIN_SECONDS:
                break
            await asyncio.sleep(AGAIN_SECONDS)
        return bounds

    async def _resolve_topic_names(
        self, partitions: Mapping[Partition, object]
    ) -> dict[Partition, TopicPartition]:
        """Map topic ids to names, waiting for metadata that has them. Deleted topics are left out."""
        while True:
            names = {topic.topic_id: name for name, topic in self._connection.view.topics.items()}
            held = filter(self._holds, partitions)
            if all(topic_id in names for topic_id, _ in held):
                return {
                    (topic_id, number): TopicPartition(names[topic_id], number)
                    for topic_id, number in partitions
                    if topic_id in names
                }
            with suppress(TimeoutError):  # the member may lose the partitions while the view stays the same
                async with asyncio.timeout(PAUSE_SECONDS):
                    await self._connection.changed()

    async def _list_start_offsets(
        self, view: ClusterView, partitions: Mapping[Partition, TopicPartition]
    ) -> dict[TopicPartition, OffsetAnswer]:
        """Ask the leaders for the offsets that `start` means, if it is "end" or a time."""
        if self._start != "end" and not isinstance(self._start, datetime):
            return {}
        timestamp = milliseconds(self._start) if isinstance(self._start, datetime) else None
        questions = [
            OffsetQuestion(view.topics[key.topic], key.partition, timestamp) for key in partitions.values()
        ]
        deadline = self._connection.deadline(min(ATTEMPT_SECONDS, self._trouble_timeout))
        answers = await list_offsets(self._connection, questions, deadline)
        if timestamp is not None:
            warn_if_expired(answers)
        return answers


def start_offset(start: Start, answer: OffsetAnswer | None) -> int:
    """Resolve one partition's `start` to an offset. "end" and a time need the leader's `answer`."""
    if isinstance(start, int):
        return start
    if start == "beginning":
        return 0 if answer is None else answer.log_start
    assert answer is not None, "the leader was asked"
    if start == "end":
        return answer.high_watermark
    return answer.of_time
