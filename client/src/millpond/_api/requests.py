"""Request and reply: messages that a worker answers. `Producer.request` sends them.

Replies come through a topic that the first request creates: one for each principal, or REPLIES in an
unsecured cluster. Each requesting producer reads one of its partitions, from the end, before it sends its
first request. Nobody has to clean up after a program that died: its requests expire, and replies are kept for
some minutes only.
"""

from __future__ import annotations

import asyncio
import math
import random
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from itertools import count
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import TopicView
from millpond._core.consumer.record_batch import Reading, deserialize_record
from millpond._platform.background import Tasks
from millpond._platform.deferred_imports import importing
from millpond._serde.serdes import Deserializer, Value, decode_with
from millpond._transport.admin.access import identify
from millpond._transport.admin.topics import create_topic
from millpond._transport.connection.connection import Connection
from millpond._transport.producer.expiry import expiring
from millpond.wire.companions import REPLIES, REPLY_TO, REQUEST_ERROR, REQUEST_ID
from millpond.wire.durations import Duration
from millpond.wire.errors import (
    ClientClosed,
    MillpondError,
    OperationTimeout,
    Outcome,
    RequestFailed,
    TopicExists,
    UnknownTopic,
    caused,
)
from millpond.wire.records.record import Headers, Record
from millpond.wire.replies import OWN_PARTITIONS, SETTINGS, replies_of

if TYPE_CHECKING:
    from millpond.consumer import Consumer

PARTITIONS: Final = 8
"""The partitions of REPLIES. A requester reads every reply in its partition, also those for other
requesters. So with many requesters, add partitions.
"""
REPLICAS: Final = 2
"""Enough replicas to survive a broker failure. A third would make each request slower on busy brokers."""
EXPIRY_MARGIN_SECONDS: Final = 1.0
"""A request expires this long after its time-out, because the requester's and worker's clocks may differ."""

Reply = Record[bytes | None, bytes | None]


class Request:
    """One request, from before it is sent until its reply arrives."""

    def __init__(self, topic: str, headers: Headers, deadline: Deadline) -> None:
        self.topic: Final = topic
        self.headers: Final = headers
        self.deadline: Final = deadline
        self.reply: Final[asyncio.Future[Reply | MillpondError]] = asyncio.get_running_loop().create_future()

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Convert a TimeoutError in the block into this request's OperationTimeout."""
        with _raising_reply_timeout(self.topic, self.deadline):
            yield


@contextmanager
def _raising_reply_timeout(topic: str, deadline: Deadline) -> Iterator[None]:
    try:
        yield
    except TimeoutError as error:
        late = OperationTimeout(
            what=f"waiting for the reply to a request to {topic!r}", timeout=deadline.timeout
        )
        raise caused(late, error if isinstance(error, MillpondError) else None)  # noqa: B904 - `caused` chains it


def reply_reader(deserializer: Deserializer[Value] | None) -> Callable[[Reply], Value | None]:
    """Return the function that takes the result from a reply. Raises TypeError for a bad deserializer."""
    reading = Reading(None, None if deserializer is None else decode_with(deserializer, "reply_deserializer"))
    return lambda reply: deserialize_record(reply, reading).value


class Requests:
    """Tracks a producer's pending requests, and reads their replies."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._waiting: WeakValueDictionary[bytes, Request] = WeakValueDictionary()
        """Pending requests by id. A caller that gives up drops the request, which removes its entry."""
        self._tasks = Tasks("producer")
        self._opening = asyncio.Lock()
        self._replies: Consumer[bytes | None, bytes | None] | None = None
        self._address = b""
        """The reply address: the topic and the partition that this producer reads."""
        self._asker = secrets.token_hex(8)
        """A random prefix that tells this producer's request ids from those of other producers."""
        self._numbers = count()

    async def begin(self, topic: str, headers: object, timeout: Duration | None) -> Request:
        """Return a new request with its headers, after making sure that replies are being read."""
        deadline = self._connection.deadline(timeout)
        with _raising_reply_timeout(topic, deadline):
            async with asyncio.timeout_at(deadline.at), self._opening:
                if self._replies is None:
                    await self._start_reading_replies(deadline)
        request_id = f"{self._asker}-{next(self._numbers)}".encode()
        left_s = self._connection.left_s(deadline) + EXPIRY_MARGIN_SECONDS
        pairs = expiring(headers, left_s).multi_items()
        had = Headers([*pairs, (REPLY_TO, self._address), (REQUEST_ID, request_id)])
        request = self._waiting[request_id] = Request(topic, had, deadline)
        return request

    async def reply(self, request: Request) -> Reply:
        """Wait for the reply. Raises RequestFailed if the handler raised, and OperationTimeout."""
        with request.timed():
            async with asyncio.timeout_at(request.deadline.at):
                reply = await request.reply
        if isinstance(reply, MillpondError):
            raise reply
        if (reason := reply.headers.get(REQUEST_ERROR)) is not None:
            raise RequestFailed(topic=request.topic, reason=reason.decode(errors="replace"))
        return reply

    async def close(self) -> None:
        """Stop reading. Requests that still wait fail with ClientClosed."""
        if self._replies is not None:
            await self._replies.close()
        await self._tasks.stop()
        self._fail_pending_requests(ClientClosed(what="producer"))

    async def _start_reading_replies(self, deadline: Deadline) -> None:
        """Start reading one partition of the reply topic from its end, and set the reply address."""
        with importing:
            from millpond.consumer import Consumer  # noqa: PLC0415 - most producers send no requests

        caller = await identify(self._connection, deadline)
        name = replies_of(caller.name) if caller.secured else REPLIES
        topic = await self._ensure_reply_topic(name, deadline)
        led = [each.partition for each in topic.partitions if each.leader is not None]
        number = random.choice(led or range(len(topic.partitions)))  # noqa: S311 - spreads askers, guards nothing
        replies: Consumer[bytes | None, bytes | None] = Consumer(
            self._connection,
            name,
            partitions=[number],
            start="end",
            on_gap="warn",
            trouble_timeout=math.inf,
        )
        await replies
        self._address = f"{name}/{number}".encode()
        self._tasks.start(self._read(replies), "replies")
        self._replies = replies

    async def _ensure_reply_topic(self, name: str, deadline: Deadline) -> TopicView:
        try:
            return await self._connection.topic(name, deadline)
        except UnknownTopic:
            pass
        try:
            return await create_topic(
                self._connection,
                name,
                deadline,
                partitions=PARTITIONS if name == REPLIES else OWN_PARTITIONS,
                replicas=min(REPLICAS, len(self._connection.view.brokers)),
                min_insync=1,
                config=SETTINGS,
            )
        except TopicExists:  # another requester created it first
            return await self._connection.topic(name, deadline)

    async def _read(self, replies: Consumer[bytes | None, bytes | None]) -> None:
        """Pass replies to their requests until the producer is closed or the topic is deleted."""
        try:
            async for record in replies:
                request = self._waiting.get(record.headers.get(REQUEST_ID, b""))
                if request is not None and not request.reply.done():
                    request.reply.set_result(record)
        except MillpondError as error:
            self._replies = None  # the next request starts listening again
            self._fail_pending_requests(error)
            await replies.close()

    def _fail_pending_requests(self, error: MillpondError) -> None:
        """Fail all pending requests. Their handlers may still have run."""
        for request in list(self._waiting.values()):
            if not request.reply.done():
                failure = copy(error)
                failure.outcome = Outcome.UNKNOWN
                request.reply.set_result(failure)
