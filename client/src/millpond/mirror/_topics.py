"""Makes each topic of a standby the copy that a moment describes (rule M3).

The head says which copy each topic is. It is saved between a topic's creation and its first record, so a
topic that the head does not know is empty or obsolete, and is deleted.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from millpond._core.backup.companions import owners_first, owners_of
from millpond._transport.admin import topics as admin
from millpond._transport.backup import restoring
from millpond._transport.backup.calls import Stored, read_metadata
from millpond._transport.backup.restoring import Bounds
from millpond._transport.connection.connection import Connection
from millpond.backup._installing import config_for, create_topic, replication_for
from millpond.mirror._staging import Staging, now_ms
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import InvalidConfig, UnknownTopic
from millpond.wire.names import is_reserved_name
from millpond.wire.origins import request_for_copy
from millpond.wire.records.record import TopicPartition

OWN_SETTINGS: Final = ("flush", "catch_up_rate")
"""The settings that a standby's topic does not follow: the first is fixed, and each cluster moves its own
replicas.
"""
TRIAL_TOPIC: Final = "millpond-mirror-trial"
"""Exists for an instant, to find out whether the standby takes more partitions."""
TRIAL_PARTITIONS_MAX: Final = 10_000
"""The most that a topic can have."""


class Wanted(NamedTuple):
    """A topic of the source, and the copy of it that the standby is to have."""

    topic_id: str
    copy_id: str
    request: Mapping[str, Any]

    @property
    def own_request(self) -> Mapping[str, Any]:
        """The request for the standby's topic, whose notes name the source's as its origin (rule M6)."""
        return request_for_copy(bytes.fromhex(self.topic_id), self.request)


class Topics:
    """The topics of a standby, for one holder of its role."""

    def __init__(self, connection: Connection, staging: Staging) -> None:
        self._connection = connection
        self._staging = staging
        self._made: dict[str, Wanted] = {}
        """What each topic was last made to be, so that an unchanged one costs no call."""
        self._bounds: dict[str, dict[int, Bounds]] = {}
        self._leader_epochs: dict[TopicPartition, int] = {}
        """As of the last `forget_changed_leaders`."""
        self._stored: Stored | None = None
        self._stored_version = 0
        self.refusals: dict[tuple[str, str], str] = {}
        """By topic and key, the settings of the source that the standby does without."""

    async def bounds(self, key: TopicPartition) -> Bounds:
        """Return where a log begins and ends. The first call fences earlier mirrors at its leader."""
        known = self._bounds.get(key.topic, {}).get(key.partition)
        return known or self.note_bounds(key, await restoring.append(self._connection, key, -1, b""))

    def note_bounds(self, key: TopicPartition, bounds: Bounds) -> Bounds:
        self._bounds.setdefault(key.topic, {})[key.partition] = bounds
        return bounds

    def forget_changed_leaders(self) -> None:
        """Ask again for the bounds of logs that have a new leader, since it may lack records."""
        epochs = {
            TopicPartition(name, each.partition): each.leader_epoch
            for name, topic in self._connection.view.topics.items()
            for each in topic.partitions
        }
        for key, epoch in epochs.items():
            if self._leader_epochs.get(key) != epoch:
                self._bounds.get(key.topic, {}).pop(key.partition, None)
        self._leader_epochs = epochs

    def exists(self, name: str) -> bool:
        """Whether the standby has the topic that the head names."""
        _, topic_id = self._staging.head.placed.get(name, ("", ""))
        topic = self._connection.view.topics.get(name)
        return topic is not None and topic.topic_id.hex() == topic_id

    async def make(self, wanted: Mapping[str, Wanted], only: Container[str] | None = None) -> None:
        """Give the standby these topics with their settings, or `only` some of them."""
        head = self._staging.head
        ids = {name: topic.topic_id for name, topic in wanted.items()}
        has_created = False
        changed: set[str] = set()
        for name in owners_first(wanted):
            topic = wanted[name]
            owner = next(owners_of(ids, name), None)
            is_passed_on = owner in changed  # a companion inherits the changes of its owner
            if name.endswith(DEAD_LETTERS):  # a priority's dead letters also inherit from TOPIC.dlq
                is_passed_on |= any(each + DEAD_LETTERS in changed for each in owners_of(ids, name))
            if not is_passed_on and only is not None and name not in only:
                continue
            placed_copy, _ = head.placed.get(name, ("", ""))
            if placed_copy != topic.copy_id or not self.exists(name):
                owner_request = None if owner is None else wanted[owner].own_request
                await self._create(name, topic.own_request, owner_request)
                head.placed[name] = topic.copy_id, self._connection.view.topics[name].topic_id.hex()
                has_created = True
                if owner is None:
                    self._made[name] = topic
            if is_passed_on or self._made.get(name) != topic:
                if await self._alter(name, topic.own_request):
                    changed.add(name)
                self._made[name] = topic
        if has_created:
            await self._staging.save()

    async def check_room(self, requests: Mapping[str, Mapping[str, Any]]) -> None:
        """Raise InvalidConfig unless the standby takes the partitions that these topics have in addition.

        Only the controller knows its limits, so this creates as many, and deletes them again.
        """
        connection = self._connection
        added = 0
        replicas = 1
        for name, request in requests.items():
            present = connection.view.topics.get(name)
            more = request["partitions"] - (0 if present is None else len(present.partitions))
            if more > 0:
                added += more
                replicas = max(replicas, request["replicas"])
        trial = TRIAL_TOPIC
        while trial in requests:
            trial += "-1"
        await self._delete(trial)  # an earlier mirror may have died with it
        if added:
            partitions = min(added, TRIAL_PARTITIONS_MAX)
            request = {"name": trial, "partitions": partitions, "replicas": replicas, "min_insync": 1}
            await create_topic(connection, request, None)
            await self._delete(trial)

    async def _create(self, name: str, request: Mapping[str, Any], owner: Mapping[str, Any] | None) -> None:
        async def create(config: Mapping[str, str], _unset: list[str]) -> None:
            await self._delete(name)  # a companion is there already if its settings were refused
            for note in await create_topic(self._connection, {**request, "config": config}, owner):
                self._staging.head.add_note(now_ms(), note)

        await self._without_refused(name, create, request.get("config", {}), [])

    async def _without_refused(
        self,
        name: str,
        change: Callable[[Mapping[str, str], list[str]], Awaitable[None]],
        config: Mapping[str, str],
        unset: list[str],
    ) -> None:
        """Change a topic, and leave out each setting that the standby refuses. One setting must not stop all
        topics, or a promotion.
        """
        while True:
            try:
                return await change(config, unset)
            except InvalidConfig as error:
                if error.key not in config and error.key not in unset:
                    raise
                config = {key: text for key, text in config.items() if key != error.key}
                unset = [key for key in unset if key != error.key]
                refusal = f"{name} lacks a setting of its source, which the standby refuses: {error}"
                self.refusals[name, error.key] = refusal
                self._staging.head.add_note(now_ms(), refusal)

    async def _alter(self, name: str, request: Mapping[str, Any]) -> bool:
        """Give a topic the partitions and the settings of a request. Returns whether it has changed."""
        connection = self._connection
        present = await self._request_of(name)
        wanted = config_for(connection.view, request)
        config = {key: text for key, text in wanted.items() if key not in OWN_SETTINGS}

        async def alter(config: Mapping[str, str], unset: list[str], **others: Any) -> None:
            options: dict[str, Any] = {"partitions": None, "min_insync": None, "reorder_keys": True} | others
            await admin.alter_topic(
                connection, name, connection.deadline(None), config=config, unset=unset, **options
            )

        has_grown: bool = present["partitions"] < request["partitions"]
        if has_grown:  # first, since a topic cannot grow once it is compacted
            await alter({}, [], partitions=request["partitions"])
            present = await self._request_of(name)
        old = {key: text for key, text in present.get("config", {}).items() if key not in OWN_SETTINGS}
        replicas, min_insync = replication_for(connection.view, request)
        if present["replicas"] < replicas:  # the source's topic has got more, or the standby more brokers
            note = f"{name} has {present['replicas']} replicas instead of {request['replicas']}"
            self._staging.head.add_note(now_ms(), note)
        min_insync = min(min_insync, present["replicas"])
        if (old, present["min_insync"]) == (config, min_insync):
            return has_grown
        if old.get("key_index") == "true" and old.get("key_hash") != config.get("key_hash"):
            await alter({"key_index": "false"}, [])  # as the source has had to
        unset = sorted(old.keys() - config.keys())
        await self._without_refused(name, partial(alter, min_insync=min_insync), config, unset)
        return True

    async def _request_of(self, name: str) -> Mapping[str, Any]:
        """Return how the standby has a topic. The client's view lacks which settings are set."""
        connection = self._connection
        if self._stored is None or self._stored_version < connection.view.version:
            self._stored_version = connection.view.version
            self._stored = await read_metadata(connection, connection.deadline(None))
        if name not in self._stored.topics:
            raise UnknownTopic(topic=name)
        return self._stored.topics[name].request

    async def keep_only(self, names: Container[str]) -> None:
        """Delete all other topics."""
        connection = self._connection
        for name in [
            name for name in connection.view.topics if not is_reserved_name(name) and name not in names
        ]:
            await self._delete(name)
        head = self._staging.head
        head.placed = {name: placed for name, placed in head.placed.items() if name in names}

    async def _delete(self, name: str) -> None:
        connection = self._connection
        if name in connection.view.topics:
            with suppress(UnknownTopic):  # it has gone with its owner
                await admin.delete_topic(connection, name, connection.deadline(None))
        self._made.pop(name, None)
        self._bounds.pop(name, None)
