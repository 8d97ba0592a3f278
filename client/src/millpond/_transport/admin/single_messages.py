"""Calls about one message of a queue, which is found by its key (rules Q14 and Q15)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final

from millpond._core.admin.found_records import epoch_of, with_epoch
from millpond._core.backoff import Deadline
from millpond._core.queue_messages import (
    Cancellation,
    MessageState,
    MessageStatus,
    cancellation_of,
    newest,
    with_letter,
)
from millpond._core.queue_topics import dead_letter, dead_letters, tiers
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.admin.work import (
    ask_leaders,
    describe,
    queue_request_fields,
)
from millpond._transport.connection.connection import Connection
from millpond.v1 import queues_pb2 as pb
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.records.batch import decode_batch, parse_batch
from millpond.wire.records.record import Record, TopicPartition

DOUBT_SECONDS: Final = 0.2
"""The pause before a cancellation is repeated, while a new leader does not know who holds the message
(rule Q3).
"""
WAIT_SECONDS_MAX: Final = 1.0
"""How long one request waits for the holder of a cancelled message, well within an attempt's time limit."""

_STATES: Final[Mapping[int, MessageState]] = {
    pb.WORK_STATE_READY: "ready",
    pb.WORK_STATE_LEASED: "leased",
    pb.WORK_STATE_WAITING: "waiting",
    pb.WORK_STATE_DEAD: "dead",
    pb.WORK_STATE_SETTLED: "settled",
}


async def find(
    connection: Connection, topic: str, group: str, key: bytes, deadline: Deadline
) -> MessageStatus | None:
    """Return the newest message with this key, in any priority or among the dead letters.

    The dead-letter topics are asked last. A dead letter is produced before its message is settled (rule Q9),
    so in this order a message that dies meanwhile is not missed.
    """
    await connection.topic(topic, deadline)
    names: list[str] = []
    answers: dict[TopicPartition, pb.FindWorkResponse] = {}
    found = None
    # Ask again if the refreshed view shows another set of priority topics.
    while names != (names := tiers(topic, connection.view.topics)):
        answers = await _ask(connection, names, group, key, deadline)
        found = newest([_status_of(connection, *each) for each in answers.items()])
        if found is not None and found.state not in ("settled", "dead"):
            return found
        # The first message of a priority may have just created its topic.
        await catch_up(connection, deadline)
        await connection.topic(topic, deadline)
    # Where a leader says that there are dead letters, wait until the view has their topic.
    expected = {place.topic + DEAD_LETTERS for place, answer in answers.items() if answer.has_letters}
    await connection.until(lambda view: expected <= view.topics.keys(), deadline, "waiting for metadata")
    answers = await _ask(connection, dead_letters(topic, connection.view.topics), group, key, deadline)
    return with_letter(found, [_status_of(connection, *each) for each in answers.items()])


async def count_ahead(
    connection: Connection, topic: str, group: str, record: Record[bytes | None, bytes | None]
) -> tuple[int, int]:
    """Count the ready and the leased messages that are more urgent than this one, or as urgent and older."""
    known = connection.view.topics
    deadline = connection.deadline(None)
    names = tiers(topic, known)
    own = TopicPartition(record.topic, record.partition)
    tier = record.topic if record.topic in names else record.topic.removesuffix(DEAD_LETTERS)
    urgent = names[: names.index(tier) + 1] if tier in names else names
    ends: dict[TopicPartition, int | None] = {
        TopicPartition(name, number): None for name in urgent for number in range(len(known[name].partitions))
    }
    questions = [
        OffsetQuestion(known[tier], it.partition, record.timestamp) for it in ends if it.topic == tier
    ]
    ends |= {key: it.of_time for key, it in (await list_offsets(connection, questions, deadline)).items()}
    answers = (await describe(connection, group, ends | {own: record.offset}, deadline)).values()
    return sum(each.ready for each in answers), sum(each.leased for each in answers)


async def cancel(
    connection: Connection, topic: str, group: str, key: bytes, *, wait_s: float, deadline: Deadline
) -> Cancellation | None:
    """Cancel the newest message with this key, and wait up to `wait_s` for its holder to stop."""
    found = await find(connection, topic, group, key, deadline)
    until = connection.loop.time() + wait_s
    is_cancelled = False
    while found is not None:
        place = TopicPartition(*found.record[:2])
        left_s = min(until - connection.loop.time(), connection.left_s(deadline) - WAIT_SECONDS_MAX)
        request = pb.CancelWorkRequest(
            **queue_request_fields(connection, group, place),
            offset=found.record.offset,
            leader_epoch=epoch_of(found.record),
            wait_ms=round(1000 * max(0.0, min(left_s, WAIT_SECONDS_MAX))),
        )
        answer = (await ask_leaders(connection, "Cancel", {place: request}, deadline))[place]
        state = _STATES[answer.state]
        is_cancelled = is_cancelled or answer.cancelled
        if state == "ready" and connection.left_s(deadline) > WAIT_SECONDS_MAX:
            await asyncio.sleep(DOUBT_SECONDS)  # a new leader waits for the workers of the last one
        elif state == "settled" and not is_cancelled and found.state != "settled":
            found = await find(connection, topic, group, key, deadline)  # it may be a dead letter by now
        elif state != "leased" or left_s <= WAIT_SECONDS_MAX:
            return cancellation_of(state, is_cancelled=is_cancelled, never_ran=answer.never_ran)
    return None


async def cancel_unheld(
    connection: Connection,
    group: str,
    offsets: Mapping[TopicPartition, Mapping[int, bytes]],
    deadline: Deadline,
) -> dict[TopicPartition, Mapping[int, bool]]:
    """Cancel those of these messages that no worker holds. Return the cancelled offsets by partition, each
    with whether its message never ran.

    `offsets` maps each offset to the key that its message must have. A message that is missing from the
    result may be cancelled all the same, by an attempt whose answer was lost.
    """
    requests = {}
    for place, some in offsets.items():
        await connection.topic(place.topic, deadline)
        fields = queue_request_fields(connection, group, place)
        requests[place] = pb.CancelWorkRequest(**fields, offsets=list(some), keys=list(some.values()))
    answers = await ask_leaders(connection, "Cancel", requests, deadline)
    return {place: answer.settled for place, answer in answers.items()}


async def _ask(
    connection: Connection, topics: Iterable[str], group: str, key: bytes, deadline: Deadline
) -> dict[TopicPartition, pb.FindWorkResponse]:
    """Ask all partitions, since a producer may have chosen any. Return the answers that have a message."""
    known = connection.view.topics
    places = [TopicPartition(name, each) for name in topics for each in range(len(known[name].partitions))]
    requests = {
        place: pb.FindWorkRequest(**queue_request_fields(connection, group, place), key=key)
        for place in places
    }
    answers = await ask_leaders(connection, "Find", requests, deadline)
    return {place: answer for place, answer in answers.items() if answer.state}


def _status_of(connection: Connection, place: TopicPartition, answer: pb.FindWorkResponse) -> MessageStatus:
    listed = answer.message
    state = _STATES[answer.state]
    (stored,) = decode_batch(parse_batch(answer.batches)).records(*place)
    record = Record(*place, listed.offset, stored.timestamp, stored.key, stored.value, stored.headers)
    attempts = listed.failures
    reason = listed.reason
    letter = (
        dead_letter(record, connection.view.full_name("")) if place.topic.endswith(DEAD_LETTERS) else None
    )
    if letter is not None and state == "dead":
        attempts = letter.attempts
        reason = letter.reason
    return MessageStatus(
        id=f"{place.topic}-{place.partition}-{listed.offset}" if letter is None else letter.id,
        state=state,
        attempts=attempts,
        reason=reason,
        due=listed.due_ms or None,
        worker=listed.worker_id,
        record=with_epoch(record, listed.leader_epoch),
        has_begun=answer.begun,
        is_parked=answer.parked,
        is_cancelled=answer.cancelled,
    )
