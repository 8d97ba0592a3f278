"""Keeps the queue groups of topics, and their settings, in the cluster's metadata (rule Q0).

A group is registered before its first lease: its name is reserved with the coordinator of consumer groups
(rule G2), and then a command enters it in its topic's metadata. Dispatchers cause that by sending their
requests through `QueueRegistry.ask`. Administrators change and delete queues through `rpc/`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from millpond.wire.errors import (
    BrokerNotReady,
    InvalidConfig,
    InvalidRequest,
    MillpondError,
    UnknownGroup,
    UnknownTopic,
)
from millpond.wire.feature_levels import ONCE_UPGRADED
from millpond.wire.jobs import celery_group_of
from millpond.wire.rate_topics import rate_topics_of
from millpond_broker.core.cluster.internal_topics import check_not_internal, topic_id_of
from millpond_broker.core.groups.requests import ClaimName
from millpond_broker.core.groups.state import WORKERS
from millpond_broker.core.metadata.commands import ChangePausedKeys, DeleteQueue, SetQueue, SetQueueDefaults
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.metadata.queues import check_not_compacted
from millpond_broker.core.queues.key_checks import check_order, check_pause
from millpond_broker.core.queues.machine import DeleteProgress, Key, Loaded, LoadProgress
from millpond_broker.core.queues.messages import Answer, Request
from millpond_broker.core.queues.paused_keys import PausedKeys
from millpond_broker.core.queues.rate_topics import (
    WEBHOOK_KEYS,
    copy_command,
    differing_keys,
    initial_settings,
)
from millpond_broker.core.queues.settings import (
    DEFAULTS,
    QueueSettings,
    changed,
    day_of,
    is_task_queue,
    level_of,
    new_settings,
    over_fallbacks,
    queue_topic,
)
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.queues.coordinator import Queues
from millpond_broker.queues.web_requests import target_of
from millpond_broker.system import Clock

REFUSED: Final = {
    "seen": "is set by brokers",
    "since": "is set by brokers",
}
"""The settings that administrators may not put, each with the reason that they are given."""


class QueueRegistry:
    """Registers, alters and deletes queue groups in the metadata."""

    def __init__(self, metadata: Proposing, queues: Queues, clock: Clock) -> None:
        self._clock = clock
        self._metadata = metadata
        self._queues = queues
        # All partitions of a topic are loaded at about the same time. Only the first need register the group.
        self._registering = asyncio.Lock()

    # --- for dispatchers ------------------------------------------------------------------------------

    async def ask(self, request: Request) -> Answer:
        """Send a request to the queue's coordinator, as `Queues.ask` does. A load also registers a new group.

        Raises InvalidRequest for a new group whose name belongs to a consumer group (rule G2).
        """
        if not isinstance(request, LoadProgress):
            return await self._queues.ask(request)
        group, topic_id, _ = request.key
        # Checked before the load, so that a group that is deleted during the load is not registered again.
        is_new = not self._is_registered(group, topic_id)
        reply = await self._queues.ask(request)
        if is_new:
            assert isinstance(reply, Loaded), "it was a request to load"
            await self._register(request.key, has_begun=reply.progress.leased_to > 0)
        return reply

    async def _register(self, key: Key, *, has_begun: bool) -> None:
        """Reserve a group's name and enter it in the metadata. `has_begun`: it has leased messages before."""
        group, topic_id, _ = key
        if self._is_registered(group, topic_id):
            return
        async with self._registering:
            topic = queue_topic(self._metadata.image, bytes.fromhex(topic_id), group)
            if topic is None or self._is_registered(group, topic_id):
                return
            check_not_compacted(self._metadata.image, topic, group)
            try:
                await self._queues.ask(ClaimName(group, WORKERS))
            except InvalidRequest:
                # Before feature level 4, a consumer group and a queue could share a name. Such a queue stays.
                if not has_begun:
                    raise
            await self._store(topic, group, dict([self._seen_today_setting]))

    async def _store(
        self, topic: TopicImage, group: str, put: Mapping[str, str], unset: Sequence[str] = ()
    ) -> None:
        """Change or create a queue. A new rate topic gets its queue's settings in the same command."""
        image = self._metadata.image
        is_new = group not in image.topics.get(topic.topic_id, topic).queues
        initial = initial_settings(image, topic, group)
        given = {*put, *unset}
        if is_new:
            keys = differing_keys(new_settings(image.queue_defaults, topic.name), initial) - given
            copy = copy_command(image, topic, group, keys)
            put = {key: text for key, text in copy.set if key not in given} | dict(put)
            unset = [*unset, *set(copy.unset) - given]
        await self._metadata.propose(
            SetQueue(topic.topic_id, group, tuple(put.items()), tuple(sorted(unset)))
        )
        if is_new:  # a concurrent change of the main queue may have missed it
            latest = initial_settings(self._metadata.image, topic, group)
            await self._copy_to(topic.name, group, differing_keys(initial, latest) - given)

    async def _copy_to(self, name: str, group: str, keys: Iterable[str]) -> None:
        """Copy these settings from its queue to a rate topic that is registered (rule J18)."""
        with suppress(UnknownTopic):  # it was deleted meanwhile
            topic = self._find_topic(name)
            command = copy_command(self._metadata.image, topic, group, keys)
            if group in topic.queues and (command.set or command.unset):
                await self._metadata.propose(command)

    @property
    def _seen_today_setting(self) -> tuple[str, str]:
        """Return the setting that records today as the last day on which the queue was used."""
        return "seen", str(day_of(self._clock.now_ms()))

    def _is_registered(self, group: str, topic_id: str) -> bool:
        """Whether the group is registered."""
        image = self._metadata.image
        topic = queue_topic(image, bytes.fromhex(topic_id), group)
        return topic is not None and group in topic.queues

    # --- for administrators ---------------------------------------------------------------------------

    async def alter(
        self,
        name: str,
        group: str,
        put: Mapping[str, str],
        unset: Sequence[str],
        *,
        may_create: bool,
        fallbacks: Sequence[str] = (),
    ) -> tuple[TopicImage, int]:
        """Change the settings of a queue group; with `may_create`, also before its first worker.

        `fallbacks`: the keys of `put` that yield to settings which exist already (see `over_fallbacks`).
        Returns the group's topic, and the version of the metadata that has the change.

        Raises UnknownTopic, UnknownGroup, InvalidConfig, and InvalidRequest for the name of a consumer group.
        """
        topic = self._find_topic(name)
        defaults = initial_settings(self._metadata.image, topic, group)
        current = topic.queues.get(group, defaults)
        put = over_fallbacks(defaults, current, put, unset, fallbacks)
        self._validate_settings(current, put, unset)
        if current.is_abandoned and put.get("paused") == "false" and "abandoned" not in put:
            unset = [*unset, "abandoned"]
        settings = sorted(put.items())
        if "seen" not in unset:  # whoever declares or changes a queue still wants it (rule Q12)
            settings.append(self._seen_today_setting)
        if group not in topic.queues:
            if not may_create:
                raise UnknownGroup(group=group)
            check_not_compacted(self._metadata.image, topic, group)
            await self._await_coordinator(self._queues.ask(ClaimName(group, WORKERS)))
        await self._store(topic, group, dict(settings), unset)
        if group == topic.name:
            for rated in rate_topics_of(group, self._metadata.image.topic_ids):
                await self._copy_to(rated, rated, (*put, *unset))
        image = self._metadata.image
        return image.topics.get(topic.topic_id, topic), image.version

    async def change_paused_keys(self, name: str, group: str, keys: Sequence[bytes], *, pause: bool) -> int:
        """Pause or resume keys of a queue (rule Q25). Returns the metadata version that has the change.

        Raises UnknownTopic, UnknownGroup and InvalidRequest.
        """
        topic = self._find_queue(name, group)
        if is_task_queue(name, group):
            verb = "pause" if pause else "resume"
            raise InvalidRequest(
                reason=f"{name!r} is a queue of tasks, whose keys are job IDs."
                f" Use `millpond tasks {verb} APP --order VALUE`"
            )
        if pause:
            check_pause(name, group, topic.queues[group], keys)
            await self._metadata.propose(ChangePausedKeys(topic.topic_id, group, pause=tuple(keys)))
        else:
            await self._metadata.propose(ChangePausedKeys(topic.topic_id, group, resume=tuple(keys)))
        return self._metadata.image.version

    def paused_keys(self, name: str, group: str) -> PausedKeys:
        """Return a queue's paused keys. Raises UnknownTopic and UnknownGroup."""
        return PausedKeys.of(self._find_queue(name, group).queues[group].paused_keys)

    async def delete(self, name: str, group: str) -> int:
        """Remove a queue group and its progress. Return the version of the metadata without it. Raises
        UnknownTopic, UnknownGroup and InvalidRequest.
        """
        topic = self._find_queue(name, group)
        image = self._metadata.image
        has_jobs = is_task_queue(name, group) or celery_group_of(name) == group
        if has_jobs and not (image.role.is_read_only or topic.config.restoring):  # rule J20
            raise InvalidRequest(
                reason=f"{name!r} is a queue of tasks, so its finished and purged jobs would run again."
                " Discard its jobs with `millpond queue purge`, or remove an app with `millpond tasks delete`"
            )
        # The topic, and those of its companions that share its queue.
        topic_ids = [topic_id for topic_id in image.topics if queue_topic(image, topic_id, group) is topic]
        # The progress goes first: if this is interrupted, the queue still exists and can be deleted again.
        for topic_id in topic_ids:
            await self._await_coordinator(self._queues.ask(DeleteProgress(group, topic_id.hex())))
        for topic_id in topic_ids:
            if group in image.topics[topic_id].queues:
                await self._metadata.propose(DeleteQueue(topic_id, group))
        with suppress(MillpondError, TimeoutError):  # if this fails, the name stays reserved for workers
            await self._queues.release(group)
        return self._metadata.image.version

    async def set_defaults(self, pattern: str, put: Mapping[str, str]) -> int:
        """Set the default settings of new queues on topics whose names match the pattern.

        An empty `put` removes the defaults. Returns the version of the metadata that has the change. Raises
        InvalidConfig.
        """
        self._validate_settings(DEFAULTS, put)
        await self._metadata.propose(SetQueueDefaults(pattern, tuple(sorted(put.items()))))
        return self._metadata.image.version

    async def _await_coordinator(self, asking: Awaitable[object]) -> None:
        """Await a coordinator's reply.

        Retriable failures become BrokerNotReady, which the client retries on any broker.
        """
        try:
            await asking
        except TimeoutError:
            raise BrokerNotReady(reason="the replicas did not answer in time") from None
        except MillpondError as error:
            if not error.retriable:
                raise
            raise BrokerNotReady(reason=f"the coordinator of the group is not available: {error}") from None

    def _find_topic(self, name: str) -> TopicImage:
        image = self._metadata.image
        topic_id = topic_id_of(image, name)
        if topic_id is None:
            raise UnknownTopic(topic=name)
        check_not_internal(topic_id)
        return image.topics[topic_id]

    def _find_queue(self, name: str, group: str) -> TopicImage:
        topic = self._find_topic(name)
        if group not in topic.queues:
            raise UnknownGroup(group=group)
        return topic

    def _validate_settings(
        self, settings: QueueSettings, put: Mapping[str, str], unset: Sequence[str] = ()
    ) -> None:
        """Make the checks of a change that applying its command does not make.

        These refusals are not replicated, so their words may change. Raises InvalidConfig and BrokerNotReady.
        """
        for key, reason in REFUSED.items():
            if key in put:
                raise InvalidConfig(key=key, reason=reason)
        for key in (*put, *unset):
            if self._metadata.image.feature_level < level_of(key):
                raise InvalidConfig(key=key, reason=f"is available {ONCE_UPGRADED}")
        check_order(settings, put, unset)
        if WEBHOOK_KEYS.isdisjoint((*put, *unset)):
            return
        settings = changed(settings, tuple(put.items()), unset)
        if not settings.webhook:
            return
        try:
            target_of(settings.webhook)
        except ValueError as error:
            raise InvalidConfig(key="webhook", reason=str(error)) from None
        if not settings.webhook_secret:
            raise InvalidConfig(
                key="webhook_secret", reason="is required to sign the requests to the webhook"
            )
