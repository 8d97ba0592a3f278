"""Sends scheduled messages to the coordinators that keep them until they are due (rule S1).

Concurrent calls share requests. Each partition of `__scheduled` has one request under way, which is repeated
with the same sequence number until it is answered, so that its messages are scheduled once.

The functions at the end cancel, find and list scheduled messages.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView
from millpond._core.producer.partition_queue import Identity
from millpond._core.schedule_times import When
from millpond._transport.admin.metadata import catch_up
from millpond._transport.connection.channel import may_have_arrived
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.retry import (
    ATTEMPT_SECONDS,
    Retry,
    coordinated_by,
    find_coordinator,
    is_transient,
)
from millpond._transport.connection.watch import RETRY
from millpond._transport.producer import pipeline
from millpond.v1 import schedules_pb2 as pb
from millpond.wire.companions import PRIORITIES
from millpond.wire.errors import (
    BrokerNotReady,
    ClientClosed,
    MillpondError,
    OperationTimeout,
    Outcome,
    OutOfOrderSequence,
    RecordTooLarge,
    UnknownTopic,
    caused,
)
from millpond.wire.growths import first_ancestor
from millpond.wire.ranges import OFFSET_MAX
from millpond.wire.records.record import Headers
from millpond.wire.schedules import CANCELLED_MAX, PARTITIONS, SCHEDULED_TOPIC, partition_of

SCHEDULES: Final = pb.DESCRIPTOR.services_by_name["ScheduleService"]

MESSAGES_MAX: Final = 200
"""The limit on messages in one request."""
BYTES_MAX: Final = 1 << 20
"""The limit on bytes in one request, unless a single message has more."""
RECENT_EACH: Final = 100
"""How many messages of each partition a page of `scan_recent` has."""
CANCELS_AT_ONCE: Final = 100
"""How many messages are cancelled concurrently, if each needs its own request."""


def coordinator_of(connection: Connection, partition: int) -> int:
    """Return the leader of a partition of `__scheduled`. Raises BrokerNotReady if there is none now."""
    if (broker := find_coordinator(connection.view, SCHEDULED_TOPIC, partition)) is None:
        raise BrokerNotReady(reason=f"{SCHEDULED_TOPIC}-{partition} has no leader now")
    return broker


def message_of(
    topic_id: bytes,
    value: bytes | None,
    key: bytes | None,
    headers: Headers,
    *,
    message_id: str,
    priority: str | None,
    when: When,
) -> pb.MessageToSchedule:
    """Build the protobuf message that schedules a record."""
    cron = None
    expiring_cron = None
    if when.cron:
        times = pb.CronTimes(expression=when.cron, timezone=when.timezone)
        if when.ttl_ms:
            expiring_cron = pb.ExpiringCronTimes(times=times, ttl_ms=when.ttl_ms)
        else:
            cron = times
    return pb.MessageToSchedule(
        topic_id=topic_id,
        id=message_id,
        at_ms=when.at_ms,
        delay_ms=when.delay_ms,
        cron=cron,
        expiring_cron=expiring_cron,
        priority=None if priority is None else PRIORITIES.index(priority),
        key=key,
        value=value,
        headers=[pb.ScheduledHeader(name=name, value=data) for name, data in headers.multi_items()],
    )


def check_size(message: pb.MessageToSchedule, limit_bytes: int) -> None:
    """Raise RecordTooLarge. A broker would drop a very large request without naming the reason."""
    size = len(message.value) + len(message.key)
    size += sum(len(header.name.encode()) + len(header.value) for header in message.headers)
    if size > limit_bytes:
        raise RecordTooLarge(size_bytes=size, limit_bytes=limit_bytes)


def cancellation_of(topic_id: bytes, message_id: str) -> pb.MessageToSchedule:
    """Return the message with which a transaction cancels a scheduled one."""
    return pb.MessageToSchedule(topic_id=topic_id, id=message_id, cancel=True)


class _ScheduleCall:
    """A message to schedule, and its caller's future. `error`: why the last attempt failed."""

    __slots__ = ("done", "error", "message", "outcome", "topic")

    def __init__(
        self, topic: str, message: pb.MessageToSchedule, done: asyncio.Future[pb.ScheduledId]
    ) -> None:
        self.topic = topic
        self.message = message
        self.done = done
        self.error: MillpondError | None = None
        self.outcome = Outcome.NOT_WRITTEN
        """What a time-out reports: UNKNOWN from the first attempt on."""

    def fail(self, error: MillpondError) -> None:
        if not self.done.done():
            self.done.set_exception(error)


class Scheduler:
    """Sends the scheduled messages of one producer outside transactions, or those of one transaction."""

    def __init__(self, connection: Connection, transaction: Identity | None = None) -> None:
        self._connection = connection
        self._transaction = transaction
        self._partition_schedulers: dict[int, _PartitionScheduler] = {}
        self._turn = random.randrange(PARTITIONS)  # noqa: S311 - spreads messages, guards nothing
        """The partition of `__scheduled` that got the last message which may go to any."""

    async def schedule(self, topic: str, message: pb.MessageToSchedule, deadline: Deadline) -> pb.ScheduledId:
        """Schedule a message and wait until it is durable. Raises a refusal, or OperationTimeout."""
        return await self.schedule_in(self.partition_for(topic, message), topic, message, deadline)

    def partition_for(self, topic: str, message: pb.MessageToSchedule) -> int:
        """Choose the partition of `__scheduled` for a message.

        - A message with an id goes where that id is replaced and cancelled.
        - Messages that are bound for one partition of their topic share a partition here too. Partitions
          deliver independently, so they could otherwise lose their order (rule Q7). A growth in order
          changes nothing here.
        - Other messages take the partitions in turn. In a transaction they stay with one, since each
          partition costs the transaction a marker.
        """
        view = self._connection.view
        name = view.full_name(topic)
        if message.id:
            return partition_of(name, message.id)
        count = len(view.topics[topic].partitions) if topic in view.topics else 0
        has_fixed_partition = count == 1 or (count > 1 and message.HasField("key"))
        if has_fixed_partition:
            target = view.topics[topic]
            number = first_ancestor(target.growths, target.partition_for(message.key))
            return partition_of(name, f"partition {number}")
        if self._transaction is None:
            self._turn = (self._turn + 1) % PARTITIONS
        return self._turn

    async def schedule_in(
        self, partition: int, topic: str, message: pb.MessageToSchedule, deadline: Deadline
    ) -> pb.ScheduledId:
        """Like `schedule`, in the partition that `partition_for` has chosen."""
        self._connection.check()
        scheduler = self._partition_schedulers.get(partition)
        if scheduler is None:
            scheduler = self._partition_schedulers[partition] = _PartitionScheduler(
                self._connection, partition, self._transaction
            )
        call = _ScheduleCall(topic, message, asyncio.get_running_loop().create_future())
        scheduler.add(call)
        try:
            async with asyncio.timeout_at(deadline.at):
                return await call.done
        except TimeoutError as error:
            # A refusal can be a TimeoutError too. It is passed on as it is.
            if isinstance(error, MillpondError):
                raise
            late = OperationTimeout(what="scheduling", timeout=deadline.timeout, outcome=call.outcome)
            raise caused(late, call.error) from call.error


class _PartitionScheduler:
    """Sends the requests for one partition of `__scheduled`. Its task runs while there are calls."""

    def __init__(self, connection: Connection, partition: int, transaction: Identity | None) -> None:
        self._connection = connection
        self._partition = partition
        self._transaction = transaction
        self._producer_id = pipeline.new_producer_id() if transaction is None else transaction.producer_id
        self._sequence = 0
        # Bounded by the callers, who wait.
        self._waiting: deque[_ScheduleCall] = deque()
        self._task: asyncio.Task[None] | None = None

    def add(self, call: _ScheduleCall) -> None:
        self._waiting.append(call)
        if self._task is None or self._task.done():
            self._task = self._connection.start(self._run(), f"scheduling {self._partition}")

    async def _run(self) -> None:
        calls: list[_ScheduleCall] = []
        try:
            while calls or self._waiting:
                calls = await self._send_until_answered(calls or self._take_next_calls())
        finally:  # calls are left only if the task was cancelled, because the connection has closed
            for call in (*calls, *self._waiting):
                call.fail(ClientClosed(what="client", outcome=call.outcome))
            self._waiting.clear()

    def _take_next_calls(self) -> list[_ScheduleCall]:
        """Take the waiting calls that fit into one request."""
        calls: list[_ScheduleCall] = []
        size = 0
        while self._waiting and len(calls) < MESSAGES_MAX and size < BYTES_MAX:
            if calls:
                involves_cancellation = calls[0].message.cancel or self._waiting[0].message.cancel
                if involves_cancellation:
                    break  # a cancellation is a request of its own
            call = self._waiting.popleft()
            if not call.done.done():  # the caller may have given up
                calls.append(call)
                size += call.message.ByteSize()
        return calls

    async def _send_until_answered(self, calls: list[_ScheduleCall]) -> list[_ScheduleCall]:
        """Repeat the request for these calls until it is answered, or nobody waits for it.

        If the coordinator refuses one message, it schedules none. That call fails, and the others are
        returned to be sent again.
        """
        request = pb.ScheduleRequest(
            partition=self._partition,
            producer_id=self._producer_id,
            producer_epoch=0 if self._transaction is None else self._transaction.epoch,
            sequence=self._sequence,
            messages=[call.message for call in calls],
        )
        failures = 0
        is_in_doubt = False
        while not all(call.done.done() for call in calls):
            try:
                answer = await self._attempt(calls, request)
            except MillpondError as error:
                if isinstance(error, OutOfOrderSequence) and self._transaction is None:
                    # The log has lost earlier requests, and does not have this one: begin anew (rule S1).
                    self._producer_id = pipeline.new_producer_id()
                    self._sequence = 0
                    request.producer_id = self._producer_id
                    request.sequence = self._sequence
                elif not is_transient(error):
                    if is_in_doubt:
                        error.outcome = Outcome.UNKNOWN
                    for call in calls:
                        call.fail(error)
                    break
                is_in_doubt |= may_have_arrived(error)
                for call in calls:
                    call.error = error
            else:
                if not answer.HasField("refused"):
                    self._sequence = (self._sequence + len(calls)) % (1 << 31)
                    for call, scheduled in zip(calls, answer.scheduled, strict=True):
                        if not call.done.done():
                            call.done.set_result(scheduled)
                    return []
                refused = calls[answer.refused]
                refused.error = error_of(answer.error)
                if not self._should_retry(refused):
                    refused.fail(refused.error)
                    return [call for call in calls if call is not refused]
            failures += 1
            await asyncio.sleep(RETRY.delay_s(failures, random.random()))  # noqa: S311 - jitter
        # The request may have been stored or not. With the same producer id and sequence number, the next
        # request could be taken for its retry, so change the id. A transaction keeps its identity, but is not
        # committed after this.
        if self._transaction is None:
            self._producer_id = pipeline.new_producer_id()
            self._sequence = 0
        return []

    async def _attempt(self, calls: list[_ScheduleCall], request: pb.ScheduleRequest) -> Any:
        broker = coordinator_of(self._connection, self._partition)
        link = self._connection.link(broker)
        for call in calls:
            call.outcome = Outcome.UNKNOWN
        method = "Schedule" if self._transaction is None else "ScheduleInTransaction"
        return await link.call(SCHEDULES, method, request, ATTEMPT_SECONDS)

    def _should_retry(self, refused: _ScheduleCall) -> bool:
        """Whether to repeat a request in which this message was refused.

        UnknownTopic is retried as long as the client knows the topic, since the broker may not have heard of
        a new topic yet.
        """
        if not isinstance(refused.error, UnknownTopic):
            return refused.error is not None and refused.error.retriable
        refused.error = UnknownTopic(topic=refused.topic)
        known = self._connection.view.topics.get(refused.topic)
        return known is not None and known.topic_id == refused.message.topic_id


async def cancel(
    connection: Connection,
    topic: str,
    topic_id: bytes,
    message_id: str,
    deadline: Deadline,
    *,
    if_version: str = "",
) -> bool:
    """Cancel a scheduled message, and return whether it existed. Raises the last error at the deadline."""
    partition = partition_of(connection.view.full_name(topic), message_id)
    request = pb.CancelScheduledRequest(
        partition=partition, topic_id=topic_id, id=message_id, if_version=if_version
    )
    return bool((await _send_cancellation(connection, request, deadline)).cancelled)


async def cancel_many(connection: Connection, topic: str, ids: Iterable[str]) -> set[str]:
    """Cancel scheduled messages in bulk, and return the ids of those that it has cancelled.

    The others need `cancel`: they may be gone, or belong to another principal.
    """
    deadline = connection.deadline(None)
    topic_id = (await connection.topic(topic, deadline)).topic_id
    name = connection.view.full_name(topic)
    by_partition: dict[int, list[str]] = {}
    for message_id in ids:
        by_partition.setdefault(partition_of(name, message_id), []).append(message_id)
    requests = [
        pb.CancelScheduledRequest(partition=partition, topic_id=topic_id, ids=its[at : at + CANCELLED_MAX])
        for partition, its in by_partition.items()
        for at in range(0, len(its), CANCELLED_MAX)
    ]
    responses = await _all_of(_send_cancellation(connection, request, deadline) for request in requests)
    return {message_id for response in responses for message_id in response.cancelled_ids}


async def cancel_all(connection: Connection, topic: str) -> int:
    """Cancel all of a topic's scheduled messages, and return their number. Each page has its own deadline."""
    await catch_up(connection, connection.deadline(None))  # the internal topic may be new
    topic_id = (await connection.topic(topic, connection.deadline(None))).topic_id
    count = 0
    position: tuple[int, ...] = ()
    while True:
        deadline = connection.deadline(None)
        page, has_more = await scan(connection, topic_id, position, CANCELLED_MAX, deadline, values=False)
        cancelled = await cancel_many(connection, topic, [each.message.id for each in page])
        count += len(cancelled)
        left = [each.message.id for each in page if each.message.id not in cancelled]
        for at in range(0, len(left), CANCELS_AT_ONCE):
            part = left[at : at + CANCELS_AT_ONCE]
            deadline = connection.deadline(None)
            count += sum(await _all_of(cancel(connection, topic, topic_id, each, deadline) for each in part))
        if not has_more:
            return count
        position = tuple(page[-1].position)


async def _send_cancellation(
    connection: Connection, request: pb.CancelScheduledRequest, deadline: Deadline
) -> Any:
    retry = Retry(connection, deadline)

    def find_broker(_view: ClusterView) -> int:
        request.repeated = retry.failures > 0
        return coordinator_of(connection, request.partition)

    return await retry.call_routed(find_broker, SCHEDULES, "Cancel", request)


async def _all_of(calls: Iterable[Awaitable[Any]]) -> list[Any]:
    """Run calls concurrently. An error is raised only once all have ended."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results


async def find(
    connection: Connection, topic: str, topic_id: bytes, message_id: str, deadline: Deadline
) -> pb.ScheduledMessage | None:
    """Return a scheduled message with its value, or None. Raises the last error at the deadline."""
    partition = partition_of(connection.view.full_name(topic), message_id)
    request = pb.FindScheduledRequest(partition=partition, topic_id=topic_id, id=message_id)
    answer: pb.FindScheduledResponse = await Retry(connection, deadline).call_routed(
        lambda _view: coordinator_of(connection, partition), SCHEDULES, "Find", request
    )
    return answer.message if answer.HasField("message") else None


async def list_scheduled(
    connection: Connection, topic_id: bytes, limit: int, deadline: Deadline, *, values: bool = False
) -> list[pb.ScheduledMessage]:
    """List the messages that are due first, from all coordinators, waiting for failovers."""
    request = partial(pb.ListScheduledRequest, topic_id=topic_id, limit=limit, values=values)
    answers = await _ask_coordinators(connection, "List", request, deadline)
    messages = [message for answer in answers for message in answer.messages]
    return sorted(messages, key=lambda message: (message.due_ms, message.id))[:limit]


async def scan(
    connection: Connection,
    topic_id: bytes,
    after: tuple[int, ...],
    limit: int,
    deadline: Deadline,
    *,
    values: bool,
) -> tuple[list[pb.ScannedMessage], bool]:
    """Return the next messages after a position, from all coordinators, and whether there are more."""
    request = partial(pb.ScanScheduledRequest, topic_id=topic_id, after=after, limit=limit, values=values)
    answers = await _ask_coordinators(connection, "Scan", request, deadline)
    messages = [message for answer in answers for message in answer.messages]
    messages.sort(key=lambda message: tuple(message.position))
    ends = [tuple(answer.messages[-1].position) for answer in answers if answer.has_more]
    if not ends:
        return messages, False
    # A coordinator that has more has left out its messages after its last one, so the result must end there.
    complete_to = min(ends)
    return [message for message in messages if tuple(message.position) <= complete_to], True


async def scan_recent(
    connection: Connection, topic: str, ends: Mapping[int, int] | None, since_ms: int
) -> tuple[list[pb.ScheduledMessage], dict[int, int]]:
    """Return the next most recently scheduled messages, and the `ends` from which the scan continues."""
    deadline = connection.deadline(None)
    if ends is None:
        await catch_up(connection, deadline)  # the internal topic may be new
    topic_id = (await connection.topic(topic, deadline)).topic_id
    recent = pb.RecentScan(ends=ends or dict.fromkeys(range(PARTITIONS), OFFSET_MAX), since_ms=since_ms)
    request = partial(
        pb.ScanScheduledRequest, topic_id=topic_id, limit=RECENT_EACH, values=True, recent=recent
    )
    answers = await _ask_coordinators(connection, "Scan", request, deadline)
    rest = {partition: end for answer in answers for partition, end in answer.ends.items()}
    return [each.message for answer in answers for each in answer.messages], rest


async def _ask_coordinators(
    connection: Connection, method: str, request: Callable[..., Any], deadline: Deadline
) -> list[Any]:
    """Return the answers of all coordinators. `request` makes the request for one broker's partitions."""
    retry = Retry(connection, deadline)
    while SCHEDULED_TOPIC in connection.view.topics:
        try:
            brokers = sorted({coordinator_of(connection, number) for number in range(PARTITIONS)})
            requests = {
                broker: request(partitions=coordinated_by(connection.view, SCHEDULED_TOPIC, broker))
                for broker in brokers
            }
            return await _all_of(retry.call(each, SCHEDULES, method, requests[each]) for each in brokers)
        except MillpondError as error:
            await retry.pause(error)
    return []
