"""Asks leaders where the records of an earlier leader epoch end, which lets readers detect lost records
(rule 3).

There is no call of its own for this. It starts a fetch with that epoch at an offset that no log reaches, and
the leader answers with the offset at which the logs diverge.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from millpond._core.cluster_view import TopicView
from millpond._transport.admin.offsets import check_partition
from millpond._transport.connection.channel import WRITE_ERRORS, Link
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.stream_pump import half_close, read_response
from millpond._transport.consumer.stream import FETCH
from millpond.v1 import fetch_pb2 as pb
from millpond.wire.errors import MillpondError, NotLeader, OffsetOutOfRange, OperationTimeout
from millpond.wire.records.record import TopicPartition

_BEYOND: Final = 1 << 62
"""An offset past the end of any log."""
_ATTEMPT_SECONDS: Final = 3.0
"""How long `epoch_end` waits for one leader. By then the partition may have another."""
_PAUSE_SECONDS: Final = 0.1


class EpochQuestion(NamedTuple):
    """A query for the end offset of this leader epoch, or of the latest one before it."""

    topic: TopicView
    partition: int
    leader_epoch: int


async def epoch_ends(
    connection: Connection, questions: Sequence[EpochQuestion], timeout: float
) -> dict[TopicPartition, int | MillpondError]:
    """Return the end offset of the requested leader epoch for each partition, or an error."""
    by_leader: dict[int, list[EpochQuestion]] = {}
    answers: dict[TopicPartition, int | MillpondError] = {}
    for each in questions:
        leader = connection.view.leader(each.topic.name, each.partition)
        if leader is None:
            key = TopicPartition(each.topic.name, each.partition)
            answers[key] = NotLeader(topic=each.topic.name, partition=each.partition)
        else:
            by_leader.setdefault(leader.id, []).append(each)
    results = await asyncio.gather(
        *(_ask_leader(connection, broker, some, timeout) for broker, some in by_leader.items())
    )
    for result in results:
        answers |= result
    return answers


async def epoch_end(connection: Connection, key: TopicPartition, leader_epoch: int) -> int:
    """Ask for the end of one epoch until a leader answers. Raises the last error at the deadline."""
    deadline = connection.deadline(None)
    now = asyncio.get_running_loop().time
    while True:
        topic = await connection.topic(key.topic, deadline)
        check_partition(topic, key.partition)
        question = EpochQuestion(topic, key.partition, leader_epoch)
        answer = (await epoch_ends(connection, [question], _ATTEMPT_SECONDS))[key]
        if isinstance(answer, int):
            return answer
        may_pass = answer.retriable or answer.refresh_metadata
        if not may_pass or deadline.expired(now()):
            raise answer
        await asyncio.sleep(_PAUSE_SECONDS)


async def _ask_leader(
    connection: Connection, broker: int, questions: Sequence[EpochQuestion], timeout: float
) -> Mapping[TopicPartition, int | MillpondError]:
    waiting = {
        handle: TopicPartition(each.topic.name, each.partition) for handle, each in enumerate(questions, 1)
    }
    answers: dict[TopicPartition, int | MillpondError] = {}
    reason: MillpondError = OperationTimeout(what="Fetch", timeout=timeout)
    try:
        link = connection.link(broker)
        call = link.stream(FETCH, "Fetch")
        try:
            async with asyncio.timeout(timeout):
                with contextlib.suppress(*WRITE_ERRORS):  # the next read says why
                    await call.write(_build_fetch_request(questions))
                await _read_answers(call, link, waiting, answers)
        finally:
            await half_close(call)
    except MillpondError as error:
        reason = error
    except TimeoutError:
        pass
    return answers | dict.fromkeys(waiting.values(), reason)


def _build_fetch_request(questions: Sequence[EpochQuestion]) -> pb.FetchRequest:
    return pb.FetchRequest(
        credit_bytes=1,  # a log without epochs is fetched as usual, and answers OffsetOutOfRange
        start=[
            pb.FetchStart(
                handle=handle,
                topic_id=each.topic.topic_id,
                partition=each.partition,
                offset=_BEYOND,
                leader_epoch=each.leader_epoch,
            )
            for handle, each in enumerate(questions, 1)
        ],
    )


async def _read_answers(
    call: Any,
    link: Link,
    waiting: dict[int, TopicPartition],
    answers: dict[TopicPartition, int | MillpondError],
) -> None:
    """Read responses, and move each answered partition from `waiting` to `answers`."""
    while waiting:
        response = await read_response(call, link, "Fetch")
        for part in response.fetched:
            key = waiting.pop(part.handle, None)
            if key is None:
                continue
            if part.HasField("diverged_at"):
                answers[key] = part.diverged_at
            else:
                refusal = error_of(part.error)
                answers[key] = refusal.log_end if isinstance(refusal, OffsetOutOfRange) else refusal
