"""Stores the addresses and signing secrets of webhooks, for queues that were created over MQTT.

A group is created with these settings when its first worker subscribes, so the gateway must keep them until
then. They have a topic of their own, whose records brokers show only to those who may administer that topic.
The table is opened anew for each use, since uses are rare. `catalog` is the only caller.
"""

from __future__ import annotations

from typing import Final

import msgspec

import millpond
from millpond.errors import UnknownTopic
from millpond_gateway.shared.cluster import Cluster

TOPIC: Final = "mqtt.webhooks"


class Webhook(msgspec.Struct, frozen=True):
    """The settings of a queue that are secret, under their names in `Settings`."""

    webhook: str | None = None
    webhook_secret: str | None = None


NO_WEBHOOK: Final = Webhook()


class Webhooks:
    """Reads and writes webhooks by the topic of their queue. Both methods raise MillpondError, such as
    Forbidden.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def read(self, topic: str) -> Webhook:
        """Return a queue's webhook, or NO_WEBHOOK."""
        try:
            table = await self._open_table()
        except UnknownTopic:
            return NO_WEBHOOK
        async with table:
            return table.get(topic) or NO_WEBHOOK

    async def write(self, topic: str, webhook: Webhook) -> None:
        """Store a queue's webhook durably, or remove it with NO_WEBHOOK."""
        if await self.read(topic) == webhook:
            return
        admin = (await self._cluster.client()).admin
        await admin.create_topic(
            TOPIC, partitions=1, config={"cleanup_policy": "compact"}, exist_ok="unchecked"
        )
        async with await self._open_table() as table:
            if webhook == NO_WEBHOOK:
                await table.delete(topic)
            else:
                await table.set(topic, webhook)

    async def _open_table(self) -> millpond.Table[str, Webhook]:
        return await (await self._cluster.client()).table(
            TOPIC,
            key_serializer=str.encode,
            key_deserializer=bytes.decode,
            value_serializer=msgspec.json.encode,
            value_deserializer=msgspec.json.Decoder(Webhook).decode,
        )
