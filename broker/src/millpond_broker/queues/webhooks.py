"""Tells the webhooks of queues which messages have failed for good.

Each queue has one request under way. What dies meanwhile goes with the next one, so that an address that
hangs holds up nothing, and a queue of which everything dies sends few requests. Nothing of this is stored:
dead letters are what counts, and a broker that ends may leave a webhook untold.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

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
"""Messages that die in this time are told together."""
LISTED_MAX: Final = 100
"""Messages that one request names. Others are only counted."""
REQUEST_SECONDS: Final = 10.0
"""For one attempt, from the look-up of the name to the status of the answer."""
RETRIES_SECONDS: Final = (1.0, 5.0, 30.0, 120.0, 600.0, 1800.0)
"""Before each further attempt."""
POLL_SECONDS: Final = 1.0
"""Between two looks whether the queue has another webhook by now."""
REQUESTS_MAX: Final = 8
"""At the same time, of all queues."""

Place = tuple[bytes, str]
"""A queue: its topic's id, and its group."""


@dataclass(slots=True)
class _Notice:
    """What is to be told."""

    dead: list[Dead] = field(default_factory=list)
    count: int = 0


class Webhooks:
    """See the module. `run` is its task."""

    def __init__(
        self,
        metadata: Proposing,
        clock: Clock,
        *,
        new_id: Callable[[], bytes],
        networks: Sequence[Network] = (),
    ) -> None:
        """`networks`: where webhooks may be, besides public addresses."""
        self._metadata = metadata
        self._clock = clock
        self._new_id = new_id
        self._networks = networks
        self._waiting: dict[Place, _Notice] = {}
        self._telling: dict[Place, None] = {}
        self._room = asyncio.Semaphore(REQUESTS_MAX)
        self._tasks: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Own the tasks of requests until cancelled."""
        async with asyncio.TaskGroup() as self._tasks:
            await asyncio.Event().wait()

    def died(self, partition: Partition, group: str, deaths: Sequence[Death]) -> None:
        """Messages of a group have failed for good."""
        topic = queue_topic(self._metadata.image, partition.topic_id, group)
        if topic is None or group not in topic.queues or not topic.queues[group].webhook:
            return
        place = topic.topic_id, group
        notice = self._waiting.setdefault(place, _Notice())
        name, number = partition.name
        for records, attempts, reason in deaths:
            notice.count += records.end - records.start
            for offset in range(*records)[: LISTED_MAX - len(notice.dead)]:
                notice.dead.append(Dead(f"{name}-{number}-{offset}", attempts, reason))
        if place not in self._telling and self._tasks is not None:
            self._telling[place] = None
            self._tasks.create_task(self._tell(place), name=f"webhook of {topic.name}")

    async def _tell(self, place: Place) -> None:
        try:
            while place in self._waiting:
                await asyncio.sleep(GATHER_SECONDS)
                await self._deliver(place, self._waiting.pop(place))
        except Exception as error:  # a fault in one of them must not end the broker, which has other work
            event(_log, logging.ERROR, "webhook_ended", group=place[1], error=repr(error), trace=error)
        finally:
            del self._telling[place]

    def _find(self, place: Place) -> tuple[str, QueueSettings] | None:
        """The name of the topic and the settings now; None: nobody wants to know."""
        topic_id, group = place
        topic = self._metadata.image.topics.get(topic_id)
        if topic is None or group not in topic.queues or not topic.queues[group].webhook:
            return None
        return topic.name, topic.queues[group]

    async def _deliver(self, place: Place, notice: _Notice) -> None:
        """Several attempts at one request, from the beginning if the address or the secret changes."""
        number, told = f"msg_{self._new_id().hex()}", b""
        retries = iter(RETRIES_SECONDS)
        while (found := self._find(place)) is not None:
            topic, settings = found
            told = told or body(topic, place[1], notice.dead, notice.count, self._clock.now_ms())
            reason = await self._attempt(settings, number, told)
            if reason is None:
                return
            facts = {"topic": topic, "group": place[1], "error": reason}
            if (retry_s := next(retries, None)) is None:
                event(_log, logging.WARNING, "webhook_given_up", **facts, messages=notice.count)
                return
            event(_log, logging.INFO, "webhook_failed", **facts, retry_s=retry_s)
            if await self._has_changed(place, settings, retry_s):
                retries = iter(RETRIES_SECONDS)

    async def _has_changed(self, place: Place, settings: QueueSettings, seconds: float) -> bool:
        """Wait for `seconds`, or until the address or secret changes."""
        ends_at = self._clock.monotonic() + seconds
        while (left := ends_at - self._clock.monotonic()) > 0:
            await asyncio.sleep(min(left, POLL_SECONDS))
            found = self._find(place)
            if found is None or _target(found[1]) != _target(settings):
                return True
        return False

    async def _attempt(self, settings: QueueSettings, number: str, told: bytes) -> str | None:
        """Return why it has failed; None: the address has taken it."""
        if not settings.webhook_secret:
            return "the queue has no webhook_secret"
        async with self._room:
            headers = signature(settings.webhook_secret, number, self._clock.now_ms(), told)
            try:
                async with asyncio.timeout(REQUEST_SECONDS):
                    status = await post(target_of(settings.webhook), headers, told, self._networks)
            except TimeoutError:
                return f"no answer within {REQUEST_SECONDS:g} s"
            except (OSError, ValueError) as error:
                return str(error) or type(error).__name__
        return None if 200 <= status < 300 else f"the answer has status {status}"


def _target(settings: QueueSettings) -> tuple[str, str]:
    return settings.webhook, settings.webhook_secret
