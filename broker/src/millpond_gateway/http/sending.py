"""Produces the messages of a request, and collects the result of each.

`send_one` is for a single message, and `RequestSender` for a list. Messages that share a partition and
priority (`SendOptions`) go into one call of the SDK's `send_many`, and the calls run concurrently. Each
scheduled message takes a call of its own.
"""

from __future__ import annotations

import asyncio
import copy
import time
import uuid
from collections.abc import Mapping, Sequence
from itertools import chain, repeat
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from millpond import Ack, SendResult
from millpond.errors import (
    BufferFull,
    InvalidRequest,
    MillpondError,
    PartialDelivery,
    RecordTooLarge,
    UnknownTopic,
)
from millpond.gateways import HashedPartition, find_topic
from millpond_gateway.http.errors import error_object
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import Priority
from millpond_gateway.http.values import CONTENT_TYPE, JSON

CALLS_MAX: Final = 256
"""How many calls of the SDK one request makes at a time."""


class Result(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Where a message is, or why it was not acknowledged; `error.outcome` says if it may be written.

    For a message that is sent later, its id, and when it is due.
    """

    topic: Annotated[
        str | None, msgspec.Meta(description="Each priority other than normal has a topic of its own.")
    ] = None
    partition: int | None = None
    offset: int | None = None
    timestamp: Annotated[
        int | None,
        msgspec.Meta(description="Absent with an Idempotency-Key, since it may have been written before."),
    ] = None
    id: str | None = None
    at: int | None = None
    error: dict[str, Any] | None = None


_PENDING: Final = Result()
"""The placeholder in `RequestSender.results` for a message that has no result yet."""


class Columns(NamedTuple):
    """Messages as parallel lists for the SDK's `send_many`. A list that no message needs is None."""

    values: list[bytes | None]
    keys: list[bytes | None] | None = None
    headers: list[Any] | None = None
    timestamps: list[int | None] | None = None


class SendOptions(NamedTuple):
    """The options shared by the messages of one SDK call."""

    partition: int | None = None
    priority: Priority | None = None
    """Normal priority is always None here, so that all normal messages share their calls."""


class RequestSender:
    """Sends the messages of one request. `results` has an entry for each message, and `error` is the
    first failure that is not retriable, or else the first of all.
    """

    def __init__(self, gateway: Gateway, topic: str, columns: Columns, key: str | None) -> None:
        self._gateway = gateway
        self._topic = topic
        self._columns = columns
        self._key = key
        self._hashed: dict[int, int] = {}
        """The messages whose partitions `_choose_partitions` has computed from their keys, by index. Each has
        the number of partitions at that time.
        """
        self.results: list[Result] = [_PENDING] * len(columns.values)
        self.error: MillpondError | None = None

    async def send_all(self, ways: dict[SendOptions, Sequence[int]], later: Mapping[int, Any]) -> None:
        """Send or schedule all messages, and fill in `results`.

        `ways` has the indexes of the messages to send now, by their options. `later` has the messages to
        schedule, by index. Messages for the same partition keep their order.
        """
        try:
            mismatches = await self._encode_values()
            for priority in dict.fromkeys(way.priority for way in ways):
                if self._could_overtake(ways, priority):
                    await self._choose_partitions(ways, priority)
        except MillpondError as error:
            self._record_errors(dict.fromkeys(range(len(self.results)), error))
            return
        # A call that becomes empty stays in `ways`. A call's position there is part of its idempotency key,
        # so the later calls must keep theirs.
        if mismatches:
            self._record_errors(mismatches)
            ways = {way: [at for at in indexes if at not in mismatches] for way, indexes in ways.items()}
            later = {at: message for at, message in later.items() if at not in mismatches}
        calls = chain(
            (self._send(way, its, number) for number, (way, its) in enumerate(ways.items()) if its),
            (self._schedule(index, message) for index, message in later.items()),
        )

        async def make_calls() -> None:
            """Make one call after another. Several tasks run this, and share the iterator `calls`."""
            for call in calls:
                await call
                if count > CALLS_MAX:  # a call that is refused at once never yields to other requests
                    await asyncio.sleep(0)

        if (count := len(ways) + len(later)) == 1:
            await make_calls()
            return
        async with asyncio.TaskGroup() as tasks:
            for _ in range(min(count, CALLS_MAX)):
                tasks.create_task(make_calls())

    async def _encode_values(self) -> dict[int, MillpondError]:
        """If the topic has an Avro or Protobuf schema, replace the JSON values by their encoded form.

        Return the errors of the values that do not match the schema, by index.
        """
        values, _, headers, _ = self._columns
        mismatches: dict[int, MillpondError] = {}
        converter = await self._gateway.converter()
        encoded = await converter.from_json(
            self._topic, values, is_text=lambda at: headers is None or _is_text(headers[at])
        )
        for index, value in encoded.items():
            if isinstance(value, MillpondError):
                mismatches[index] = value
                continue
            values[index] = value
            if headers is not None:
                headers[index] = _without_content_type(headers[index])
        return mismatches

    def _could_overtake(self, ways: Mapping[SendOptions, Sequence[int]], priority: Priority | None) -> bool:
        """Whether messages of this priority that name no partition could be stored out of order.

        That can happen if they reach one partition in different batches: because other messages name their
        partition, and so are sent in another call, or because messages with and without a key are mixed.
        """
        unplaced = ways.get(SendOptions(None, priority))
        keys = self._columns.keys
        if unplaced is None:
            return False
        if any(way.priority == priority and way.partition is not None for way in ways):
            return True
        # In both of these cases, the SDK sends all messages without a key to one partition.
        if keys is None or self._key is not None:
            return False
        return None in keys and 0 < sum(keys[index] is None for index in unplaced) < len(unplaced)

    async def _choose_partitions(
        self, ways: dict[SendOptions, Sequence[int]], priority: Priority | None
    ) -> None:
        """Move the messages that name no partition to the call for their partition."""
        topic = await find_topic(await self._gateway.cluster.client(), self._topic)
        keys = self._columns.keys
        # The partition for the messages without a key. A repeated Idempotency-Key chooses the same again.
        anywhere = topic.partition_for((self._key or uuid.uuid4().hex).encode())
        moved: dict[SendOptions, list[int]] = {}
        for index in ways.pop(SendOptions(None, priority)):
            key = None if keys is None else keys[index]
            partition = anywhere if key is None else topic.partition_for(key)
            way = SendOptions(partition, priority)
            moved.setdefault(way, []).append(index)
            if key is not None:
                self._hashed[index] = len(topic.partitions)
        for way, indexes in moved.items():
            ways[way] = sorted([*ways.get(way, ()), *indexes])

    async def _schedule(self, index: int, message: Any) -> None:
        """Schedule one message for later delivery."""
        values, keys, headers, _ = self._columns
        try:
            producer = await self._gateway.cluster.producer()
            made = await producer.schedule(
                self._topic,
                values[index],
                key=None if keys is None else keys[index],
                headers=None if headers is None else headers[index],
                priority=message.priority,
                delay=message.delay,
                at=message.at,
                cron=message.cron,
                every=message.every,
                ttl=message.ttl,
                timezone=message.timezone or "UTC",
                id=message.id,
            )
        except MillpondError as error:
            self._record_errors({index: error})
        except ValueError as error:  # such as an id that is empty
            self._record_errors({index: InvalidRequest(reason=str(error))})
        else:
            topic = producer.topic(self._topic, priority=message.priority).name
            self.results[index] = Result(topic=topic, id=made.id, at=round(1000 * made.at.timestamp()))

    async def _send(self, way: SendOptions, indexes: Sequence[int], number: int | str) -> None:
        """Send the messages with these indexes in one call, and record their results.

        `number` is the call's position in the request. It gives each call an idempotency key of its own.
        """

        def select_rows(column: list[Any] | None) -> list[Any] | None:
            if column is None:
                return None
            picked = column if len(indexes) == len(column) else [column[index] for index in indexes]
            return None if all(each is None for each in picked) else picked

        timestamps = select_rows(self._columns.timestamps)
        if timestamps is not None:
            now = time.time_ns() // 1_000_000
            timestamps = [now if each is None else each for each in timestamps]
        key = self._key
        if key is not None and number:
            key = f"{key}\0{number}"
        counts = [self._hashed[index] for index in indexes if index in self._hashed] if self._hashed else []
        if way.partition is not None and counts:
            partition = HashedPartition(way.partition)
            partition.placed_by = counts[0]
            partition.chosen = {at for at, index in enumerate(indexes) if index not in self._hashed}
            way = way._replace(partition=partition)
        sent: SendResult | None = None
        try:
            producer = await self._gateway.cluster.producer()
            sent = await producer.send_many(
                self._topic,
                select_rows(self._columns.values) or [None] * len(indexes),
                keys=select_rows(self._columns.keys),
                headers=select_rows(self._columns.headers),
                timestamps=timestamps,
                idempotency_key=key,
                **way._asdict(),
            )
        except PartialDelivery as error:
            sent = error.result
            self._record_errors({indexes[at]: reason for at, reason in error.failed.items()})
        except MillpondError as error:
            # The SDK sends nothing if one record is too large. Fail only the large ones, and send the others
            # again.
            large = (
                self._indexes_larger_than(error.limit_bytes, indexes)
                if isinstance(error, RecordTooLarge)
                else []
            )
            if isinstance(error, RecordTooLarge) and not large and key is not None and len(indexes) > 1:
                await self._send_halves(way, indexes, number)
                return
            self._record_errors(dict.fromkeys(large or indexes, error))
            if 0 < len(large) < len(indexes):
                await self._send(way, sorted(set(indexes).difference(large)), number)
        except ValueError as error:
            self._record_errors(dict.fromkeys(indexes, InvalidRequest(reason=str(error))))
        if sent is not None:
            self._record_results(sent, indexes)

    async def _send_halves(self, way: SendOptions, indexes: Sequence[int], number: int | str) -> None:
        """Send messages that exceed the one batch which an idempotency key covers. A retry splits alike."""
        half = len(indexes) // 2
        await self._send(way, indexes[:half], f"{number}.0")
        if self.error is None:
            await self._send(way, indexes[half:], f"{number}.1")
        else:  # they must not overtake the failed ones
            self._record_errors(dict.fromkeys(indexes[half:], self.error))

    def _record_results(self, sent: SendResult, indexes: Sequence[int]) -> None:
        times = sent.timestamps if self._key is None else repeat(None)
        found = [
            Result(topic=sent.topic, partition=where, offset=offset, timestamp=timestamp)
            for where, offset, timestamp in zip(sent.partitions, sent.offsets, times, strict=False)
        ]
        if len(found) == len(self.results) and self.error is None:
            self.results = found
            return
        for index, result, offset in zip(indexes, found, sent.offsets, strict=True):
            # A message that was not written has a negative offset, and its error is recorded already.
            if offset >= 0:
                self.results[index] = result

    def _indexes_larger_than(self, limit_bytes: int, indexes: Sequence[int]) -> list[int]:
        values, keys, headers, _ = self._columns

        def size(index: int) -> int:
            had = headers[index] if headers is not None and headers[index] else ()
            key = keys[index] if keys is not None else None
            return len(values[index] or b"") + len(key or b"") + sum(len(n.encode()) + len(v) for n, v in had)

        return [index for index in indexes if size(index) > limit_bytes]

    def _record_errors(self, reasons: dict[int, MillpondError]) -> None:
        shared: dict[int, Result] = {}  # most often, one error concerns many messages
        for index, reason in reasons.items():
            if id(reason) not in shared:
                shared[id(reason)] = Result(error=error_object(reason))
                if self.error is None or (self.error.retriable and not reason.retriable):
                    # A copy has no traceback, which would keep the request in memory.
                    self.error = copy.copy(reason)
            self.results[index] = shared[id(reason)]


def _is_text(headers: Any) -> bool:
    """Whether the value with these headers was not given as JSON."""
    return (CONTENT_TYPE, JSON) not in (headers or ())


def _without_content_type(headers: Any) -> Any:
    """Drop the header that described a value before it was encoded."""
    return tuple(pair for pair in headers or () if pair[0] != CONTENT_TYPE) or None


async def send_one(
    gateway: Gateway,
    topic: str,
    value: bytes | None,
    *,
    key: bytes | None,
    headers: Any,
    partition: int | None = None,
    timestamp: int | None = None,
    idempotency_key: str | None,
) -> Ack:
    """Send one message, and return its acknowledgement. Raises MillpondError."""
    converter = await gateway.converter()
    is_text = _is_text(headers)
    for encoded in (await converter.from_json(topic, [value], is_text=lambda _: is_text)).values():
        if isinstance(encoded, MillpondError):
            raise encoded
        value = encoded
        headers = _without_content_type(headers)
    producer = await gateway.cluster.producer()
    if idempotency_key is None:
        try:
            delivery = producer.send_nowait(
                topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
            )
        except (BufferFull, UnknownTopic):  # `send` is slower, but waits for room and for the topic
            pass
        else:
            return await delivery
        return await producer.send(
            topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
        )
    try:
        sent = await producer.send_many(
            topic,
            [value],
            keys=None if key is None else [key],
            headers=None if headers is None else [headers],
            partition=partition,
            timestamps=timestamp,
            idempotency_key=idempotency_key,
        )
    except PartialDelivery as error:
        raise error.failed[0] from None
    return Ack(topic, sent.partitions[0], sent.offsets[0], sent.timestamps[0])
