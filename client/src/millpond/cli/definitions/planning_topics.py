"""Plans the steps for topics and the retention of their dead letters."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from typing import Final

from millpond._transport.admin.topics import create_companion
from millpond.cli.definitions import units
from millpond.cli.definitions.plan import Change, Plan, details_of, difference
from millpond.cli.definitions.reading import Settings, Topic
from millpond.cli.definitions.state import (
    DEAD_LETTER_DEFAULTS,
    dead_letter_settings,
    topic_named,
    topic_settings,
)
from millpond.client import Client
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import InvalidConfig, InvalidRequest
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.retention import check_retention
from millpond_broker.core.cluster.admin_requests import new_partitions, new_topic
from millpond_broker.core.cluster.companions import companions_of, new_companion, passed_on
from millpond_broker.core.metadata import topics
from millpond_broker.core.metadata.commands import ID_BYTES, SetTopicConfig
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.metadata.topic_config import NOTE, TopicConfig, texts_of
from millpond_broker.core.queues.dead_letter_retention import retention_changes

PARTITIONS: Final = 3
"""The number of partitions of a new topic if the file gives none, as in `millpond topic create`."""
_RETENTIONS: Final = ("retention_ms", "retention_bytes", "delete_retention_ms", "compaction_lag_ms_min")
DEFAULT_SETTINGS: Final = texts_of(TopicConfig(), FEATURE_LEVEL)


def plan_topic(plan: Plan, name: str, topic: Topic) -> None:
    """Create or change a topic. Raises the brokers' refusals."""
    if manager := plan.before.managers.of(name):
        is_letters = name.endswith(DEAD_LETTERS) and manager.startswith("the topic")
        advice = "use `dead_letters:` there" if is_letters else "leave it out"
        raise InvalidRequest(reason=f"is managed by {manager}; {advice}")
    numbers = {key: int(each.text or 0) for key, each in topic.numbers.items()}
    there = topic_named(plan.image, name)
    if there is None:
        _create(plan, name, topic, numbers)
        return
    if numbers.get("replicas", there.replicas) != there.replicas:
        advice = f"change that with `millpond topic alter {name} --replicas {numbers['replicas']}`"
        raise InvalidConfig(key="replicas", reason=f"the topic has {there.replicas}; {advice}")
    if numbers.get("partitions", math.inf) < len(there.partitions):
        reason = f"the topic has {len(there.partitions)}, and cannot get fewer; update the file"
        raise InvalidConfig(key="partitions", reason=reason)
    _change(plan, there, topic, numbers.get("min_insync"))
    if (partitions := numbers.get("partitions", 0)) > len(there.partitions):
        place = topic.numbers["partitions"].place
        with plan.at(place):
            tried = topics.add_partitions(
                plan.image, 0, new_partitions(plan.image, there.topic_id, partitions)
            )
            order = _effect_on_order(len(there.partitions), partitions, may_reorder=plan.allowed.reorder_keys)
            detail = f"partitions: {len(there.partitions)} -> {partitions} ({order})"
            change = Change("change", "topic", name, (detail,))
            plan.add(
                place,
                [change],
                tried,
                lambda it: it.admin.alter_topic(
                    name, partitions=partitions, reorder_keys=plan.allowed.reorder_keys
                ),
            )


def _effect_on_order(before: int, after: int, *, may_reorder: bool) -> str:
    """Describe a growth. Only the brokers know the topic's keys and clients, so they may still reject it."""
    is_multiple = after % before == 0
    if may_reorder:
        return "keys keep their order if the topic's clients can" if is_multiple else "keys lose their order"
    if is_multiple:
        return "keys keep their order"
    return f"not a multiple of {before}: needs --reorder-keys if the topic has keyed records"


def _create(plan: Plan, name: str, topic: Topic, numbers: Mapping[str, int]) -> None:
    config = plan.wanted(name, {}, topic.config, {})
    check_retention(config)
    command = new_topic(
        plan.image,
        topic_id=_made_up_id(name),
        name=name,
        partitions=numbers.get("partitions", PARTITIONS),
        replicas=numbers.get("replicas"),
        min_insync=numbers.get("min_insync"),
        config=config,
    )
    shape = {"partitions": len(command.assignments), "replicas": command.replicas, **numbers}

    async def send(client: Client) -> None:
        await client.admin.create_topic(
            name,
            partitions=shape["partitions"],
            replicas=command.replicas,
            min_insync=command.min_insync,
            config=config,
        )

    details = (*(f"{key}: {number}" for key, number in shape.items()), *details_of(None, config, _show))
    change = Change("create", "topic", name, details)
    plan.add(topic.place, [change], topics.create_topic(plan.image, 0, command), send)


def _change(plan: Plan, there: TopicImage, topic: Topic, min_insync: int | None) -> None:
    name = there.name
    majority = there.replicas // 2 + 1
    now = topic_settings(there.config, dict(there.config_set))
    wanted = plan.wanted(f"topic {name}", now, topic.config, {})
    config = TopicConfig.parse(wanted)
    wanted = topic_settings(config, wanted)
    put, unset = difference(now, wanted)
    check_retention({"cleanup_policy": config.cleanup_policy, **put})
    details = details_of(now, wanted, _show)
    if min_insync is None and there.min_insync != majority:
        min_insync = majority if plan.removes("setting", f"min_insync of topic {name}") else None
    if min_insync in (None, there.min_insync):
        min_insync = None
    else:
        details += (f"min_insync: {there.min_insync} -> {min_insync}",)
    if details:
        command = SetTopicConfig(there.topic_id, tuple(put.items()), unset, min_insync)
        lowers = _lowered(there.config, config)
        # Companion topics inherit the change. They may keep more than their topic does at present, so the
        # change can lower their retention even if it does not lower the topic's.
        for companion in companions_of(plan.image, there):
            after = topics.set_topic_config(plan.image, 0, passed_on(companion, command))[0]
            keys = _lowered(companion.config, after.topics[companion.topic_id].config)
            lowers += tuple(f"{key} of {companion.name}" for key in keys if key not in lowers)
        lowers += _lowered_for_priorities(plan.image, command, lowers)
        plan.add(
            topic.place,
            [Change("change", "topic", name, details, lowers)],
            topics.set_topic_config(plan.image, 0, command),
            lambda it: it.admin.alter_topic(
                name, config=put, unset=unset, min_insync=min_insync, reorder_keys=plan.allowed.reorder_keys
            ),
        )


def plan_dead_letters(plan: Plan, name: str, settings: Settings) -> None:
    """Set the retention of a topic's dead letters, and create the dead-letter topic if that is needed. Raises
    the brokers' refusals.
    """
    letters = name + DEAD_LETTERS
    owner = topic_named(plan.image, name)
    assert owner is not None, "it exists, or is planned"
    exists = letters in plan.image.topic_ids
    if exists and settings.given and plan.before.managers.of(letters) is None:
        raise InvalidRequest(reason=f"{letters} was created as a topic of its own; give it its own entry")
    own = dead_letter_settings(plan.before, name)
    now = DEAD_LETTER_DEFAULTS | own
    wanted = DEAD_LETTER_DEFAULTS | plan.wanted(f"the dead letters of {name}", own, settings.given, {})
    if wanted == now:
        return
    tried: tuple[MetadataImage, object] = plan.image, None
    if not exists:
        tried = topics.create_topic(
            plan.image, 0, new_companion(plan.image, owner, letters, _made_up_id(letters), 1)
        )

    async def send(client: Client) -> None:
        if not exists:
            deadline = client.connection.deadline(None)
            view = await client.connection.topic(name, deadline)
            await create_companion(client.connection, view, letters, deadline, partitions=1)
        await client.admin.alter_topic(letters, config=wanted)

    lowers = _lowered(TopicConfig.parse(now), TopicConfig.parse(wanted)) if exists else ()
    image = tried[0]
    command = SetTopicConfig(image.topic_ids[letters], tuple(wanted.items()), ())
    lowers += _lowered_for_priorities(image, command, lowers)
    change = Change("change", "dead letters", f"of {name}", details_of(now, wanted, _show), lowers)
    plan.add(settings.place, [change], tried, send)


def _lowered_for_priorities(
    image: MetadataImage, command: SetTopicConfig, reported: tuple[str, ...]
) -> tuple[str, ...]:
    """Return what else a change of `TOPIC.dlq` lowers in the dead-letter topics of the priorities."""
    lowers: list[str] = []
    for change in retention_changes(image, command):
        before = image.topics[change.topic_id]
        after = topics.set_topic_config(image, 0, change)[0].topics[change.topic_id]
        keys = _lowered(before.config, after.config)
        lowers += (f"{key} of {before.name}" for key in keys if key not in reported)
    return tuple(lowers)


def _lowered(before: TopicConfig, after: TopicConfig) -> tuple[str, ...]:
    """Return the settings whose change would remove records sooner than at present."""

    def amount(config: TopicConfig, key: str) -> float:
        value = getattr(config, key)
        return math.inf if value is None else float(value)

    keys = [key for key in _RETENTIONS if amount(after, key) < amount(before, key)]
    if before.cleanup_policy not in (after.cleanup_policy, "both"):
        keys.append("cleanup_policy")
    return tuple(keys)


def _made_up_id(name: str) -> bytes:
    """Return a topic id for trying a creation on the copy of the metadata. The id is never sent."""
    return hashlib.blake2b(name.encode(), digest_size=ID_BYTES).digest()


def _show(key: str, text: str | None) -> str:
    if key.startswith(NOTE):
        return "none" if text is None else repr(text)
    shown = units.show_topic_setting(key, DEFAULT_SETTINGS[key] if text is None else text)
    return "no limit" if shown == -1 else str(shown).lower() if isinstance(shown, bool) else str(shown)
