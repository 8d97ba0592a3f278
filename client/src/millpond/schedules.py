"""Scheduled messages, which are written to their topic when they are due.

`Schedules` implements `Producer.schedule` and `Producer.cancel`. `ScheduleAdmin` provides the `client.admin`
methods that list and find scheduled messages.
"""

from __future__ import annotations

import time
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, Final

from millpond._core.admin.scans import Cursor, Scan
from millpond._core.backoff import Deadline
from millpond._core.queue_messages import ScheduledMessage as ScheduledMessage  # noqa: PLC0414 - its public place
from millpond._core.schedule_times import when_of
from millpond._transactions.parts import AnyProducer, part_of
from millpond._transport.admin.metadata import catch_up
from millpond._transport.connection.connection import Connection
from millpond._transport.producer import scheduling
from millpond._transport.producer.expiry import expiring_at
from millpond._transport.producer.topic import HeadersLike
from millpond.wire.as_dict import AsDict
from millpond.wire.companions import PRIORITIES, Priority
from millpond.wire.durations import Duration
from millpond.wire.needs import NEED_CODES, Need

if TYPE_CHECKING:
    from millpond._transport.producer.staging import Staging
    from millpond._transport.producer.transactional import Transactional

__all__ = ["ScheduleAdmin", "Scheduled", "ScheduledMessage"]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
SCAN_MAX: Final = 1000
"""The most messages that a step of `scan_scheduled` takes from each broker."""


@dataclass(frozen=True, kw_only=True)
class Scheduled(AsDict):
    """The result of `Producer.schedule`: a message that the brokers keep until it is due.

    To cancel it, pass its `topic` and `id` to `Producer.cancel`.
    """

    topic: str
    id: str
    """The ID that you chose, or the one that the broker generated."""
    at: datetime
    """When the message is due, in UTC."""
    replaced: bool = False
    """Whether this replaced a pending message with the same ID, which will no longer be sent.

    It is also `False` if the broker's first response was lost, so that the result is unknown.
    """


class ScheduleAdmin:
    """The `client.admin` methods for inspecting scheduled messages."""

    _connection: Connection

    async def list_scheduled(
        self, topic: str, *, limit: int = 100, values: bool = False, timeout: Duration | None = None
    ) -> list[ScheduledMessage]:
        """List a topic's scheduled messages of all priorities, ordered by due time.

        Messages that are currently being sent are not listed.

        If the topic rejects a due message, for example because of its size, the message is set aside and an
        alert names the topic. A message that is waiting for space in the key index is retried every few
        seconds.

        Args:
            topic: The name of an existing topic.
            limit: The maximum number of messages to return, up to 10,000.
            values: Whether to include each message's value and headers.
            timeout: Seconds to wait. Defaults to the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
        """
        deadline = self._connection.deadline(timeout)
        view = await self._connection.topic(topic, deadline)
        found = await scheduling.list_scheduled(
            self._connection, view.topic_id, limit, deadline, values=values
        )
        return [_scheduled_message(topic, message) for message in found]

    async def scan_scheduled(
        self,
        topic: str | None = None,
        *,
        after: Cursor | None = None,
        each: int = 100,
        values: bool = False,
        timeout: Duration | None = None,
    ) -> Scan[ScheduledMessage]:
        """Read scheduled messages page by page, ordered by due time.

        Args:
            topic: The name of an existing topic, or `None` for all topics that the caller may read.
            after: The cursor from the previous page's `Scan.rest`, or `None` for the first page.
            each: The maximum number of messages per broker in one page, capped at 1,000.
            values: Whether to include each message's value and headers.
            timeout: Seconds to wait. Defaults to the client's timeout.

        Returns:
            One page of messages. Its `rest` gives the cursor for the next page.

        Raises:
            UnknownTopic: The topic does not exist.
        """
        connection = self._connection
        position = () if after is None else after.position
        deadline = connection.deadline(timeout)
        if after is None:
            # The first scheduled message may have just created the internal topic.
            await catch_up(connection, deadline)
        topic_id = b"" if topic is None else (await connection.topic(topic, deadline)).topic_id
        found, has_more = await scheduling.scan(
            connection, topic_id, position, min(each, SCAN_MAX), deadline, values=values
        )
        names = {view.topic_id: name for name, view in connection.view.topics.items()}
        known = [it for it in found if it.topic_id in names]

        def rest(taken: int) -> Cursor | None:
            """Return the cursor after the first `taken` messages of this step, or None if none is left."""
            if taken < len(known):
                return Cursor(position=tuple(known[taken - 1].position) if taken else position)
            return Cursor(position=tuple(found[-1].position)) if has_more else None

        return Scan([_scheduled_message(names[it.topic_id], it.message) for it in known], rest)

    async def find_scheduled(
        self,
        topic: str,
        id: str,  # noqa: A002 - as in `schedule`
        *,
        timeout: Duration | None = None,
    ) -> ScheduledMessage | None:
        """Look up a scheduled message by its ID.

        Args:
            topic: The topic that the message was scheduled for.
            id: The ID passed to `Producer.schedule`, or the generated one in `Scheduled.id`.
            timeout: Seconds to wait. Defaults to the client's timeout.

        Returns:
            The message, with its value and headers. `None` if it was cancelled, was never scheduled, or has
            already been written to its topic, where `find_message` can find it.

        Raises:
            UnknownTopic: The topic does not exist.
        """
        deadline = self._connection.deadline(timeout)
        view = await self._connection.topic(topic, deadline)
        found = await scheduling.find(self._connection, topic, view.topic_id, id, deadline)
        return None if found is None else _scheduled_message(topic, found)

    async def _cancel_scheduled(self, topic: str) -> int:
        """Cancel all of a topic's scheduled messages, and return their number."""
        return await scheduling.cancel_all(self._connection, topic)


def _scheduled_message(topic: str, message: Any) -> ScheduledMessage:
    return ScheduledMessage(
        topic=topic,
        id=message.id,
        at=_to_datetime(message.due_ms),
        key=message.key if message.HasField("key") else None,
        size_bytes=message.size_bytes,
        priority=PRIORITIES[message.priority],
        cron=message.cron.expression,
        timezone=message.cron.timezone,
        reason=message.reason,
        version=message.version,
        value=message.value if message.HasField("value") else None,
        headers={header.name: header.value for header in message.headers},
    )


def _to_datetime(due_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=due_ms)


class Schedules:
    """Schedules and cancels messages for one producer."""

    def __init__(
        self, connection: Connection, producer: AnyProducer, transactional: Transactional | None, need: Need
    ) -> None:
        self._connection = connection
        self._need = need
        self._producer = part_of(producer)
        self._scheduler = scheduling.Scheduler(connection)
        self._transactional = transactional

    def _current_staging(self) -> Staging | None:
        """Return the staging area of the caller's transaction, or None outside a transaction."""
        return None if self._transactional is None else self._transactional.staging()

    async def schedule(
        self,
        topic: str,
        value: Any,
        *,
        delay: Duration | None = None,
        at: int | datetime | None = None,
        cron: str | None = None,
        every: Duration | None = None,
        timezone: str | tzinfo = "UTC",
        ttl: Duration | None = None,
        id: str | None = None,  # noqa: A002 - as in the public method
        key: Any = None,
        headers: HeadersLike | None = None,
        priority: Priority | None = None,
        timeout: Duration | None = None,
    ) -> Scheduled:
        """Schedule a message, as `Producer.schedule` describes."""
        when = when_of(delay=delay, at=at, cron=cron, every=every, timezone=timezone, ttl=ttl)
        if id is not None and (not isinstance(id, str) or not id):
            raise ValueError(f"id must be a str that is not empty, not {id!r}")
        if when.cron and id is None:
            given = "every" if cron is None else "cron"
            raise TypeError(f"{given}= needs an id=, so that declaring a schedule again replaces it")
        if (expires_ms := when.expires_ms(time.time_ns() // 1_000_000)) is not None:
            headers = expiring_at(headers, expires_ms)
        deadline = self._connection.deadline(timeout)
        bound = self._producer.topic(topic, priority)
        bound.pipeline.check()
        staging = self._current_staging()
        with nullcontext() if staging is None else staging.call():
            view = await self._connection.topic(topic, deadline)
            await bound.learn(deadline)  # the first message of a priority creates the topic for it
            value_bytes, key_bytes, had, _ = bound.record(value, key, headers, None)
            message = scheduling.message_of(
                view.topic_id, value_bytes, key_bytes, had, message_id=id or "", priority=priority, when=when
            )
            scheduling.check_size(message, min(view.record_bytes_max, self._connection.view.batch_bytes_max))
            message.need = NEED_CODES[self._need]
            found = await (staging or self._scheduler).schedule(topic, message, deadline)
        tracer = self._connection.telemetry.tracer
        if tracer is not None and (span := tracer.begun(had)) is not None:
            span.end(topic=bound.name, scheduled_id=found.id)
        return Scheduled(topic=topic, id=found.id, at=_to_datetime(found.due_ms), replaced=found.replaced)

    async def cancel(
        self, topic: str, message_id: str, if_version: str | None, timeout: Duration | None
    ) -> bool:
        """Cancel a scheduled message, as `Producer.cancel` describes."""
        if not isinstance(message_id, str):
            raise TypeError(f"id must be a str, such as that of a Scheduled, not {type(message_id).__name__}")
        if if_version == "":
            raise ValueError("if_version is empty; pass the version of a ScheduledMessage")
        deadline: Deadline = self._connection.deadline(timeout)
        if (staging := self._current_staging()) is not None:
            if if_version is not None:
                raise TypeError("if_version= does not work in a transaction; cancel outside it")
            with staging.call():
                view = await self._connection.topic(topic, deadline)
                message = scheduling.cancellation_of(view.topic_id, message_id)
                return (await staging.schedule(topic, message, deadline)).replaced
        view = await self._connection.topic(topic, deadline)
        return await scheduling.cancel(
            self._connection, topic, view.topic_id, message_id, deadline, if_version=if_version or ""
        )
