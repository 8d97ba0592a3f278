"""Notifies the webhooks of queues of messages that have failed permanently.

Each queue has at most one request in flight. Messages that fail meanwhile go into the next request, so an
address that hangs blocks nothing, and a queue in which everything fails sends few requests. Notifications are
not stored: dead letters are the durable record, and a broker that ends may drop a notification.

Dispatchers call `Webhooks.died`. `core/queues/webhook.py` has the request's body and signature.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.queues.pending_changes import Death
from millpond_broker.core.queues.settings import QueueSettings, queue_topic
from millpond_broker.core.queues.webhook import Dead, Network, body, signature
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.logs import event
from millpond_broker.queues.web_requests import post, target_of
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

GATHER_SECONDS: Final = 0.2
"""Messages that fail within this time are reported together."""
LISTED_MAX: Final = 100
"""The maximum number of messages that one request lists. Further ones are only counted."""
REQUEST_SECONDS: Final = 10.0
"""The timeout of one attempt, from the name lookup to the status of the response."""
REQUEST_BACKOFF: Final = Backoff((1.0, 5.0, 30.0, 120.0, 600.0, 1800.0))
"""The pause before each retry of a request. If the last retry fails too, the request is given up."""
POLL_SECONDS: Final = 1.0
"""The time between two checks of whether the queue's webhook has changed."""
REQUESTS_MAX: Final = 8
"""The most concurrent requests, for all queues together."""

Place = tuple[bytes, str]
"""A queue: its topic's id, and its group."""


@dataclass(slots=True)
class _Notice:
    """The failures that the next request reports."""

    dead: list[Dead] = field(default_factory=list)
    count: int = 0
    """The number of all failed messages. `dead` lists at most LISTED_MAX of them."""


class Webhooks:
    """Gathers permanent failures by queue, and sends them to webhooks with retries. `run` is its task."""

    def __init__(
        self,
        metadata: Proposing,
        clock: Clock,
        *,
        new_id: Callable[[], bytes],
        networks: Sequence[Network] = (),
    ) -> None:
        """`networks`: the networks that webhooks may be in, besides public addresses."""
        self._metadata = metadata
        self._clock = clock
        self._new_id = new_id
        self._networks = networks
        self._waiting: dict[Place, _Notice] = {}
        """The failures that no request has taken yet, by queue."""
        self._delivering: dict[Place, None] = {}
        """The queues that have a task which sends their notices."""
        self._room = asyncio.Semaphore(REQUESTS_MAX)
        self._tasks: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Own the tasks of requests until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            try:
                await asyncio.Event().wait()
            finally:
                self._tasks = None  # the group accepts no more tasks

    def died(self, partition: Partition, group: str, deaths: Sequence[Death]) -> None:
        """Queue a notification about messages of a group that have failed permanently."""
        topic = queue_topic(self._metadata.image, partition.topic_id, group)
        if topic is None or not _has_webhook(topic, group):
            return
        place = topic.topic_id, group
        notice = self._waiting.setdefault(place, _Notice())
        name, number = partition.name
        for records, attempts, reason, _ in deaths:
            notice.count += records.end - records.start
            room = LISTED_MAX - len(notice.dead)
            for offset in range(*records)[:room]:
                notice.dead.append(Dead(f"{name}-{number}-{offset}", attempts, reason))
        if place not in self._delivering and self._tasks is not None:
            self._delivering[place] = None
            self._tasks.create_task(self._deliver_notices(place), name=f"webhook of {topic.name}")

    async def _deliver_notices(self, place: Place) -> None:
        """Send a queue's notices one after another, until none waits."""
        _, group = place
        try:
            while place in self._waiting:
                await asyncio.sleep(GATHER_SECONDS)
                await self._deliver(place, self._waiting.pop(place))
        except Exception as error:  # a fault in one webhook must not end the broker, which has other work
            event(_log, logging.ERROR, "webhook_ended", group=group, error=repr(error), trace=error)
        finally:
            del self._delivering[place]

    def _webhook_settings(self, place: Place) -> tuple[str, QueueSettings] | None:
        """Return the topic's name and the queue's current settings; None if the queue has no webhook."""
        topic_id, group = place
        topic = self._metadata.image.topics.get(topic_id)
        if topic is None or not _has_webhook(topic, group):
            return None
        return topic.name, topic.queues[group]

    async def _deliver(self, place: Place, notice: _Notice) -> None:
        """Send one request, with retries. The retries start over if the address or the secret changes."""
        _, group = place
        request_id = f"msg_{self._new_id().hex()}"
        request_body = b""
        retries = iter(REQUEST_BACKOFF.pauses_s)
        while (current := self._webhook_settings(place)) is not None:
            topic, settings = current
            if not request_body:  # made once, so that each retry has the same body
                request_body = body(topic, group, notice.dead, notice.count, self._clock.now_ms())
            reason = await self._post_once(settings, request_id, request_body)
            if reason is None:
                return
            facts = {"topic": topic, "group": group, "error": reason}
            retry_s = next(retries, None)
            if retry_s is None:
                event(_log, logging.WARNING, "webhook_given_up", **facts, messages=notice.count)
                return
            event(_log, logging.INFO, "webhook_failed", **facts, retry_s=retry_s)
            if await self._wait_for_change(place, settings, retry_s):
                retries = iter(REQUEST_BACKOFF.pauses_s)

    async def _wait_for_change(self, place: Place, settings: QueueSettings, seconds: float) -> bool:
        """Wait for `seconds`, or until the address or secret changes. Return whether it has changed."""
        ends_at = self._clock.monotonic() + seconds
        while (left := ends_at - self._clock.monotonic()) > 0:
            await asyncio.sleep(min(left, POLL_SECONDS))
            current = self._webhook_settings(place)
            if current is None:
                return True
            _, current_settings = current
            if _url_and_secret(current_settings) != _url_and_secret(settings):
                return True
        return False

    async def _post_once(self, settings: QueueSettings, request_id: str, request_body: bytes) -> str | None:
        """Make one attempt. Return why it has failed, or None if the webhook has accepted the request."""
        if not settings.webhook_secret:
            return "the queue has no webhook_secret"
        async with self._room:
            headers = signature(settings.webhook_secret, request_id, self._clock.now_ms(), request_body)
            try:
                async with asyncio.timeout(REQUEST_SECONDS):
                    status = await post(target_of(settings.webhook), headers, request_body, self._networks)
            except TimeoutError:
                return f"no answer within {REQUEST_SECONDS:g} s"
            except (OSError, ValueError) as error:
                return str(error) or type(error).__name__
        if 200 <= status < 300:
            return None
        return f"the answer has status {status}"


def _has_webhook(topic: TopicImage, group: str) -> bool:
    return group in topic.queues and bool(topic.queues[group].webhook)


def _url_and_secret(settings: QueueSettings) -> tuple[str, str]:
    return settings.webhook, settings.webhook_secret
