"""Stores messages in queues: those that clients send there, and those of ordinary topics that queues bind."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar

from millpond.errors import BufferFull, InvalidTopicName, MillpondError, RecordTooLarge, UnknownTopic
from millpond_gateway.mqtt.packets import Publish
from millpond_gateway.mqtt.queue_port import Unavailable
from millpond_gateway.mqtt.queues.answers import is_refused_by_queue
from millpond_gateway.mqtt.queues.catalog import Catalog
from millpond_gateway.mqtt.queues.first_jobs import FirstJobs
from millpond_gateway.mqtt.queues.making import QueueAdmin
from millpond_gateway.mqtt.queues.messages import (
    PARTITION_KEY,
    SOURCE,
    headers_of,
    job_options_of,
    ttl_of,
    with_expiry_header,
)
from millpond_gateway.mqtt.queues.settings import Settings
from millpond_gateway.mqtt.queues.source import Start
from millpond_gateway.shared.cluster import Cluster

UNANSWERED_BYTES_MAX: Final = 64 << 20
"""The limit for messages with QoS 0 that are being stored. No acknowledgement slows their senders."""
TASK_BYTES: Final = 4096
"""The memory that such a message takes in addition to its payload."""
TELL_SECONDS: Final = 60.0
"""The shortest interval between two warnings about dropped messages."""

T = TypeVar("T")
Enqueue = Callable[[], Awaitable[Awaitable[object]]]
"""Hands a message to the producer, and returns its delivery."""

_log: Final = logging.getLogger("millpond")


class QueueWriter:
    """Writes messages to queues, in order. `start` runs a background task. `creates`: whether a missing queue
    is created.
    """

    def __init__(
        self, cluster: Cluster, catalog: Catalog, maker: QueueAdmin, start: Start, *, creates: bool
    ) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._maker = maker
        self._creates = creates
        self._start = start
        self._first_jobs = FirstJobs(cluster)
        self._waiting: dict[str, deque[tuple[Enqueue, asyncio.Future[Awaitable[object]]]]] = {}
        """The messages that wait, by topic. Connections limit how many each client has in progress."""
        self._unanswered_bytes = 0
        """The size of the messages with QoS 0 that are being stored."""
        self._dropped = 0
        """How many messages were dropped since the last warning."""
        self._told_at = -math.inf

    @contextmanager
    def reserve_memory(self, publish: Publish) -> Iterator[bool]:
        """Reserve memory for a message with QoS 0, and yield whether there was room. Otherwise it is
        dropped.
        """
        size = 0 if publish.qos else len(publish.payload) + TASK_BYTES
        if size and self._unanswered_bytes + size > UNANSWERED_BYTES_MAX:
            self._count_dropped(1)
            yield False
            return
        self._unanswered_bytes += size
        try:
            yield True
        finally:
            self._unanswered_bytes -= size

    def _count_dropped(self, count: int) -> None:
        """Count dropped messages, and warn at a limited rate."""
        self._dropped += count
        now = asyncio.get_running_loop().time()
        if self._dropped and now - self._told_at >= TELL_SECONDS:
            what = "queues have not stored %d messages, because they are full, forbidden or too slow"
            _log.warning(what, self._dropped)
            self._dropped, self._told_at = 0, now

    async def store(self, topic: str, publish: Publish) -> None:
        """Store a job as its user properties say. Raises BadProperty, Unavailable and MillpondError."""
        wanted, headers = job_options_of(publish.properties), headers_of(publish.properties)
        options: dict[str, Any] = {"key": wanted.key, "headers": headers or None, "priority": wanted.priority}
        if not wanted.delay:
            await self._send_in_order(topic, publish.payload, ttl=wanted.ttl, **options)
            return
        options["delay"] = wanted.delay
        if wanted.ttl is not None:
            options["headers"] = with_expiry_header(headers, wanted.delay + wanted.ttl)
        await self._check_size(topic, publish.payload)
        producer = await self._cluster.producer()
        await self._write_creating_queue(topic, lambda: producer.schedule(topic, publish.payload, **options))

    async def _send_in_order(self, topic: str, payload: bytes, **options: Any) -> None:
        """Store a message after all earlier ones for its topic, even if those wait for the queue to be
        created.
        """
        settings = await self._check_size(topic, payload)
        producer = await self._cluster.producer()
        async with self._first_jobs.admitted(topic, settings.depth if settings else None):
            delivery: Awaitable[object] | None = None
            if topic not in self._waiting:
                with suppress(UnknownTopic, BufferFull):
                    delivery = producer.send_nowait(topic, payload, **options)
            if delivery is None:
                delivery = await self._add_waiting(topic, lambda: producer.enqueue(topic, payload, **options))
            try:
                await delivery
            except UnknownTopic:  # it was deleted a moment ago
                await self._write_creating_queue(topic, lambda: producer.send(topic, payload, **options))

    def _add_waiting(self, topic: str, enqueue: Enqueue) -> asyncio.Future[Awaitable[object]]:
        """Queue a message behind those that wait for their queue to be created, or for room in the
        producer.
        """
        if topic not in self._waiting:
            self._waiting[topic] = deque()
            self._start(self._enqueue_waiting(topic), "mqtt-queue-waiting")
        enqueued: asyncio.Future[Awaitable[object]] = asyncio.get_running_loop().create_future()
        self._waiting[topic].append((enqueue, enqueued))
        return enqueued

    async def _enqueue_waiting(self, topic: str) -> None:
        """Pass a topic's waiting messages to the producer in order. If one fails through no fault of its own,
        those behind it fail too: they would overtake it, and each would wait as long again.
        """
        waiting = self._waiting[topic]
        failure: Exception = Unavailable("the message could not be handed to the cluster")
        try:
            while waiting:
                enqueue, enqueued = waiting[0]
                try:
                    delivery = await self._write_creating_queue(topic, enqueue)
                except (RecordTooLarge, InvalidTopicName, ValueError) as error:
                    if not enqueued.done():
                        enqueued.set_exception(error)
                else:
                    if not enqueued.done():
                        enqueued.set_result(delivery)
                waiting.popleft()
        except MillpondError as error:
            failure = error
        finally:
            for _, enqueued in self._waiting.pop(topic):
                if not enqueued.done():
                    enqueued.set_exception(failure)

    async def _write_creating_queue(self, topic: str, write: Callable[[], Awaitable[T]]) -> T:
        """Call `write`. If the queue is missing, create it and call `write` again."""
        try:
            return await write()
        except UnknownTopic:
            if not self._creates:
                raise
        await self._maker.create_on_first_use(topic)
        return await write()

    async def _check_size(self, topic: str, payload: bytes) -> Settings | None:
        """Enforce the queue's limit for payloads, and return its settings. The topic's limit is higher, to
        allow for keys and headers.
        """
        settings = await self._catalog.settings_of(topic)
        if settings is not None and len(payload) > settings.message_bytes:
            raise RecordTooLarge(size_bytes=len(payload), limit_bytes=settings.message_bytes)
        return settings

    async def copy_to_queues(self, publish: Publish) -> None:
        """Store a message of an ordinary topic in all queues that bind it. Raises Unavailable.

        A queue that is full stores nothing, which the log tells: those who publish to an ordinary topic are
        not to wait for its workers.
        """
        topics = await self._catalog.queue_topics_bound_to(publish.topic)
        if not topics:
            return
        try:
            stored = await asyncio.gather(*(self._store_copy(topic, publish) for topic in topics))
        except MillpondError as error:
            raise Unavailable(str(error)) from error
        self._count_dropped(stored.count(False))

    async def _store_copy(self, topic: str, publish: Publish) -> bool:
        """Store a copy in one queue. Returns False if the queue refuses it for good."""
        properties = publish.properties
        headers = [*headers_of(properties, (PARTITION_KEY, SOURCE)), (SOURCE, publish.topic.encode())]
        key = properties.user_property(PARTITION_KEY) or publish.topic  # keeps each MQTT topic in order
        try:
            await self._send_in_order(
                topic, publish.payload, key=key.encode(), headers=headers, ttl=ttl_of(properties)
            )
        except MillpondError as error:
            if is_refused_by_queue(error):
                return False
            raise
        return True
