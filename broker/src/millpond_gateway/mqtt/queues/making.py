"""Creates queues on first use, and creates or changes them for requests to `$admin/queue/…`.

`work_queues` passes it those requests.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Container, Mapping, Sequence
from contextlib import nullcontext, suppress
from fnmatch import fnmatchcase
from typing import Any, Final, Literal
from weakref import WeakValueDictionary

import msgspec

from millpond.admin.queues import QueueListing
from millpond.errors import Forbidden, InvalidConfig, MillpondError, UnknownTopic
from millpond.gateways import QUEUE_SETTINGS, view_of
from millpond_gateway.mqtt.queues.catalog import RETRY_SECONDS, Catalog
from millpond_gateway.mqtt.queues.names import (
    DEFAULT_GROUP,
    is_unnamed,
    parse_address,
    parse_queue_name,
    topic_of,
)
from millpond_gateway.mqtt.queues.nested import flattened
from millpond_gateway.mqtt.queues.settings import (
    DEFAULTS,
    HIDDEN,
    SET_BY,
    UNTIL_FIRST_GROUP_MS,
    Settings,
    parse_changes,
    touched_by,
    with_changes,
    with_time_limit,
)
from millpond_gateway.shared.cluster import Cluster

Order = Literal["none", "key", "strict"]
RETENTION_CHECK_SECONDS: Final = 60.0
"""How often queues without a group are checked for one. Workers of other protocols create groups too."""

_log: Final = logging.getLogger("millpond")


class _Creation:
    """The lock for creating or changing one queue. `count` grows with each creation, so a task that has
    waited for the lock can see that another task has done the work.
    """

    def __init__(self) -> None:
        self.lock: Final = asyncio.Lock()
        self.count = 0


class QueueAdmin:
    """Creates queues and their groups, and changes their settings."""

    def __init__(self, cluster: Cluster, catalog: Catalog) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._making: WeakValueDictionary[str, _Creation] = WeakValueDictionary()

    async def create_on_first_use(self, topic: str) -> None:
        """Create a queue with its stored settings, or the default ones. Concurrent callers share one
        attempt.
        """
        making = self._making.setdefault(topic, _Creation())
        count = making.count
        async with making.lock:
            if making.count == count:
                settings = await self._catalog.settings_of(topic)
                if settings is None:
                    await self._catalog.check_name_is_free(topic)
                    await self._catalog.record_first_use(topic)
                await self._create_topic(topic, settings or DEFAULTS)
                making.count += 1

    async def _create_topic(self, topic: str, settings: Settings) -> None:
        admin = (await self._cluster.client()).admin
        config = settings.topic_config(has_group=False)
        made = await admin.create_topic(
            topic, partitions=settings.partitions, config=config, exist_ok="unchecked"
        )
        if len(made.partitions) < settings.partitions:  # another client has just created it
            await admin.alter_topic(topic, partitions=settings.partitions, config=config)

    async def ensure_group(self, topic: str, group: str) -> Order:
        """Create a group of workers if it is missing, and return its ordering mode. Raises UnknownTopic."""
        admin = (await self._cluster.client()).admin
        settings = await self._catalog.settings_of(topic)
        for found in await admin.list_queues(topic):
            if found.group == group:
                if is_unnamed(group) and found.settings.depth is None and settings and settings.depth:
                    # `disregard_abandoned_groups` removed the depth while this group had no workers. Restore
                    # it.
                    with suppress(Forbidden):
                        await admin.alter_queue(topic, group, **settings.for_new_group("depth"))
                return found.settings.order
        if settings is None:
            await self._catalog.record_group(topic, group)
        else:
            try:
                settings = await self._catalog.unsealed(topic, settings)
            except Forbidden as error:
                if settings.digests:
                    _log.warning("the new group %s on %s gets no webhook: %s", group, topic, error)
        wanted = {} if settings is None else settings.for_new_group()
        try:
            try:
                made = await admin.alter_queue(topic, group, **wanted)
            except InvalidConfig as error:
                if error.key != "order":
                    raise
                # The chosen order conflicts with the cluster's default of fair turns, and the order wins.
                made = await admin.alter_queue(topic, group, **wanted | {"fair": None})
        except Forbidden:  # the cluster then creates the group for its first worker, with default settings
            return "none"
        await self._limit_retention(topic)
        return made.settings.order

    async def limit_retentions(self) -> None:
        """Give queues their usual retention once they have a group, until cancelled."""
        while True:
            await asyncio.sleep(RETENTION_CHECK_SECONDS)
            for topic in view_of(await self._cluster.client()).topics:
                await self._limit_retention(topic)

    async def _limit_retention(self, topic: str) -> None:
        """Replace UNTIL_FIRST_GROUP_MS if the queue has a group or a `ttl` by now."""
        settings = self._catalog.loaded_settings_of(topic)
        if settings is not None and await self._has_retention(topic, UNTIL_FIRST_GROUP_MS):
            with suppress(MillpondError):  # the next check tries again, perhaps with another credential
                has_group = bool(await (await self._cluster.client()).admin.list_queues(topic))
                if has_group or settings.ttl is not None:
                    await self._configure_topic(topic, settings, {"ttl"}, has_group=has_group)

    async def _has_retention(self, topic: str, retention_ms: int) -> bool:
        found = view_of(await self._cluster.client()).topics.get(topic)
        return found is not None and found.config.get("retention_ms") == str(retention_ms)

    async def group_for_unnamed(self, topic: str, group: str, *, is_dead: bool) -> str:
        """Return the group for a worker whose client id was made up by its library. That is the default
        group, unless an older gateway has already created `group`, the one that the id names.
        """
        with suppress(UnknownTopic, Forbidden):
            suffix = ".dlq" if is_dead else ""
            found = await (await self._cluster.client()).admin.list_queues(topic + suffix)
            if any(each.group == group + suffix for each in found):
                return group
        return DEFAULT_GROUP

    async def disregard_abandoned_groups(self, topic: str) -> None:
        """Remove the `depth` limit from unnamed groups that have no workers, if the queue also has another
        group. Nobody may ever return to such a group, and its backlog would make the queue refuse jobs for
        ever. The groups keep their state.
        """
        admin = (await self._cluster.client()).admin
        with suppress(Forbidden, UnknownTopic):
            groups = await admin.list_queues(topic)
            limited = [each.group for each in groups if each.settings.depth is not None]
            if len(groups) == 1 or await self._catalog.settings_of(topic) is None:
                return
            unnamed = [group for group in limited if is_unnamed(group)]
            idle = [group for group in unnamed if not (await admin.describe_queue(topic, group)).workers]
            # Keep one limit, or nothing would hold senders back.
            if idle == limited and DEFAULT_GROUP in idle:
                idle.remove(DEFAULT_GROUP)
            for group in idle:
                await admin.alter_queue(topic, group, depth=None)

    # --- administration -------------------------------------------------------------------------------

    async def create(self, payload: bytes) -> None:
        """Handle `$admin/queue/create`: create the queue in the JSON payload, or change it if it exists.
        Raises ValueError and MillpondError.
        """
        changes = parse_changes(payload)
        queue = changes.pop("name", None)
        if not isinstance(queue, str):
            raise ValueError("name: the name of the queue is missing")  # noqa: TRY004 - the sender's mistake
        topic = topic_of(parse_queue_name(queue))
        flat = flattened(changes, DEFAULTS)
        first = {"partitions": 1} if flat.get("order") == "strict" else {}
        flat = with_time_limit(flat, DEFAULTS)
        settings = with_changes(DEFAULTS, first | flat)
        await self._check_dead_letter_topic(topic, settings)
        making = self._making.setdefault(topic, _Creation())
        async with making.lock:
            try:
                await self._configure(topic, changes)
            except UnknownTopic:
                await self._catalog.check_name_is_free(topic)
                # Bindings are stored last, so that a queue that cannot be created binds nothing.
                unbound = msgspec.structs.replace(settings, binds=(), dead_letter_topic=None)
                await self._catalog.store(topic, unbound, with_webhook=True)
                await self._create_topic(topic, settings)
                if settings.binds or settings.dead_letter_topic:
                    await self._catalog.store(topic, settings, with_webhook=False)
            making.count += 1

    async def configure(self, topic: str, changes: dict[str, Any]) -> None:
        """Change settings of a queue and of all groups on it. Raises ValueError, UnknownTopic and others."""
        making = self._making.setdefault(topic, _Creation())
        async with making.lock:
            await self._configure(topic, changes)

    async def upgrade_defaults(self) -> None:
        """Remove the default depth that older gateways gave to bound queues, and the default `ttl` that they
        gave to the others. The catalog records the result, so this happens once for each queue.
        """
        topics = await self._catalog.with_outdated_defaults()
        while topics:
            topic = topics.pop(0)
            try:
                await self.configure(topic, {})
            except (Forbidden, UnknownTopic):
                continue  # it belongs to another credential, or was deleted
            except MillpondError as error:
                if error.retriable:
                    topics.append(topic)
                    await asyncio.sleep(RETRY_SECONDS)
                else:
                    _log.warning("the queue %s keeps its defaults: %s", topic, error)

    async def _configure(self, topic: str, changes: dict[str, Any]) -> None:
        groups = await (await self._cluster.client()).admin.list_queues(topic)
        before = await self._catalog.settings_of(topic)
        changes = flattened(changes, before or DEFAULTS)
        if "total_timeout" in changes:
            # Older gateways stored `total_timeout` without setting the time limit `give_up_after`. A client
            # that only repeats the stored value must not be refused for lacking the right to add that limit.
            is_repeated = before is not None and before.total_timeout == changes["total_timeout"]
            with suppress(Forbidden) if is_repeated else nullcontext():
                await self._change(topic, with_time_limit(changes, before or DEFAULTS), groups, before)
                return
        await self._change(topic, changes, groups, before)

    async def _change(
        self, topic: str, changes: dict[str, Any], groups: Sequence[QueueListing], before: Settings | None
    ) -> None:
        """Apply flat changes to a queue that has these groups and stored settings."""
        admin = (await self._cluster.client()).admin
        if (name := changes.pop("name", None)) is not None and topic_of(parse_queue_name(str(name))) != topic:
            raise ValueError("name: a queue cannot be renamed")
        if before is not None and not HIDDEN.isdisjoint(changes):
            try:
                before = await self._catalog.unsealed(topic, before)
            except Forbidden:
                # A client that may not read the webhook may still repeat its present values.
                if not all(before.has_sealed(topic, name, changes[name]) for name in HIDDEN & changes.keys()):
                    raise
                changes = {name: value for name, value in changes.items() if name not in HIDDEN}
        changes = _in_effect(groups, changes, before or DEFAULTS) | changes
        if before is None:  # the queue was not created over MQTT
            partitions = len((await admin.describe_topic(topic)).partitions)
            settings = with_changes(msgspec.structs.replace(DEFAULTS, partitions=partitions), changes)
        else:
            settings = with_changes(before, changes)
        await self._check_dead_letter_topic(topic, settings)
        # Compare with the topic and the groups themselves, since other tools may have changed them. A setting
        # that already has the wanted value needs no right to change it.
        if changes.keys() & {"partitions", *SET_BY.values()}:
            await self._configure_topic(topic, settings, changes, has_group=bool(groups))
        wanted = {name: it for name, it in settings.group_settings().items() if name in touched_by(changes)}
        # Brokers hide a group's webhook from clients that may not change it. So whether the webhook stays the
        # same can be told only from the catalog.
        same = {name for name in HIDDEN if before and getattr(before, name) == getattr(settings, name)}
        for found in groups:
            if differing := _differing(found, wanted):
                with suppress(Forbidden) if differing <= same else nullcontext():
                    await admin.alter_queue(topic, found.group, **wanted)
        for name in ("depth", "ttl"):
            if (
                before is not None
                and name not in changes
                and getattr(settings, name) != getattr(before, name)
            ):
                settings = await self._change_default(topic, name, before, settings, groups)
        stored = None if before is None else msgspec.structs.asdict(before)
        if (new := msgspec.structs.asdict(settings)) != stored:
            implied = {name: new[name] for name in ("chosen", "depth", "ttl") if name not in changes}
            is_same = stored is not None and stored | implied == new
            with suppress(Forbidden) if is_same else nullcontext():
                await self._catalog.store(topic, settings, with_webhook=not HIDDEN.isdisjoint(changes))

    async def _change_default(
        self, topic: str, name: str, before: Settings, settings: Settings, groups: Sequence[QueueListing]
    ) -> Settings:
        """Give the groups the new default of `depth` or `ttl`, which depend on the bindings. Return the
        settings in effect: if this client may not change the groups, the old value stays.
        """
        admin = (await self._cluster.client()).admin
        old_value = getattr(before, name)
        try:
            for found in groups:
                if not _has_gateway_default(found, before, name):
                    continue
                if getattr(settings, name) is not None:
                    await admin.alter_queue(topic, found.group, **settings.for_new_group(name))
                elif not await self._is_cluster_default(topic, name, old_value):
                    removed: dict[str, Any] = {name: None}
                    await admin.alter_queue(topic, found.group, **removed)
                    _log.info("removed the default %s of group %s on the queue %s", name, found.group, topic)
            old_retention_ms = before.topic_config(has_group=bool(groups))["retention_ms"]
            if name == "ttl" and await self._has_retention(topic, old_retention_ms):
                await self._configure_topic(topic, settings, {name}, has_group=bool(groups))
        except Forbidden as error:
            _log.warning("the queue %s keeps its %s of %s: %s", topic, name, old_value, error)
            return msgspec.structs.replace(settings, **{name: old_value})
        return settings

    async def _is_cluster_default(self, topic: str, name: str, value: object) -> bool:
        """Whether `millpond queue defaults` gives this topic's groups this value of a setting."""
        defaults = await (await self._cluster.client()).admin.queue_defaults()
        patterns = [pattern for pattern in defaults if fnmatchcase(topic, pattern)]
        return bool(patterns) and getattr(defaults[max(patterns, key=len)], name) == value

    async def _configure_topic(
        self, topic: str, settings: Settings, changes: Container[str], *, has_group: bool
    ) -> None:
        """Apply `changes` to the queue's topic. Its other settings stay, since other tools may
        have set them.
        """
        admin = (await self._cluster.client()).admin
        found = await admin.describe_topic(topic)
        config = {
            key: value
            for key, value in settings.topic_config(has_group=has_group).items()
            if SET_BY[key] in changes and str(found.config.get(key)) != str(value)
        }
        grows = "partitions" in changes and settings.partitions != len(found.partitions)
        if config or grows:
            await admin.alter_topic(topic, partitions=settings.partitions if grows else None, config=config)

    async def _check_dead_letter_topic(self, topic: str, settings: Settings) -> None:
        """Raise ValueError if the MQTT topic that a queue has chosen for its dead letters is already in use,
        by a queue or for another queue's dead letters.
        """
        if (chosen := settings.dead_letter_topic) is None:
            return
        address = parse_address(chosen)
        named = topic_of(address.queue)
        owner = await self._catalog.owner_of_dead_letters(chosen)
        if owner == topic or (address.is_dead and named == topic):
            return
        with suppress(UnknownTopic):
            if owner is None and named != topic:
                await (await self._cluster.client()).admin.list_queues(named)
            raise ValueError(f"dead_letter_topic: {chosen} belongs to the queue {owner or named}")


def _has_gateway_default(group: QueueListing, stored: Settings, name: str) -> bool:
    """Whether a group has its depth or TTL from a gateway. Brokers do not record who set a value, but a group
    that a gateway created also has the catalog's other defaults, of which an operator may have changed one.
    """
    differing = _differing(group, stored.group_settings())
    others = {"retries", "ttl", "depth"} - {name}
    # Every group has the values that are None, whoever created it.
    evidence = {each for each in others if getattr(stored, each) is not None}
    return name not in differing and not differing >= evidence


def _in_effect(
    groups: Sequence[QueueListing], changes: Mapping[str, Any], stored: Settings
) -> dict[str, Any]:
    """Return the extra change that clears a stale setting in the catalog, if there is one.

    An order and fair turns combine only if both are by key. If `changes` turn one of them on, and no group
    has the other any more, then the other is turned off, so that its stored value cannot reject the change.
    """
    if groups and changes.get("fair") and all(each.settings.order == "none" for each in groups):
        return {"order": "none"}
    is_in_the_way = stored.more.get("fair") and changes.get("order", "none") != "none"
    if groups and is_in_the_way and not any(each.settings.fair for each in groups):
        return {"fair": None}
    return {}


def _differing(group: QueueListing, wanted: Mapping[str, Any]) -> set[str]:
    """Return the names of the wanted settings that differ from those that a group shows. Times are compared
    in whole milliseconds, as brokers keep them.
    """

    def as_kept(name: str, value: Any) -> Any:
        match value and QUEUE_SETTINGS[name].kind:
            case "waits":
                return tuple(round(1000 * each) / 1000 for each in value)
            case "seconds":
                return round(1000 * value) / 1000
        return value

    return {name for name, it in wanted.items() if getattr(group.settings, name, None) != as_kept(name, it)}
