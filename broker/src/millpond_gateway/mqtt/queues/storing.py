"""Stores messages in queues: those that clients send there, and those of ordinary topics that queues bind.

The jobs of one queue reach the producer in the order in which they came, except for jobs with a delay.
Usually that happens at once. When a job has to wait, the later jobs of its queue wait in a *line* behind it.
`work_queues` is the only caller.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

import millpond
from millpond.errors import (
    BufferFull,
    InvalidRecord,
    InvalidTopicName,
    MillpondError,
    QueueFull,
    RecordTooLarge,
    UnknownTopic,
)
from millpond_gateway.mqtt.packets import NO_PROPERTIES, Publish
from millpond_gateway.mqtt.queue_port import Unavailable
from millpond_gateway.mqtt.queues.answers import is_refused_by_queue
from millpond_gateway.mqtt.queues.catalog import Catalog
from millpond_gateway.mqtt.queues.first_jobs import FirstJobs
from millpond_gateway.mqtt.queues.making import QueueAdmin
from millpond_gateway.mqtt.queues.messages import (
    PARTITION_KEY,
    SOURCE,
    JobOptions,
    headers_of,
    ttl_of,
    with_expiry_header,
)
from millpond_gateway.mqtt.queues.names import BadName
from millpond_gateway.mqtt.queues.source import Start
from millpond_gateway.shared.cluster import Cluster

UNANSWERED_BYTES_MAX: Final = 64 << 20
"""The most memory for messages with QoS 0 that are being stored. They need a limit of their own, because
their senders wait for no acknowledgement that would slow them down.
"""
OVERHEAD_BYTES: Final = 4096
"""The memory that a message with QoS 0 takes in addition to its payload."""
TELL_SECONDS: Final = 60.0
"""The shortest interval between two warnings about dropped messages."""

T = TypeVar("T")
_OWN_FAULTS: Final = (RecordTooLarge, InvalidRecord, InvalidTopicName, QueueFull, ValueError)
"""Errors that concern only the job that gets them, and not the jobs that wait behind it."""

_log: Final = logging.getLogger("millpond")


@dataclass(slots=True, eq=False)
class PendingJob:
    """A job on its way into a queue."""

    topic: str
    payload: bytes
    options: dict[str, Any]
    """Arguments for the producer."""
    sent_to: str = ""
    """The MQTT topic to which the client has sent the job. Empty for a copy that comes through a binding."""
    is_admitted: bool = False
    """Whether the job has passed the queue's limits, and counts towards the queue's depth."""
    turn: asyncio.Future[None] | None = None
    """Set when the job joins a line. It is done once the job has a new `delivery`, or an `error`."""
    delivery: millpond.Delivery | None = None
    error: Exception | None = None
    is_resent: bool = False
    """Whether the job was sent again because its queue's topic was missing. That is done only once."""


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
        self._first_jobs = FirstJobs(cluster, start)
        self._producer: millpond.Producer[bytes, bytes] | None = None
        """None until the catalog is loaded. So with a producer, the catalog can be asked without waiting."""
        self._sent: dict[str, dict[PendingJob, None]] = {}
        """The jobs that the producer has got, by topic and in order, until `_stored` has their outcome."""
        self._waiting: dict[str, deque[PendingJob]] = {}
        """For each topic, the line of jobs that wait to be handed to the producer. It needs no limit here,
        because each connection limits its client's messages in progress.
        """
        self._unanswered_bytes = 0
        """The size of the messages with QoS 0 that are being stored."""
        self._dropped = 0
        """How many messages were dropped since the last warning."""
        self._told_at = -math.inf

    def reserve_memory(self, publish: Publish) -> bool:
        """Reserve memory for a message with QoS 0, until `free_memory`. Returns False if there is no room,
        and the message is dropped.
        """
        if not publish.qos:
            size = len(publish.payload) + OVERHEAD_BYTES
            if self._unanswered_bytes + size > UNANSWERED_BYTES_MAX:
                self._count_dropped(1)
                return False
            self._unanswered_bytes += size
        return True

    def free_memory(self, publish: Publish) -> None:
        """Free what was reserved for a message."""
        if not publish.qos:
            self._unanswered_bytes -= len(publish.payload) + OVERHEAD_BYTES

    def _count_dropped(self, count: int) -> None:
        """Count dropped messages, and warn at a limited rate."""
        self._dropped += count
        now = asyncio.get_running_loop().time()
        if self._dropped and now - self._told_at >= TELL_SECONDS:
            what = "queues have not stored %d messages, because they are full, forbidden or too slow"
            _log.warning(what, self._dropped)
            self._dropped = 0
            self._told_at = now

    def store(self, topic: str, publish: Publish, wanted: JobOptions) -> Awaitable[None]:
        """Begin to store a job. The result must be awaited, and raises BadName, Unavailable and
        MillpondError. A job with a delay is stored only once the result is awaited.
        """
        if publish.properties is NO_PROPERTIES:
            return self._send_in_order(PendingJob(topic, publish.payload, {}, publish.topic))
        headers = headers_of(publish.properties)
        options: dict[str, Any] = {"key": wanted.key, "headers": headers or None, "priority": wanted.priority}
        job = PendingJob(topic, publish.payload, options, publish.topic)
        if not wanted.delay:
            options["ttl"] = wanted.ttl
            return self._send_in_order(job)
        options["delay"] = wanted.delay
        if wanted.ttl is not None:
            options["headers"] = with_expiry_header(headers, wanted.delay + wanted.ttl)
        return self._schedule(job)

    async def _schedule(self, job: PendingJob) -> None:
        producer = await self._open()
        self._check(job)
        schedule = partial(producer.schedule, job.topic, job.payload, **job.options)
        await self._write_creating_queue(job.topic, schedule)

    async def _open(self) -> millpond.Producer[bytes, bytes]:
        """Wait for the catalog, and return the producer."""
        if self._producer is None:
            await self._catalog.wait_until_loaded()
            self._producer = await self._cluster.producer()
        return self._producer

    def _check(self, job: PendingJob) -> int | None:
        """Raise BadName or RecordTooLarge unless the queue takes this job. Returns the queue's depth limit,
        or None.

        The size is checked here because the topic's own limit is higher than the queue's, to allow for keys
        and headers.
        """
        if self._catalog.has_dead_letters(job.sent_to):
            raise BadName("only workers can make dead letters")
        settings = self._catalog.loaded_settings_of(job.topic)
        if settings is None:
            return None
        if job.sent_to and settings.binds and settings.has_ttl_for_copies:
            raise BadName(
                "a queue with binds drops unfinished messages after 7 days; to send it jobs, first choose its"
                ' ttl: publish {"ttl": null} or {"ttl": 604800} to $admin/queue/NAME/config'
            )
        if len(job.payload) > settings.message_bytes:
            raise RecordTooLarge(size_bytes=len(job.payload), limit_bytes=settings.message_bytes)
        return settings.depth

    def _send_in_order(self, job: PendingJob) -> Awaitable[None]:
        """Hand a job to the producer after all earlier ones for its topic: usually within this call. The
        result must be awaited, at any time.
        """
        if self._producer is not None and job.topic not in self._waiting:
            try:
                depth = self._check(job)
                job.is_admitted = depth is None or self._first_jobs.try_admit(job.topic, depth)
                if job.is_admitted:
                    self._note_sent(job, self._producer.send_nowait(job.topic, job.payload, **job.options))
            except (UnknownTopic, BufferFull):
                # The job joins the line below, whose task creates the queue or waits for room.
                pass
            except (MillpondError, ValueError) as error:
                job.error = error
        if job.delivery is None and job.error is None:
            self._line_for(job).append(job)
        return self._stored(job)

    def _note_sent(self, job: PendingJob, delivery: millpond.Delivery) -> None:
        job.delivery = delivery
        self._sent.setdefault(job.topic, {})[job] = None

    async def _stored(self, job: PendingJob) -> None:
        """Wait until a job is durable."""
        try:
            while True:
                # A loop, since the job may be resent, with a new turn, before this task wakes up.
                while job.turn is not None and not job.turn.done():
                    await job.turn
                if job.error is not None:
                    raise job.error
                assert job.delivery is not None, "it has no error"
                was_resent = job.is_resent
                try:
                    await job.delivery
                except UnknownTopic:
                    if was_resent:
                        raise
                    self._resend(job.topic)
                else:
                    return
        finally:
            if job.turn is not None:
                job.turn.cancel()
            if job in (sent := self._sent.get(job.topic, {})):
                del sent[job]
                if not sent:
                    del self._sent[job.topic]

    def _resend(self, topic: str) -> None:
        """Resend the jobs that the producer has for a queue that was just deleted. They all go to the front
        of the line, so that they keep their order.
        """
        for job in reversed(self._sent.get(topic, {})):
            if not job.is_resent:
                job.is_resent = True
                self._line_for(job).appendleft(job)

    def _line_for(self, job: PendingJob) -> deque[PendingJob]:
        """Give a job a new `turn`, and return the line of its topic, into which the caller puts the job.

        A job waits there for the catalog, for a count of the queue's jobs, for the queue to be created, or
        for room in the producer.
        """
        if job.topic not in self._waiting:
            self._waiting[job.topic] = deque()
            self._start(self._enqueue_waiting(job.topic), "mqtt-queue-waiting")
        job.turn = asyncio.get_running_loop().create_future()
        return self._waiting[job.topic]

    async def _enqueue_waiting(self, topic: str) -> None:
        """Pass a topic's waiting jobs to the producer in order.

        If a job fails for a reason other than _OWN_FAULTS, the jobs behind it fail too. Otherwise they would
        overtake it when its client sends it again, and each of them would wait just as long for the same
        error.
        """
        waiting = self._waiting[topic]
        failure: Exception = Unavailable("the message could not be handed to the cluster")
        try:
            while waiting:
                job = waiting[0]
                fault = None
                try:
                    if not await self._enqueue(job):
                        continue
                except _OWN_FAULTS as error:
                    fault = error
                waiting.remove(job)  # resent jobs may be ahead of this one by now
                _end_turn(job, fault)
        except (MillpondError, Unavailable) as error:
            failure = error
        finally:
            for job in self._waiting.pop(topic):
                _end_turn(job, failure)

    async def _enqueue(self, job: PendingJob) -> bool:
        """Hand a job to the producer. Returns False if earlier ones have to be resent first."""
        producer = await self._open()
        if job.delivery is not None:
            with suppress(UnknownTopic):
                await job.delivery
                return True  # the job was stored after all: before the deletion, or in the new queue
        if not job.is_admitted and (depth := self._check(job)) is not None:
            await self._first_jobs.admit(job.topic, depth, len(self._sent.get(job.topic, ())))
        job.is_admitted = True
        enqueue = partial(producer.enqueue, job.topic, job.payload, **job.options)
        try:
            delivery = await enqueue()
        except UnknownTopic:
            self._resend(job.topic)
            if self._waiting[job.topic][0] is not job:
                return False
            delivery = await self._write_creating_queue(job.topic, enqueue)
        if job.turn is not None and not job.turn.cancelled():  # otherwise nobody waits for it any more
            self._note_sent(job, delivery)
        return True

    async def _write_creating_queue(self, topic: str, write: Callable[[], Awaitable[T]]) -> T:
        """Call `write`. If the queue is missing, create it and call `write` again."""
        try:
            return await write()
        except UnknownTopic:
            if not self._creates:
                raise
        await self._maker.create_on_first_use(topic)
        return await write()

    async def copy_to_queues(self, publish: Publish) -> None:
        """Store a message of an ordinary topic in all queues that bind it. Raises Unavailable.

        A queue that is full is skipped, with a warning in the gateway's log. A client that publishes to an
        ordinary topic should not have to wait for that queue's workers.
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
        options = {"key": key.encode(), "headers": headers, "ttl": ttl_of(properties)}
        try:
            await self._send_in_order(PendingJob(topic, publish.payload, options))
        except MillpondError as error:
            if is_refused_by_queue(error):
                return False
            raise
        return True


def _end_turn(job: PendingJob, error: Exception | None) -> None:
    """Wake the task that waits for a job's turn. With an `error`, the job has failed."""
    job.error = error
    if job.turn is not None and not job.turn.done():
        job.turn.set_result(None)
