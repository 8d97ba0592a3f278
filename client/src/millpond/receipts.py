"""Work queue access for programs that do not keep a stream open, such as gateways: `Client.receipts`.

Any client that has a message's receipt can settle it, from any process and even after a broker failover.
Long-running programs should use `Client.worker`, which is faster and renews its leases automatically.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypeVar

from millpond._core.backoff import Deadline
from millpond._core.queue_topics import dead_letters_of, tiers
from millpond._core.receipts import Receipt
from millpond._core.worker.messages import checked_reason, delay_of
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry, leader_of
from millpond._transport.worker import receiving
from millpond._transport.worker.receiving import (
    ATTEMPT_SECONDS,
    VERDICTS,
    LeasedMessage,
    QueuePartition,
    partitions_by_leader,
)
from millpond.wire.companions import WEIGHTS
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import InvalidRequest, LeaseLost, MillpondError, UnknownTopic
from millpond.wire.names import check_group_name
from millpond.wire.records.record import Record, TopicPartition, mark_steering

__all__ = ["Outcome", "Receipts", "Received", "is_receipt"]

MESSAGES_MAX: Final = 10_000
"""The most messages that one call may receive."""

T = TypeVar("T")


class Received(Record[bytes | None, bytes | None]):
    """A message from `Receipts.receive`, leased to the caller until it is settled or the lease expires."""

    receipt: str
    """An opaque string that identifies the lease to `Receipts.settle` and `Receipts.extend`."""
    attempt: int
    """The attempt number, starting at 1. Only failed attempts increase it."""
    is_last_attempt: bool
    """Whether this is the final attempt, so that the message is not redelivered if it fails."""

    @property
    def id(self) -> str:
        """The message's topic, partition and offset, such as `"emails-0-17"`.

        Like `Message.id`, it is not safe for deduplication, because a restored or recreated topic reuses IDs.
        """
        return f"{self.topic}-{self.partition}-{self.offset}"


class Outcome(NamedTuple):
    """An instruction for `Receipts.settle` on how to settle one message."""

    receipt: str
    """The message's `Received.receipt`."""
    outcome: Literal["ack", "nack", "reject", "release"] = "ack"
    """Whether to acknowledge the message, fail the attempt, dead-letter it, or requeue it without
    a failure.
    """
    delay: Duration | None = None
    """Seconds until redelivery, for `"nack"` and `"release"`."""
    reason: str = ""
    """Why the message failed, for `"nack"` and `"reject"`."""


def is_receipt(text: str) -> bool:
    """Return whether a string is a well-formed receipt.

    Args:
        text: The string to check, such as a receipt supplied by another program.
    """
    try:
        Receipt.parse(text)
    except InvalidRequest:
        return False
    return True


class Receipts:
    """An API for receiving and settling work queue messages without a worker.

    Access it as `Client.receipts`. Any client that has a message's receipt can settle the message.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def receive(
        self,
        topic: str,
        group: str,
        max_messages: int = 1,
        wait: Duration = 0.0,
        lease: Duration | None = None,
        *,
        timeout: Duration | None = None,
    ) -> list[Received]:
        """Receive and lease messages from a work queue.

        Settle each message with `Receipts.settle` before its lease expires. Otherwise, the attempt counts as
        failed, and the message is redelivered. An ordered queue delivers a key's next message only after the
        previous one is settled.

        Args:
            topic: The name of an existing topic.
            group: The queue's group name.
            max_messages: Maximum messages to return, from 1 to 10,000.
            wait: Seconds to wait for the first message.
            lease: Seconds for which each message is leased. None uses the queue's setting.
            timeout: Seconds to wait for brokers to respond. None means the client's timeout.

        Returns:
            The leased messages. The list is empty if no message was ready, or if a pause or a limit is
            holding messages back.

        Raises:
            UnknownTopic: The topic does not exist.
            InvalidRequest: `max_messages`, `wait` or `lease` is out of range.
            MillpondError: A partition did not respond within `timeout`, and the others had no messages. That
                partition's error is raised.
        """
        wait = in_seconds(wait)
        lease = in_seconds(lease)
        check_group_name(group)
        if not 1 <= max_messages <= MESSAGES_MAX:
            raise InvalidRequest(reason=f"max_messages must be from 1 to {MESSAGES_MAX}, not {max_messages}")
        if wait < 0 or (lease is not None and lease <= 0):
            raise InvalidRequest(reason="wait must be at least 0, and lease greater than 0")
        connection = self._connection
        deadline = connection.deadline(timeout)
        await connection.topic(topic, deadline)
        until = connection.deadline(wait)
        while True:
            found = await self._receive_ready(topic, group, max_messages, lease or 0.0, deadline)
            if found or connection.left_s(until) <= 0:
                return list(map(_to_received_message, found))
            await receiving.wait_for_messages(connection, self._partitions_to_ask(topic, group), until)
            deadline = connection.deadline(timeout)

    async def _receive_ready(
        self, topic: str, group: str, messages_max: int, lease: float, deadline: Deadline
    ) -> list[LeasedMessage]:
        """Ask the partitions until one has messages, or all have answered that they have none (rule Q22)."""
        retry = Retry(self._connection, deadline)
        while True:
            places = self._partitions_to_ask(topic, group)
            try:
                found = await self._receive_from_partitions(places, messages_max, lease, deadline)
            except MillpondError as error:
                failed = error
            else:
                if found is None:
                    continue
                return found
            # The topic of a priority or of dead letters may be deleted while the queue stays.
            is_gone = any(place.partition.topic not in self._connection.view.topics for place in places)
            if not is_gone:
                await retry.pause(failed)

    async def _receive_from_partitions(
        self, places: Sequence[QueuePartition], messages_max: int, lease: float, deadline: Deadline
    ) -> list[LeasedMessage] | None:
        """Lease messages from one partition after the other, until there are `messages_max`.

        If there are no messages, an empty list means that no partition has any ready. If a partition has not
        answered, its error is raised instead. None means "ask again": a partition has leased only offsets
        without a message, such as a transaction's marker (rule Q22).
        """
        found: list[LeasedMessage] = []
        may_have_more = False
        error: MillpondError | None = None
        waiting = deque(places)
        try:
            while waiting and len(found) < messages_max:
                place = waiting.popleft()
                attempt = self._connection.deadline(min(ATTEMPT_SECONDS, self._connection.left_s(deadline)))
                room = messages_max - len(found)
                try:
                    leader_of(self._connection.view, place.partition)  # do not wait: others may have messages
                    taken, place = await receiving.receive(self._connection, place, room, lease, attempt)
                    may_have_more |= taken is None
                    found += taken or []
                except MillpondError as failed:
                    if isinstance(failed, InvalidRequest) and not found:
                        raise
                    error = error or failed
                    # Any of the others may be the cause, and would fail each further batch.
                    rest = [
                        place.without_first(1 + at)._replace(others=()) for at in range(len(place.others))
                    ]
                    waiting.extendleft(reversed(rest))
                    continue
                if place.others:
                    waiting.appendleft(place.without_first(1))
        except BaseException:  # the caller will not get the messages, so release them for others at once
            if found:
                back = [Outcome(str(each.receipt), "release") for each in found]
                self._connection.start(self._release_messages(back), "give back")
            raise
        if error is not None and not found:
            raise error
        return None if may_have_more and not found else found

    async def _release_messages(self, outcomes: Sequence[Outcome]) -> None:
        with suppress(MillpondError):  # if this fails, the leases expire
            await self.settle(outcomes)

    def _partitions_to_ask(self, topic: str, group: str) -> list[QueuePartition]:
        """Return the partitions to ask, in order.

        The order of the priorities is drawn at random by their weights, so urgent ones usually come first and
        none starves. Each priority also has its dead-letter topic, for the dead letters that were redriven.
        """
        view = self._connection.view
        topics = view.topics
        if topic not in topics:
            raise UnknownTopic(topic=topic)

        def weighted_random_key(name: str) -> float:
            priority = "normal" if name == topic else name.rpartition(".")[2]
            return float(random.random() ** (1 / WEIGHTS[priority]))  # noqa: S311 - a fair share needs no secure randomness

        places = []
        for name in sorted(tiers(topic, topics), key=weighted_random_key, reverse=True):
            # Redriven dead letters come first: they are older, and would never be reached behind a backlog.
            for letters in dead_letters_of([name], topics):
                places += partitions_by_leader(view, letters, group, redriven_only=True)
            places += partitions_by_leader(view, name, group, redriven_only=False)
        return places

    async def settle(
        self, outcomes: Iterable[Outcome], *, timeout: Duration | None = None
    ) -> list[MillpondError | None]:
        """Settle messages by their receipts, regardless of which client received them.

        Args:
            outcomes: An `Outcome` for each message.
            timeout: Seconds to wait. None means the client's timeout.

        Returns:
            For each outcome, in order, None if it is durable, or else the error. The error is `LeaseLost` if
            the message was no longer leased under that receipt.

        Raises:
            InvalidRequest: A receipt is malformed, or an outcome is invalid. Nothing is settled.
        """
        parsed = []
        for each in outcomes:
            if each.outcome not in VERDICTS:
                raise InvalidRequest(reason=f"{each.outcome!r} is not one of {', '.join(VERDICTS)}")
            receipt = Receipt.parse(each.receipt)
            try:
                delay, reason = (
                    None if each.delay is None else delay_of(each.delay),
                    checked_reason(each.reason),
                )
            except (TypeError, ValueError) as wrong:
                raise InvalidRequest(reason=str(wrong)) from None
            parsed.append(receiving.Settlement(receipt, VERDICTS[each.outcome], delay, reason))
        deadline = self._connection.deadline(timeout)

        async def settle_in(partition: TopicPartition, numbers: Sequence[int]) -> list[bool]:
            return await receiving.settle(
                self._connection, partition, [parsed[at] for at in numbers], deadline
            )

        return await self._in_each_partition([each.receipt for each in parsed], settle_in)

    async def extend(
        self, receipts: Iterable[str], lease: Duration, *, timeout: Duration | None = None
    ) -> list[MillpondError | None]:
        """Extend the leases of received messages.

        Args:
            receipts: The `Received.receipt` of each message.
            lease: Seconds from now until the leases expire.
            timeout: Seconds to wait. None means the client's timeout.

        Returns:
            For each receipt, in order, None if its lease was extended, or else the error. The error is
            `LeaseLost` if the message was no longer leased under that receipt.

        Raises:
            InvalidRequest: A receipt is malformed, or `lease` is not positive.
        """
        lease = in_seconds(lease)
        if lease <= 0:
            raise InvalidRequest(reason=f"lease must be greater than 0, not {lease}")
        parsed = list(map(Receipt.parse, receipts))
        deadline = self._connection.deadline(timeout)

        async def extend_in(partition: TopicPartition, numbers: Sequence[int]) -> list[bool]:
            held = [parsed[at] for at in numbers]
            return await receiving.extend(self._connection, partition, held, lease, deadline)

        return await self._in_each_partition(parsed, extend_in)

    async def _in_each_partition(
        self,
        receipts: Sequence[Receipt],
        call: Callable[[TopicPartition, Sequence[int]], Awaitable[list[bool]]],
    ) -> list[MillpondError | None]:
        """Make one call for each partition, concurrently, so that they share a write. `call` gets the indexes
        of its receipts, and returns whether each was held. Return each receipt's error.
        """
        results: dict[int, MillpondError | None] = {}

        async def call_with(numbers: Sequence[int]) -> None:
            its = [receipts[number] for number in numbers]
            try:
                partition = self._partition_of_receipt(its[0])
                results.update(_lease_errors(numbers, partition, its, await call(partition, numbers)))
            except MillpondError as error:
                results.update(dict.fromkeys(numbers, error))

        await asyncio.gather(*map(call_with, _group_by_queue(receipts)))
        return [results[number] for number in range(len(receipts))]

    def _partition_of_receipt(self, receipt: Receipt) -> TopicPartition:
        for name, topic in self._connection.view.topics.items():
            if topic.topic_id == receipt.topic_id:
                return TopicPartition(name, receipt.partition)
        raise UnknownTopic(topic=receipt.topic_id.hex())


def _to_received_message(each: LeasedMessage) -> Received:
    message: Received = tuple.__new__(Received, (*each.record[:6], mark_steering(each.record.headers)))
    message.receipt = str(each.receipt)
    message.attempt = each.failures + 1
    message.is_last_attempt = each.is_last
    return message


def _group_by_queue(receipts: Sequence[Receipt]) -> list[list[int]]:
    """Group the indexes of the receipts that can go to a broker in one request."""
    found: dict[object, list[int]] = {}
    for number, receipt in enumerate(receipts):
        # The first three fields name the group and the partition.
        found.setdefault(receipt[:3], []).append(number)
    return list(found.values())


def _lease_errors(
    numbers: Sequence[int], partition: TopicPartition, receipts: Sequence[Receipt], were_held: Sequence[bool]
) -> dict[int, MillpondError | None]:
    return {
        number: None
        if was_held
        else LeaseLost(id=f"{partition.topic}-{partition.partition}-{receipt.offset}")
        for number, receipt, was_held in zip(numbers, receipts, were_held, strict=True)
    }
