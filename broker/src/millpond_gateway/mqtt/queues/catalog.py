"""The catalog of queues that were created over MQTT: their settings, and the ordinary topics that they bind.

A queue that *binds* a topic filter gets a copy of each message that is published to a matching topic. The
catalog is a compacted topic, which every gateway follows. So shortly after a binding is made, every gateway
applies it. Many principals may read that topic, so webhooks and their secrets are stored apart, by
`webhooks`.

`work_queues` owns the catalog.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final

import msgspec

import millpond
from millpond.errors import DeserializationError, Forbidden, InvalidRequest, MillpondError, UnknownTopic
from millpond_gateway.mqtt.queue_port import Unavailable
from millpond_gateway.mqtt.queues.names import parse_address, topic_of
from millpond_gateway.mqtt.queues.settings import DEFAULTS, Settings, StoredSettings
from millpond_gateway.mqtt.queues.webhooks import NO_WEBHOOK, Webhooks
from millpond_gateway.mqtt.routing.filters import matches
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.queue_settings import MQTT_CATALOG as TOPIC

FIRST_USE: Final = "+"
"""The key prefix for queues that were created on first use. No topic's name begins with it."""
RETRY_SECONDS: Final = 1.0
"""The pause after the topic could not be read or written."""
READ_SECONDS: Final = 10.0
"""How long a request waits until the topic has been read."""
KNOWN_MAX: Final = 1000
"""The size of the cache of each MQTT topic's bindings."""

_log: Final = logging.getLogger("millpond")


class Catalog:
    """The settings and bindings of queues. Callers wait until `run` has read the table, because until then
    any topic might be bound.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._table: millpond.Table[str, StoredSettings] | None = None
        """None until the table is read. It stays None if this credential may not read the table."""
        self._read = asyncio.Event()
        self._webhooks = Webhooks(cluster)
        self._has_exposed = asyncio.Event()
        """Set when the table has a webhook in plain text, which is how older gateways store it."""
        self._bound: tuple[tuple[str, str], ...] = ()
        """The bindings, as pairs of an MQTT topic filter and the topic of the queue that binds it."""
        self._known: dict[str, tuple[str, ...]] = {}
        """A cache from MQTT topics to the topics of the queues that bind them."""
        self._settings: dict[str, StoredSettings] = {}
        """A copy of the table, by the queue's topic. Each job needs a look-up, and a plain dict is faster."""
        self._dead_letters: dict[str, str] = {}
        """For each MQTT topic that a queue has chosen for its dead letters, the cluster's topic of that
        queue.
        """

    async def run(self) -> None:
        """Open the table, and retry until the cluster answers. Then, until cancelled, move out of the table
        any webhooks that older gateways have stored there.
        """
        while not self._read.is_set():
            try:
                self._table = await self._open_table()
            except Forbidden as error:
                _log.warning("queues have no bindings, and use the cluster's default settings: %s", error)
            except MillpondError:
                await asyncio.sleep(RETRY_SECONDS)
                continue
            self._follow_table()
            self._read.set()
        with suppress(Forbidden):  # without the rights, this is left to a pool that has them
            while True:
                await self._has_exposed.wait()
                self._has_exposed.clear()
                try:
                    await self._move_exposed_webhooks()
                except Forbidden:
                    raise
                except MillpondError:
                    self._has_exposed.set()
                    await asyncio.sleep(RETRY_SECONDS)

    async def _move_exposed_webhooks(self) -> None:
        """Move webhooks in plain text to `webhooks`, and store their queues' settings again without them.
        Then compact the topic, which removes the old records.
        """
        for topic in self._exposed():
            # Writing the webhook is slow, so it comes first. The settings are then stored only if nobody has
            # changed them meanwhile.
            if (found := self._settings.get(topic)) is not None and found.hidden != NO_WEBHOOK:
                await self._webhooks.write(topic, found.hidden)
                if self._settings.get(topic) == found:
                    await self._store_sealed(topic, found)
        await (await self._cluster.client()).admin.compact_topic(TOPIC)

    def _exposed(self) -> list[str]:
        """Return the topics of the queues whose stored settings have a webhook in plain text."""
        return [topic for topic, settings in self._settings.items() if settings.hidden != NO_WEBHOOK]

    async def _open_table(self) -> millpond.Table[str, StoredSettings]:
        """Open the table, and create its topic if that is missing."""
        client = await self._cluster.client()
        for has_made in (False, True):
            try:
                return await client.table(
                    TOPIC,
                    key_serializer=str.encode,
                    key_deserializer=bytes.decode,
                    value_serializer=msgspec.json.encode,
                    value_deserializer=msgspec.json.Decoder(StoredSettings).decode,
                    on_change=self._on_table_changed,
                )
            except UnknownTopic:
                if has_made:
                    raise
                config = {"cleanup_policy": "compact"}
                await client.admin.create_topic(TOPIC, partitions=1, config=config, exist_ok="unchecked")
        raise AssertionError("the second attempt has an end of its own")

    async def close(self) -> None:
        """Close the table."""
        if self._table is not None:
            await self._table.close()

    def _on_table_changed(self, _topic: str, _settings: StoredSettings | None) -> None:
        self._follow_table()

    def _follow_table(self) -> None:
        """Copy the settings and bindings from the table, and clear the cache."""
        if self._table is not None:
            self._settings = {}
            for topic in self._table:
                with suppress(DeserializationError):  # the table has logged it, and other queues keep working
                    self._settings[topic] = self._table[topic]
            self._bound = tuple(
                (each, topic) for topic, settings in sorted(self._settings.items()) for each in settings.binds
            )
            self._known.clear()
            if self._exposed():
                self._has_exposed.set()
            self._dead_letters = {
                settings.dead_letter_topic: topic
                for topic, settings in self._settings.items()
                if settings.dead_letter_topic
            }

    async def wait_until_loaded(self) -> None:
        """Wait until the table has been read. Raises Unavailable."""
        if not self._read.is_set():
            try:
                async with asyncio.timeout(READ_SECONDS):
                    await self._read.wait()
            except TimeoutError:
                raise Unavailable("the list of queues has not arrived from the cluster yet") from None

    # --- queues ---------------------------------------------------------------------------------------

    async def settings_of(self, topic: str) -> Settings | None:
        """Return the settings of a topic's queue, or None if the queue was not created over MQTT."""
        await self.wait_until_loaded()
        return self.loaded_settings_of(topic)

    def loaded_settings_of(self, topic: str) -> Settings | None:
        """The same as `settings_of`, for a caller that knows that the table has been read."""
        return self._settings.get(topic) or self._settings.get(FIRST_USE + topic)

    async def unsealed(self, topic: str, settings: Settings) -> Settings:
        """Return a queue's stored settings with the webhook and its secret filled in. Raises Forbidden."""
        if settings.hidden != NO_WEBHOOK or not settings.may_have_webhook:
            return settings
        webhook = await self._webhooks.read(topic)
        return msgspec.structs.replace(settings, **msgspec.structs.asdict(webhook), digests={})

    async def owner_of_dead_letters(self, mqtt_topic: str) -> str | None:
        """Return the topic of the queue that has chosen this MQTT topic for its dead letters, or None."""
        await self.wait_until_loaded()
        return self._dead_letters.get(mqtt_topic)

    def has_dead_letters(self, mqtt_topic: str) -> bool:
        """Whether a queue has chosen this MQTT topic for its dead letters. The table must have been read."""
        return mqtt_topic in self._dead_letters

    async def check_name_is_free(self, topic: str) -> None:
        """Raise InvalidRequest if the name of this new queue is taken, because another queue has chosen an
        MQTT topic of that name for its dead letters.
        """
        await self.wait_until_loaded()
        for chosen, owner in self._dead_letters.items():
            if owner != topic and topic_of(parse_address(chosen).queue) == topic:
                raise InvalidRequest(reason=f"{chosen} has the dead letters of the queue {owner}")

    async def record_first_use(self, topic: str) -> None:
        """Record that a queue is created on first use. This does not override the settings of a client that
        creates the queue at the same moment, possibly through another gateway.
        """
        await self.wait_until_loaded()
        if self._table is not None:
            await self._table.set(FIRST_USE + topic, StoredSettings())
            self._follow_table()

    async def record_group(self, topic: str, group: str) -> None:
        """Record that MQTT workers create a group on a topic that is not in the catalog, so that
        `millpond apply` keeps the group.
        """
        with suppress(Forbidden):  # a worker may create its group without the right to write here
            await self.record_first_use(f"{topic} {group}")  # no topic's name has a space

    async def store(self, topic: str, settings: Settings, *, with_webhook: bool) -> None:
        """Store a queue's settings. On return they are durable, and this gateway applies their bindings.

        `with_webhook`: the caller means to set the webhook. So if these settings have none, a stored webhook
        is removed.
        """
        await self.wait_until_loaded()
        if self._table is not None:
            had_webhook = self._settings.get(topic, DEFAULTS).may_have_webhook
            if settings.hidden != NO_WEBHOOK or (with_webhook and had_webhook):
                await self._webhooks.write(topic, settings.hidden)
            await self._store_sealed(topic, settings)
        elif settings.binds or settings.dead_letter_topic or settings.batch:
            raise InvalidRequest(
                reason=f"this client has no right to use topic {TOPIC}, which stores these settings"
            )

    async def _store_sealed(self, topic: str, settings: Settings) -> None:
        assert self._table is not None, "the caller has read it"
        await self._table.set(topic, StoredSettings(**msgspec.structs.asdict(settings.sealed(topic))))
        self._follow_table()

    # --- bindings -------------------------------------------------------------------------------------

    @property
    def is_binding(self) -> bool:
        """Whether any queue binds ordinary topics. It is also True until the table has been read."""
        return bool(self._bound) or not self._read.is_set()

    async def with_outdated_defaults(self) -> list[str]:
        """Return the topics of the queues whose default `depth` or `ttl` comes from an older gateway."""
        await self._read.wait()
        topics = {key.removeprefix(FIRST_USE) for key in self._settings if " " not in key}
        return [
            topic
            for topic in sorted(topics)
            if (settings := self.loaded_settings_of(topic)) is not None
            and (settings.has_default_depth_with_binds or settings.has_default_ttl_without_binds)
        ]

    async def queue_topics_bound_to(self, topic: str) -> tuple[str, ...]:
        """Return the topics of the queues that bind an ordinary MQTT topic."""
        await self.wait_until_loaded()
        found = self._known.get(topic)
        if found is None:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            found = tuple(dict.fromkeys(each for bound, each in self._bound if matches(bound, topic)))
            self._known[topic] = found
        return found
