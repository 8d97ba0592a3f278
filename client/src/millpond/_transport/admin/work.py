"""Calls about the messages of a queue. Each goes to the leader of one partition.

`millpond.admin` counts, lists, purges and redrives with them. The calls that find one message by its key are
in `single_messages`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, Literal, NamedTuple

from millpond._core.admin.found_records import Stored, epoch_of
from millpond._core.backoff import Deadline
from millpond._transport.admin.metadata import catch_up
from millpond._transport.connection.channel import may_have_arrived
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import ATTEMPT_SECONDS, Answers, Retry, leader_of
from millpond.v1 import queues_pb2 as pb
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import (
    ClusterUnavailable,
    MillpondError,
    NotLeader,
    OperationTimeout,
    Outcome,
)
from millpond.wire.ranges import OFFSET_MAX, ranges_of
from millpond.wire.rate_topics import group_in
from millpond.wire.records.record import TopicPartition

QUEUES: Final = pb.DESCRIPTOR.services_by_name["QueueService"]
AT_ONCE: Final = 16
"""The limit on concurrent calls to one broker."""
RANGES_MAX: Final = 5_000
"""The limit on ranges in one request. Brokers accept twice as many."""
PARTITIONS_MAX: Final = 128
"""The brokers' limit on the partitions in one request."""
BATCH_BYTES_MAX: Final = 1 << 20
"""The limit on the size of a request for several partitions. Brokers accept twice as much."""
RETRIED_MAX: Final = 500
"""The brokers' limit on the messages that one request retries."""
LETTER_PAUSES: Final = (0.005, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0)
"""The pauses, in seconds, between the checks of whether a rejected message has its dead letter."""

_BATCHES: Final = {"Describe": pb.DescribeEachRequest, "Find": pb.FindEachRequest}
"""The methods that have a form for several partitions, with its request."""

State = Literal["ready", "leased", "waiting", "dead"]
STATE_NUMBERS: Final = {
    "ready": pb.WORK_STATE_READY,
    "leased": pb.WORK_STATE_LEASED,
    "waiting": pb.WORK_STATE_WAITING,
    "dead": pb.WORK_STATE_DEAD,
    "settled": pb.WORK_STATE_SETTLED,
}
Wait = Literal["retry", "delay", "limit", "operator", "resume", "key"]


class Listed(NamedTuple):
    """A message's delivery state as a broker lists it. `due`: its next attempt in ms since 1970, or 0."""

    offset: int
    failures: int
    reason: str
    due: int
    worker: str
    leader_epoch: int | None = None
    waits_for: Wait | None = None
    """What it waits for, apart from earlier messages."""


def listed_of(message: pb.ListedWork) -> Listed:
    waits: dict[Wait, object] = {
        "operator": message.awaits_operator,
        "resume": message.paused,
        "retry" if message.failures else "delay": message.due_ms,
        "limit": message.limited,
    }
    waits_for = next((name for name, applies in waits.items() if applies), None)
    facts = message.offset, message.failures, message.reason, message.due_ms, message.worker_id
    return Listed(*facts, message.leader_epoch, waits_for)


class Seen(NamedTuple):
    """Where a message was seen, and in which leader epoch if that is known.

    The epoch lets a leader skip the offset if its log has lost that message since (rule 3).
    """

    key: TopicPartition
    offset: int
    leader_epoch: int | None

    @classmethod
    def of(cls, record: Stored) -> Seen:
        """Return where a record was seen."""
        return cls(TopicPartition(record.topic, record.partition), record.offset, epoch_of(record))


async def describe(
    connection: Connection,
    group: str,
    ends: Mapping[TopicPartition, int | None],
    deadline: Deadline,
) -> dict[TopicPartition, pb.DescribeWorkResponse]:
    """Return a group's progress in these partitions, counting the messages before an offset, or all."""
    requests = {
        key: pb.DescribeWorkRequest(**queue_request_fields(connection, group, key), end=end)
        for key, end in ends.items()
    }
    return await ask_leaders(connection, "Describe", requests, deadline)


async def wait_for_letters(
    connection: Connection, group: str, keys: Iterable[TopicPartition], deadline: Deadline
) -> None:
    """Wait until the messages that are dead now in these partitions have their dead letters (rule Q9).

    The wait is short, so that a letter that its topic rejects does not hide the others.
    """
    keys = [key for key in keys if not key.topic.endswith(DEAD_LETTERS)]  # their messages never die
    first = await describe(connection, group, dict.fromkeys(keys, 0), deadline)
    pending = [key for key, counts in first.items() if counts.dead_here]
    for seconds in LETTER_PAUSES:
        if not pending or connection.left_s(deadline) < 4 * seconds:
            break
        await asyncio.sleep(seconds)
        latest = await describe(connection, group, dict.fromkeys(pending, 0), deadline)
        pending = [key for key, counts in latest.items() if counts.dead - counts.dead_here < first[key].dead]
    await catch_up(connection, deadline)  # the first dead letter may have just created its topic


async def list_page(
    connection: Connection,
    group: str,
    key: TopicPartition,
    *,
    state: State,
    start: int,
    limit: int,
    reason: str,
    deadline: Deadline,
) -> list[Listed]:
    """List the messages in this state from offset `start` on. A page shorter than `limit` is the last."""
    request = pb.ListWorkRequest(
        **queue_request_fields(connection, group, key),
        state=STATE_NUMBERS[state],
        after=start - 1 if start else None,
        limit=limit,
        reason=reason,
    )
    answers = await ask_leaders(connection, "List", {key: request}, deadline)
    return [*map(listed_of, answers[key].messages)]


async def wait_for_filter(
    connection: Connection, group: str, keys: Sequence[TopicPartition], deadline: Deadline
) -> None:
    """Wait until a queue's filter has judged the whole backlog of these partitions.

    This lists the messages past the end of each log. A broker answers with a page that is not full only when
    its filter has judged everything.
    """
    past_the_end: dict[str, Any] = {"state": STATE_NUMBERS["ready"], "after": OFFSET_MAX - 1, "limit": 1}
    requests = {
        key: pb.ListWorkRequest(**queue_request_fields(connection, group, key), **past_the_end)
        for key in keys
    }
    await ask_leaders(connection, "List", requests, deadline)


async def change_seen(
    connection: Connection,
    group: str,
    messages: Iterable[Seen],
    deadline: Deadline,
    *,
    reopen: bool,
    spares_redriven: bool = False,
    borrowed_keys: Sequence[bytes] = (),
) -> int:
    """Like `change`, for messages that were seen earlier. Those that the log has lost since are skipped."""
    by_epoch: dict[int | None, dict[TopicPartition, set[int]]] = {}
    for key, offset, leader_epoch in messages:
        by_epoch.setdefault(leader_epoch, {}).setdefault(key, set()).add(offset)
    changed = 0
    for leader_epoch, offsets in by_epoch.items():
        ranges = {key: ranges_of(of_it) for key, of_it in offsets.items()}
        changed += await change(
            connection,
            group,
            ranges,
            deadline,
            reopen=reopen,
            spares_redriven=spares_redriven,
            borrowed_keys=borrowed_keys,
            leader_epoch=leader_epoch,
        )
    return changed


async def change(
    connection: Connection,
    group: str,
    ranges: Mapping[TopicPartition, Sequence[tuple[int, int]]],
    deadline: Deadline,
    *,
    reopen: bool,
    spares_redriven: bool = False,
    replaces_letters: bool = False,
    borrowed_keys: Sequence[bytes] = (),
    leader_epoch: int | None = None,
) -> int:
    """Settle the messages in these offset ranges, or with `reopen` redrive them. Return how many changed.

    `spares_redriven`: do not settle dead letters that were redriven meanwhile. `leader_epoch`: the epoch in
    which the offsets were seen. `replaces_letters`, `borrowed_keys`: as in `ChangeWorkRequest`.
    """
    changed = 0
    waiting = {key: list(parts) for key, parts in ranges.items() if parts}
    while waiting:
        requests = {}
        for key, parts in waiting.items():
            some = [pb.OffsetRange(start=start, end=end) for start, end in parts[:RANGES_MAX]]
            named: dict[str, Any] = {
                "reopen" if reopen else "settle": some,
                "spares_redriven": spares_redriven,
                "replaces_letters": replaces_letters,
                "borrowed_keys": borrowed_keys,
                "leader_epoch": leader_epoch,
            }
            requests[key] = pb.ChangeWorkRequest(**queue_request_fields(connection, group, key), **named)
        answers = await ask_leaders(connection, "Change", requests, deadline)
        changed += sum(answer.reopened if reopen else answer.settled for answer in answers.values())
        waiting = {key: parts[RANGES_MAX:] for key, parts in waiting.items() if parts[RANGES_MAX:]}
    return changed


async def count_reopenable(
    connection: Connection,
    group: str,
    ranges: Mapping[TopicPartition, Sequence[tuple[int, int]]],
    deadline: Deadline,
) -> int | None:
    """Return how many messages `replay` would reopen. None for a dead-letter topic."""
    count = 0
    for first in range(0, max(map(len, ranges.values()), default=0), RANGES_MAX):
        requests = {
            key: pb.DescribeWorkRequest(
                **queue_request_fields(connection, group, key),
                reopen=[pb.OffsetRange(start=start, end=end) for start, end in page],
            )
            for key, parts in ranges.items()
            if (page := parts[first : first + RANGES_MAX])
        }
        for response in (await ask_leaders(connection, "Describe", requests, deadline)).values():
            if not response.HasField("reopenable"):
                return None
            count += response.reopenable
    return count


async def replay(
    connection: Connection,
    group: str,
    ranges: Mapping[TopicPartition, Sequence[tuple[int, int]]],
    deadline: Deadline,
) -> int:
    """Reopen these offset ranges at most once, and return how many messages were reopened.

    If it may have been applied in part, this raises an OperationTimeout that names the failed partitions.
    """
    counts: list[int] = []
    errors: dict[TopicPartition, MillpondError] = {}
    waiting = iter([(key, queue_request_fields(connection, group, key)) for key in ranges])
    timeout_s = connection.left_s(deadline)

    async def reopen() -> None:
        for key, fields in waiting:
            parts = [pb.OffsetRange(start=start, end=end) for start, end in ranges[key] if start < end]
            try:
                for start in range(0, len(parts), RANGES_MAX):
                    request = pb.ChangeWorkRequest(**fields, reopen=parts[start : start + RANGES_MAX])
                    counts.append(await _reopen_once(connection, key, request, deadline))
            except MillpondError as error:
                errors[key] = error

    await asyncio.gather(*(reopen() for _ in range(AT_ONCE)))
    if not errors:
        return sum(counts)
    cause = next(iter(errors.values()))
    if not counts and all(error.outcome is Outcome.NOT_WRITTEN for error in errors.values()):
        raise cause
    names = ", ".join(f"{key.topic}-{key.partition}" for key in sorted(errors))
    reason = (
        f"its outcome is unknown in {names} ({cause}); any other partitions were replayed. Check the queue"
        " before you repeat it, or messages may run twice"
    )
    elapsed_s = timeout_s - connection.left_s(deadline)
    raise OperationTimeout(what="the replay", timeout=elapsed_s, reason=reason, retriable=False) from cause


async def _reopen_once(
    connection: Connection, key: TopicPartition, request: pb.ChangeWorkRequest, deadline: Deadline
) -> int:
    """Resend a request only if it reached no leader: workers may have finished its messages again."""
    retry = Retry(connection, deadline, attempt_s=connection.left_s(deadline))
    while True:
        try:
            response = await retry.call(leader_of(connection.view, key), QUEUES, "Change", request)
        except MillpondError as error:
            # A leader can fail with other transient errors while it stores the change.
            is_interrupted = error.retriable and not isinstance(error, NotLeader | ClusterUnavailable)
            if is_interrupted or may_have_arrived(error):
                error.outcome = Outcome.UNKNOWN
                raise
            await retry.pause(error)
        else:
            return int(response.reopened)


async def retry_now(
    connection: Connection, group: str, offsets: Mapping[TopicPartition, Sequence[int]], deadline: Deadline
) -> int:
    """End the retry delays of these messages, and return how many were still waiting."""
    retried = 0
    for start in range(0, max(map(len, offsets.values()), default=0), RETRIED_MAX):
        requests = {
            key: pb.ChangeWorkRequest(**queue_request_fields(connection, group, key), retry=batch)
            for key, of_partition in offsets.items()
            if (batch := of_partition[start : start + RETRIED_MAX])
        }
        for response in (await ask_leaders(connection, "Change", requests, deadline)).values():
            retried += response.retried
    return retried


async def begin(
    connection: Connection, group: str, offsets: Mapping[TopicPartition, int], deadline: Deadline
) -> None:
    """Store a group's start offsets in the partitions that it has never read. This creates the queue."""
    requests = {
        key: pb.SettleRequest(**queue_request_fields(connection, group, key), begin=offset)
        for key, offset in offsets.items()
    }
    await ask_leaders(connection, "Settle", requests, deadline)


def queue_request_fields(connection: Connection, group: str, key: TopicPartition) -> dict[str, Any]:
    """Return the fields by which a request names a group's queue in a partition."""
    topic_id = connection.view.topics[key.topic].topic_id
    return {"group": group_in(key.topic, group), "topic_id": topic_id, "partition": key.partition}


async def ask_leaders(
    connection: Connection,
    method: str,
    requests: Mapping[TopicPartition, Any],
    deadline: Deadline,
    *,
    attempt_s: float = ATTEMPT_SECONDS,
) -> dict[TopicPartition, Any]:
    """Send each request to the leader of its partition, waiting for failovers until the deadline."""
    topics = [connection.view.topics[name] for name in {key.topic: None for key in requests}]
    retry = Retry(connection, deadline, topics=topics, attempt_s=attempt_s)
    ask = _ask_leader_in_batches if method in _BATCHES and len(requests) > 1 else _ask_leader
    return await retry.call_leaders(requests, partial(ask, retry, method))


async def _ask_leader_in_batches(
    retry: Retry, method: str, broker: int, requests: Mapping[TopicPartition, Any]
) -> Answers[Any]:
    """Send the requests to one broker in as few calls as it accepts."""
    answers: dict[TopicPartition, Any] = {}
    waiting = iter(requests)
    fitting = BATCH_BYTES_MAX // max(request.ByteSize() for request in requests.values())
    while keys := list(islice(waiting, max(1, min(fitting, PARTITIONS_MAX)))):
        batch = _BATCHES[method](requests=[requests[key] for key in keys])
        try:
            response = await retry.call(broker, QUEUES, f"{method}Each", batch)
        except MillpondError as error:
            return answers, error
        answers.update(zip(keys, response.responses, strict=True))
    return answers, None


async def _ask_leader(
    retry: Retry, method: str, broker: int, requests: Mapping[TopicPartition, Any]
) -> Answers[Any]:
    """Send the requests to one broker, at most `AT_ONCE` at a time. After an error, no more are sent."""
    answers: dict[TopicPartition, Any] = {}
    waiting = iter(requests.items())
    errors: list[MillpondError] = []

    async def ask() -> None:
        for key, request in waiting:
            if errors:
                return
            try:
                answers[key] = await retry.call(broker, QUEUES, method, request)
            except MillpondError as error:
                errors.append(error)

    await asyncio.gather(*(ask() for _ in range(min(AT_ONCE, len(requests)))))
    return answers, errors[0] if errors else None
