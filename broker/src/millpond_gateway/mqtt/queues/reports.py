"""The reports sent to subscribers of `$admin/queue/…/stats` and `…/config`.

`subscribers` creates the reports, and runs their subscriptions.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from millpond.errors import MillpondError, UnknownTopic
from millpond_gateway.mqtt.packets import Properties, Publish, ReasonCode
from millpond_gateway.mqtt.queue_port import Client, Gone, TooLarge
from millpond_gateway.mqtt.queues.catalog import Catalog
from millpond_gateway.mqtt.queues.names import Verb, topic_of
from millpond_gateway.shared.cluster import Cluster

EVERY_SECONDS: Final = 10.0
"""How often a subscriber gets the statistics, and how often the settings are checked for a change."""
GROUP_FIELDS: Final = (
    "group",
    "ready",
    "unjudged",
    "leased",
    "waiting",
    "dead",
    "expired",
    "oldest_seconds",
    "paused",
    "reasons",
)
"""The fields reported for each group. The group's workers are left out, because the cluster sees only
gateways as workers, and not their MQTT clients.
"""


class Report:
    """The statistics or settings of one queue, fetched once for all subscribers."""

    def __init__(self, cluster: Cluster, catalog: Catalog, queue: str, verb: Verb) -> None:
        self._cluster = cluster
        self._queue = queue
        self._topic = topic_of(queue)
        self._verb = verb
        self._catalog = catalog
        self._lock = asyncio.Lock()
        self._payload = b""
        self._made_at = -math.inf

    async def latest(self) -> bytes:
        """Return the report as JSON, fetched anew once it is half an interval old. Raises MillpondError."""
        async with self._lock:
            now = asyncio.get_running_loop().time()
            if now - self._made_at >= EVERY_SECONDS / 2:
                found = await (self._fetch_stats() if self._verb is Verb.STATS else self._fetch_config())
                self._payload = msgspec.json.encode(found)
                self._made_at = now
            return self._payload

    async def _fetch_stats(self) -> dict[str, object]:
        admin = (await self._cluster.client()).admin
        groups = [found.group for found in await admin.list_queues(self._topic)]
        stored = 0
        with suppress(UnknownTopic):  # there are no messages
            topic = await admin.describe_topic(self._topic)
            for partitions in (topic.partitions, *topic.priority_partitions.values()):
                stored += sum((each.high_watermark or 0) - (each.log_start or 0) for each in partitions)
        described = [await admin.describe_queue(self._topic, group) for group in groups]
        return {
            "queue": self._queue,
            "stored": stored,
            "groups": [{name: getattr(each, name) for name in GROUP_FIELDS} for each in described],
        }

    async def _fetch_config(self) -> dict[str, object]:
        admin = (await self._cluster.client()).admin
        # The webhook is blanked: the credential may be the gateway's, to which brokers show more than the
        # subscribers may see.
        groups = {
            found.group: found.settings.as_dict() | {"webhook": None}
            for found in await admin.list_queues(self._topic)
        }
        settings = await self._catalog.settings_of(self._topic)
        return {
            "queue": self._queue,
            "topic": self._topic,
            "settings": None if settings is None else settings.shown(),
            "groups": groups,
        }


class ReportSubscription(NamedTuple):
    """One client's subscription to a queue's statistics or settings."""

    client: Client
    filter: str
    report: Report
    is_repeated: bool
    """Whether the report is sent at every interval, and not only when it has changed."""
    subscription_ids: tuple[int, ...]

    async def run(self) -> None:
        """Send the report at each interval, or only when it changes, until cancelled or the client is
        gone.
        """
        last = payload = None
        properties = Properties(
            payload_format=1, content_type="application/json", subscription_ids=self.subscription_ids
        )
        while True:
            with suppress(MillpondError):  # the cluster or the queue is missing: keep the last report
                payload = await self.report.latest()
            if payload is not None and (self.is_repeated or payload != last):
                last = payload
                try:
                    await self.client.deliver(
                        ReportDelivery(Publish(self.filter, payload, properties=properties))
                    )
                except (Gone, TooLarge):
                    return
            await asyncio.sleep(EVERY_SECONDS)


class ReportDelivery(NamedTuple):
    """A report as a `Delivery`. It has QoS 0, so it is never acknowledged."""

    publish: Publish

    def acknowledged(self, reason: ReasonCode) -> None:
        """Do nothing, since reports have QoS 0."""
