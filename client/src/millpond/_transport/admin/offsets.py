"""Requests for the offsets at the start, the end and a given time of logs, sent to the partition leaders.

`list_offsets` retries until every partition has an answer, and `ask_leaders` asks once.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import TopicView
from millpond._core.consumer.time_range import expired_warning
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.retry import ATTEMPT_SECONDS, Answers, Retry, ask_each_leader
from millpond.v1 import offsets_pb2
from millpond.wire.errors import (
    ClusterUnavailable,
    MillpondError,
    OffsetOutOfRange,
    OperationTimeout,
    UnknownPartition,
)
from millpond.wire.records.record import TopicPartition

OFFSETS: Final = offsets_pb2.DESCRIPTOR.services_by_name["OffsetService"]
_log: Final = logging.getLogger("millpond")

EPOCHS_SECONDS: Final = 1.0
"""How long `epochs_for` waits for a partition's leader. It is short, because the commit of offsets that wants
the epochs can do without them, and needs only the group's coordinator.
"""


class OffsetQuestion(NamedTuple):
    """A query for the offsets of one partition. Each optional field asks for more."""

    topic: TopicView
    partition: int
    timestamp: int | None = None
    """Ask for the first record from this time on, in ms since 1970."""
    next_offset: int | None = None
    """Ask for the lag of a reader at this offset."""
    written: Sequence[int] = ()
    """Ask when the records at these offsets were appended and acknowledged."""
    uncommitted: bool = False
    """Let the answer's `high_watermark` include open transactions. Otherwise it is the last stable offset."""
    with_replicas: bool = False
    """Ask for the log end of each replica."""
    shift: int | None = None
    """Ask for the offset that lies this many records from `next_offset`."""
    with_size: bool = False
    """Ask for the size of the leader's log."""
    leader_epoch: int | None = None
    """The leader epoch that is stored beside `next_offset` (rule 3)."""
    earlier_than: int | None = None
    """Ask where the records from before this time end, in ms since 1970."""


class WrittenTimes(NamedTuple):
    """When a record's batch reached the leader, in ms since 1970, and the ms from then until its append and
    until its acknowledgement.
    """

    received_ms: int
    appended_ms: float
    acknowledged_ms: float


class OffsetAnswer(NamedTuple):
    """A leader's answer to an `OffsetQuestion`: the offsets of one partition's log. Ends are exclusive."""

    log_start: int
    high_watermark: int
    log_end: int
    offset: int | None
    """The offset for the question's `timestamp` or `shift`, if there is one."""
    waiting_ms: int | None = None
    """The age of the first record that the reader at `next_offset` has not read."""
    written: Mapping[int, WrittenTimes] = MappingProxyType({})
    """By offset, the times of the records in the question's `written`, as far as the leader knows them."""
    waiting_records: int | None = None
    """How many records the reader at `next_offset` has not read. None without `next_offset`."""
    last_stable: int = 0
    """The last stable offset: no transaction before it is open."""
    replica_ends: Mapping[int, int] = MappingProxyType({})
    """The log end of each replica by broker id, if `with_replicas` was set."""
    held_records: int = 0
    """The number of records that are unreadable only because an open transaction precedes them."""
    next_record: int | None = None
    """The first offset from `next_offset` on that may have a record: there is none between the two. None if
    it was not asked for.
    """
    size_bytes: int | None = None
    """The size of the leader's log. None without `with_size`."""
    epochs: Mapping[int, int] = MappingProxyType({})
    """The leader epochs at `log_start`, `high_watermark` and `offset`, by offset."""
    diverged_at: int | None = None
    """Where the reader at `next_offset` continues, if the log has lost records that it has read."""
    broker_start: int = 0
    """A random number that is new at each start of the leader."""
    end_of_earlier: int | None = None
    """No record from this offset on is `earlier_than` the question's time. None if it has no such time."""
    records: int | None = None
    """The number of records in the log, including removed ones between them. None without `with_size`."""
    is_estimate: bool = False
    """Whether `records` may include transaction markers."""

    def epoch_for(self, offset: int) -> int | None:
        """Return the leader epoch to store beside an offset (rule 3), or None if the offset is not committed.

        The epoch at the high watermark serves for every offset up to there.
        """
        return self.epochs.get(self.high_watermark) if offset <= self.high_watermark else None

    @property
    def stable_end(self) -> int:
        """The end offset for a reader that sees only committed records."""
        return self.last_stable

    @property
    def of_time(self) -> int:
        """The offset of the given time, or the high watermark if there is no record from that time on."""
        return self.high_watermark if self.offset is None else self.offset


def warn_if_expired(answers: Mapping[TopicPartition, OffsetAnswer]) -> None:
    """Warn if records after the time that the leaders were asked for may have been deleted."""
    if keys := [key for key, log in answers.items() if log.log_start >= log.of_time > 0]:
        _log.warning("%s", expired_warning(keys))


def out_of_range(key: TopicPartition, offset: int, log_start: int, log_end: int) -> OffsetOutOfRange:
    """Return the error for an offset that is outside a partition's log."""
    return OffsetOutOfRange(
        topic=key.topic, partition=key.partition, offset=offset, log_start=log_start, log_end=log_end
    )


def check_within_log(key: TopicPartition, offset: int, log: OffsetAnswer) -> None:
    """Raise OffsetOutOfRange if an offset is past the end of the log."""
    if offset > log.log_end:
        raise out_of_range(key, offset, log.log_start, log.log_end)


def leadership_of(log: OffsetAnswer) -> int | None:
    """Return the start of a leader and its epoch, as one number. While that stays, the log only grows."""
    epoch = log.epoch_for(log.high_watermark)
    return None if epoch is None else log.broker_start << 32 | epoch


def check_partition(topic: TopicView, partition: int) -> None:
    """Raise UnknownPartition unless the topic has this partition."""
    if not 0 <= partition < len(topic.partitions):
        raise UnknownPartition(topic=topic.name, partition=partition, partitions=len(topic.partitions))


async def list_offsets(
    connection: Connection, questions: Iterable[OffsetQuestion], deadline: Deadline
) -> dict[TopicPartition, OffsetAnswer]:
    """Ask the leaders until every question is answered.

    Requests are repeated while leaders move, restart or are unknown. At the deadline the last error is
    raised, or OperationTimeout. Raises UnknownTopic and UnknownPartition if the leaders report them.
    """
    open_questions = {
        TopicPartition(question.topic.name, question.partition): question for question in questions
    }
    answers: dict[TopicPartition, OffsetAnswer] = {}
    retry = Retry(connection, deadline)
    reason: MillpondError | None = None
    while open_questions:
        seconds = retry.seconds
        found, error = await ask_leaders(connection, open_questions, seconds)
        if reason is not None and seconds < ATTEMPT_SECONDS and isinstance(error, OperationTimeout):
            error = reason  # an attempt that the deadline cut short says less than the error before it
        reason = error
        answers |= found
        for answered in found:
            del open_questions[answered]
        if open_questions:
            assert error is not None, "every unanswered question has an error"
            retry.topics = [question.topic for question in open_questions.values()]
            await retry.pause(error)
    return answers


async def ask_leaders(
    connection: Connection, questions: Mapping[TopicPartition, OffsetQuestion], seconds: float
) -> Answers[OffsetAnswer]:
    """Ask each known leader once. Returns the answers, and one of the errors if there were any."""
    return await ask_each_leader(
        connection.view, questions, lambda broker, group: _ask_leader(connection, broker, group, seconds)
    )


async def _ask_leader(
    connection: Connection, broker: int, group: Mapping[TopicPartition, OffsetQuestion], seconds: float
) -> Answers[OffsetAnswer]:
    request = offsets_pb2.ListOffsetsRequest(
        queries=[
            offsets_pb2.OffsetQuery(
                topic_id=question.topic.topic_id,
                partition=question.partition,
                timestamp=question.timestamp,
                next_offset=question.next_offset,
                written=question.written,
                uncommitted=question.uncommitted,
                with_replicas=question.with_replicas,
                shift=question.shift,
                with_size=question.with_size,
                leader_epoch=question.leader_epoch,
                earlier_than=question.earlier_than,
            )
            for question in group.values()
        ]
    )
    try:
        link = connection.link(broker)
        response = await link.call(OFFSETS, "ListOffsets", request, seconds)
    except ClusterUnavailable as error:  # only the leader is unreachable, so name it
        first = next(iter(group))
        return {}, ClusterUnavailable(tried=error.tried, leader_of=f"{first.topic}-{first.partition}")
    answers: dict[TopicPartition, OffsetAnswer] = {}
    failed = None
    for partition, told in zip(group, response.offsets, strict=False):
        if told.HasField("error"):
            failed = error_of(told.error)
        else:
            answers[partition] = OffsetAnswer(
                told.log_start,
                told.high_watermark,
                told.log_end,
                told.offset if told.HasField("offset") else None,
                told.waiting_ms if told.HasField("waiting_ms") else None,
                {
                    offset: WrittenTimes(
                        times.received_ms, times.appended_us / 1000, times.acknowledged_us / 1000
                    )
                    for offset, times in zip(group[partition].written, told.written, strict=False)
                    if times.received_ms
                },
                told.waiting_records if told.HasField("waiting_records") else None,
                told.last_stable,
                dict(told.replica_ends),
                told.held_records,
                told.next_record if told.HasField("next_record") else None,
                told.size_bytes if told.HasField("size_bytes") else None,
                dict(told.epochs),
                told.diverged_at if told.HasField("diverged_at") else None,
                response.broker_start,
                told.end_of_earlier if told.HasField("end_of_earlier") else None,
                told.records if told.HasField("records") else None,
                told.is_estimate,
            )
    return answers, failed


async def epochs_for(
    connection: Connection, offsets: Mapping[TopicPartition, int], deadline: Deadline
) -> dict[TopicPartition, int | None]:
    """Return the leader epoch to store beside each offset, if its leader answers within EPOCHS_SECONDS."""
    topics = connection.view.topics
    questions = {
        key: OffsetQuestion(topics[key.topic], key.partition, uncommitted=True)
        for key in offsets
        if key.topic in topics
    }
    answers, _ = await ask_leaders(
        connection, questions, min(EPOCHS_SECONDS, connection.left_s(deadline) / 2)
    )
    return {key: log.epoch_for(offsets[key]) for key, log in answers.items()}


async def past_the_end(
    connection: Connection, offsets: Mapping[TopicPartition, int], deadline: Deadline
) -> list[OffsetOutOfRange]:
    """Return an error for each offset past the end of its log. Raises as `list_offsets`."""
    questions = [
        OffsetQuestion(await connection.topic(key.topic, deadline), key.partition, uncommitted=True)
        for key in offsets
    ]
    return [
        OffsetOutOfRange(
            topic=key.topic,
            partition=key.partition,
            offset=offsets[key],
            log_start=log.log_start,
            log_end=log.log_end,
        )
        for key, log in (await list_offsets(connection, questions, deadline)).items()
        if offsets[key] > log.log_end
    ]
