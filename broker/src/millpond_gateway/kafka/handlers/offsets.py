"""ListOffsets and OffsetForLeaderEpoch: where logs begin and end, and which offset belongs to a time."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from kio.schema.errors import ErrorCode

import millpond
from millpond import TopicPartition
from millpond.errors import MillpondError
from millpond.gateways import (
    Batch,
    EpochQuestion,
    OffsetAnswer,
    Question,
    ask_offsets,
    batch_reader,
    decode_times,
    epoch_ends,
    find_topic,
    view_of,
)
from millpond_gateway.kafka.calls import DeferredAnswer, KafkaCall
from millpond_gateway.kafka.protocol.errors import NONE, code_of
from millpond_gateway.kafka.protocol.messages import NO_TIME
from millpond_gateway.kafka.protocol.records import is_large

LATEST = -1
EARLIEST = -2
NEWEST = -3
"""The special timestamps of ListOffsets. The last one asks for the record with the greatest timestamp."""
FIND_SECONDS: Final = 2.0
"""How long to ask for a topic that is not known yet."""
ASK_SECONDS: Final = 3.0
"""How long a leader may take to answer. After that, clients ask again."""
READ_SECONDS: Final = 2.0
"""How long reading one record may take, to know its exact time."""
READ_BYTES: Final = 1 << 20
NEWEST_SECONDS: Final = 20.0
"""How long the search for the greatest timestamps may take. It needs dozens of calls; clients wait 30 s."""
TIME_MAX: Final = (1 << 63) - 1
UNCOMMITTED: Final = 0


def _timestamp_at(batch: Batch, offset: int) -> int | None:
    times, offsets = decode_times(batch)
    return times[offsets.index(offset)] if offset in offsets else None


async def _read_timestamps(
    call: KafkaCall, offsets: Mapping[TopicPartition, int], *, is_uncommitted: bool
) -> dict[TopicPartition, int]:
    """Return the timestamps of the records at these offsets, for those that can be read in time."""
    found: dict[TopicPartition, int] = {}
    left = set(offsets)
    client = await call.caller.cluster.client()
    loop = asyncio.get_running_loop()
    until = loop.time() + READ_SECONDS
    reader = batch_reader(client, buffer_bytes=READ_BYTES, is_uncommitted=is_uncommitted)
    try:
        while left and (left_s := until - loop.time()) > 0:
            wanted = {key: (offsets[key], 1) for key in left}
            read = await reader.read(wanted, bytes_min=1, bytes_max=READ_BYTES, wait_s=left_s)
            for key, each in read.items():
                if each.error is not None or each.batches:
                    left.discard(key)  # also if compaction has removed the record meanwhile
                for batch in each.batches:
                    find = partial(_timestamp_at, batch, offsets[key])
                    timestamp = await call.gateway.large.run(find) if is_large(batch) else find()
                    if timestamp is not None:
                        found[key] = timestamp
    finally:
        await reader.close()
    return found


class _Newest(NamedTuple):
    """The first record with the greatest timestamp that a search has seen."""

    offset: int
    timestamp: int
    leader_epoch: int


async def _find_max_timestamps(
    call: KafkaCall, client: millpond.Client, questions: Sequence[Question]
) -> dict[TopicPartition, _Newest | MillpondError | None]:
    """Return each partition's first record with the greatest timestamp, or None if the partition is empty.

    A leader can only name the first record at or after a given time. So this searches for the latest time for
    which there is such a record. It begins with the time of the log's last record, which is usually the
    answer. From there it goes up in growing steps until it finds no record, and then bisects.
    """
    by_key = {TopicPartition(each.topic.name, each.partition): each for each in questions}
    found: dict[TopicPartition, _Newest | MillpondError | None] = {}
    until = asyncio.get_running_loop().time() + NEWEST_SECONDS

    async def ask(times: Mapping[TopicPartition, int]) -> dict[TopicPartition, OffsetAnswer]:
        left_s = until - asyncio.get_running_loop().time()
        asked = [by_key[key]._replace(timestamp=at) for key, at in times.items()]
        answers = await ask_offsets(client, asked, max(left_s, 0.1))
        found.update({key: answer for key, answer in answers.items() if isinstance(answer, MillpondError)})
        return {key: answer for key, answer in answers.items() if isinstance(answer, OffsetAnswer)}

    first = await ask(dict.fromkeys(by_key, 0))
    found.update({key: None for key, answer in first.items() if answer.offset is None})
    best = {
        key: _Newest(answer.offset, 0, answer.epochs.get(answer.offset, -1))
        for key, answer in first.items()
        if answer.offset is not None
    }
    ends = {key: first[key].high_watermark - 1 for key in best}
    last = await _read_timestamps(call, ends, is_uncommitted=any(each.is_uncommitted for each in questions))
    # The search's upper bound in each partition, and the next timestamp to try.
    beyond = dict.fromkeys(best, TIME_MAX)
    tries = {key: last.get(key, int(time.time() * 1000)) for key in best}
    steps = dict.fromkeys(best, 1)
    while tries:
        for key, answer in (await ask(tries)).items():
            if answer.offset is None:
                beyond[key] = tries[key]
            else:
                best[key] = _Newest(answer.offset, tries[key], answer.epochs.get(answer.offset, -1))
        tries = {key: each for key, each in tries.items() if key not in found}
        for key in list(tries):
            low = best[key].timestamp
            high = beyond[key]
            if high - low <= 1:
                found[key] = best[key]
                del tries[key]
            elif high == TIME_MAX:
                tries[key] = min(low + steps[key], TIME_MAX - 1)
                steps[key] *= 16
            else:
                tries[key] = (low + high) // 2
    return found


async def list_offsets(call: KafkaCall) -> Any:
    """ListOffsets: the start or end of each log, or its first record from a time on."""
    return DeferredAnswer(_handle_list_offsets(call))


async def _handle_list_offsets(call: KafkaCall) -> Any:
    request = call.request
    types = call.types
    client = await call.caller.cluster.client()
    is_uncommitted = getattr(request, "isolation_level", UNCOMMITTED) == UNCOMMITTED
    unknown: dict[str, ErrorCode] = {}
    questions: list[Question] = []
    newest: list[Question] = []
    asked = Counter(
        (topic.name, part.partition_index) for topic in request.topics for part in topic.partitions
    )
    for wanted in request.topics:
        try:
            topic = await find_topic(client, wanted.name, FIND_SECONDS)
        except MillpondError as error:
            unknown[wanted.name] = code_of(error)
            continue
        for part in wanted.partitions:
            if 0 <= part.partition_index < len(topic.partitions):
                timestamp = part.timestamp if part.timestamp >= 0 else None
                question = Question(topic, part.partition_index, timestamp, is_uncommitted)
                (newest if part.timestamp == NEWEST else questions).append(question)
    answers = await ask_offsets(client, questions, ASK_SECONDS)
    by_time = {
        key: answer.offset
        for key, answer in answers.items()
        if isinstance(answer, OffsetAnswer) and answer.offset is not None
    }
    times = await _read_timestamps(call, by_time, is_uncommitted=is_uncommitted) if by_time else {}

    latest = await _find_max_timestamps(call, client, newest) if newest else {}

    def answer(topic: str, part: Any) -> Any:
        key = TopicPartition(topic, part.partition_index)
        if asked[key] > 1:  # as in Kafka: the two answers could not be told apart
            return _partition_response(call, part, ErrorCode.invalid_request, None)
        if part.timestamp < NEWEST:  # later versions of the request have more special timestamps
            return _partition_response(call, part, ErrorCode.unsupported_version, None)
        # In version 0, a time asks for the offsets of Kafka's segments.
        if call.version == 0 and part.timestamp not in (EARLIEST, LATEST):
            return _partition_response(call, part, ErrorCode.unsupported_version, None)
        if part.timestamp == NEWEST and key in latest:
            return _max_timestamp_response(call, part, latest[key])
        found = answers.get(key, unknown.get(topic, ErrorCode.unknown_topic_or_partition))
        return _partition_response(call, part, found, times.get(key))

    return types.ListOffsetsResponse(
        throttle_time=NO_TIME,
        topics=tuple(
            types.ListOffsetsTopicResponse(
                name=topic.name, partitions=tuple(answer(topic.name, part) for part in topic.partitions)
            )
            for topic in request.topics
        ),
    )


def _partition_response(
    call: KafkaCall, part: Any, answer: OffsetAnswer | MillpondError | ErrorCode, time: int | None
) -> Any:
    code = NONE
    offset = -1
    timestamp = -1
    if isinstance(answer, ErrorCode):
        code = answer
    elif isinstance(answer, MillpondError):
        code = code_of(answer)
    elif part.timestamp == EARLIEST:
        offset = answer.log_start
    elif part.timestamp == LATEST:
        offset = answer.high_watermark
    elif part.timestamp >= 0 and answer.offset is not None:
        offset = answer.offset
        timestamp = part.timestamp if time is None else time
    return call.types.ListOffsetsPartitionResponse(
        partition_index=part.partition_index,
        error_code=code,
        timestamp=timestamp,
        offset=offset,
        old_style_offsets=(offset,) if code is NONE else (),
        leader_epoch=answer.epochs.get(offset, -1) if isinstance(answer, OffsetAnswer) else -1,
    )


def _max_timestamp_response(call: KafkaCall, part: Any, found: _Newest | MillpondError | None) -> Any:
    offset, timestamp, leader_epoch = found if isinstance(found, _Newest) else (-1, -1, -1)
    return call.types.ListOffsetsPartitionResponse(
        partition_index=part.partition_index,
        error_code=code_of(found) if isinstance(found, MillpondError) else NONE,
        timestamp=timestamp,
        offset=offset,
        leader_epoch=leader_epoch,
    )


async def offset_for_leader_epoch(call: KafkaCall) -> Any:
    """OffsetForLeaderEpoch: where an earlier leader's records end. Records read beyond that were lost."""
    request = call.request
    types = call.types
    client = await call.caller.cluster.client()
    known = view_of(client).topics
    questions = [
        EpochQuestion(known[topic.topic], part.partition, part.leader_epoch)
        for topic in request.topics
        if topic.topic in known
        for part in topic.partitions
        if 0 <= part.partition < len(known[topic.topic].partitions)
    ]
    ends = await epoch_ends(client, questions, ASK_SECONDS)

    def answer(topic: str, part: Any) -> Any:
        end = ends.get(TopicPartition(topic, part.partition))
        if isinstance(end, int) and part.leader_epoch < 0:
            end = -1  # the client has named no epoch, so there is no end
        code = ErrorCode.unknown_topic_or_partition
        if end is not None:
            code = code_of(end) if isinstance(end, MillpondError) else NONE
        is_known = isinstance(end, int)
        return types.EpochEndOffset(
            error_code=code,
            partition=part.partition,
            leader_epoch=part.leader_epoch if is_known else -1,
            end_offset=end if is_known else -1,
        )

    return types.OffsetForLeaderEpochResponse(
        throttle_time=NO_TIME,
        topics=tuple(
            types.OffsetForLeaderTopicResult(
                topic=topic.topic, partitions=tuple(answer(topic.topic, part) for part in topic.partitions)
            )
            for topic in request.topics
        ),
    )
