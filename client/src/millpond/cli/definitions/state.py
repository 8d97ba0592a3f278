"""Fetches a cluster's set-up at one instant, and rebuilds the brokers' own `MetadataImage` from it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from millpond._core.admin.queue_settings import QUEUE_SETTINGS
from millpond._core.admin.scans import cursor_of
from millpond._core.cluster_view import ClusterView
from millpond._transport.backup.calls import Stored, read_metadata
from millpond.cli.definitions.managed import Managers, within_tenant
from millpond.cli.definitions.reading import ISSUER_DEFAULTS
from millpond.client import Client
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import UnsupportedFormat
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.origins import is_managed_setting
from millpond_broker.core.access.changes import parse_rule
from millpond_broker.core.access.credentials import Issuer, IssuerSettings, Token
from millpond_broker.core.access.rules import Rights
from millpond_broker.core.metadata.access import AccessImage
from millpond_broker.core.metadata.image import BrokerImage, MetadataImage, PartitionImage, TopicImage
from millpond_broker.core.metadata.topic_changes import with_topics
from millpond_broker.core.metadata.topic_config import NOTE, TopicConfig, texts_of
from millpond_broker.core.queues.pending_dead_letters import RETENTION_MS
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings, changed, to_pairs

DEAD_LETTER_DEFAULTS: Final = {"retention_ms": str(RETENTION_MS), "retention_bytes": "-1"}
"""The retention with which brokers create a topic of dead letters."""
_MQTT_QUEUES: Final = "mqtt.queues"
"""The MQTT gateway's table of its queues. A key is `TOPIC`, `+TOPIC` for a topic that was made on first use,
or `+TOPIC GROUP`.
"""
_CELERY_KEY: Final = re.compile(rb"celery-task(set)?-meta-")


class State(NamedTuple):
    """The cluster's metadata, without the real placement of partitions, and who manages which topics."""

    image: MetadataImage
    managers: Managers


async def fetch(client: Client) -> State:
    """Read the set-up. Raises Forbidden unless the client may administer the cluster, and UnsupportedFormat
    for brokers that are too new.
    """
    connection = client.connection
    stored = await read_metadata(connection, connection.deadline(None))
    if connection.view.definitions_level > FEATURE_LEVEL:
        raise UnsupportedFormat(what="the brokers have settings that this version lacks; upgrade it")
    image = _image_of(stored, connection.view)
    of_mqtt: set[str] = set()
    for name in image.topic_ids:
        if _MQTT_QUEUES in (name, within_tenant(name)):
            prefix = name.removesuffix(_MQTT_QUEUES)
            async with client.table(name, key_deserializer=bytes.decode, value_deserializer=bytes) as table:
                of_mqtt.update(prefix + key.removeprefix("+").replace(" ", f" {prefix}") for key in table)
    of_results = [topic.name for topic in image.topics.values() if await _has_celery_results(client, topic)]
    return State(image, Managers(image, of_mqtt, of_results))


async def _has_celery_results(client: Client, topic: TopicImage) -> bool:
    """Whether a topic is a table of Celery's results, judged by its first keys.

    A Celery app that uses another message broker leaves nothing here but this table. Its name is no proof,
    since anybody may choose such a name.
    """
    if not topic.name.endswith(".results") or topic.config.key_index != "true":
        return False
    admin = client.admin
    starts = await admin.list_offsets(topic.name)
    ends = await admin.list_offsets(topic.name, at="end")
    cursor = cursor_of({key: (starts[key], end) for key, end in ends.items()})
    while cursor is not None:
        step = await admin.scan_records(cursor)
        if step.items:
            return any(_CELERY_KEY.search(record.key or b"") for record in step.items)
        cursor = step.rest(0)
    return False


def topic_named(image: MetadataImage, name: str) -> TopicImage | None:
    """Return the topic of this name, if there is one."""
    return image.topics.get(image.topic_ids.get(name, b""))


def topic_settings(config: TopicConfig, explicit: Mapping[str, str]) -> dict[str, str]:
    """Return a topic's notes, and its settings that differ from the defaults, except managed settings."""
    usual = texts_of(TopicConfig(), FEATURE_LEVEL)
    texts = {key: text for key, text in texts_of(config, FEATURE_LEVEL).items() if text != usual[key]}
    texts |= {key: text for key, text in explicit.items() if key.startswith(NOTE)}
    return {key: texts[key] for key in sorted(texts) if not is_managed_setting(key)}


def queue_settings(settings: QueueSettings) -> dict[str, str]:
    """Return the settings that differ from the defaults. A pause is not a part of the set-up."""
    return {key: text for key, text in to_pairs(settings) if key in QUEUE_SETTINGS}


def issuer_settings(settings: IssuerSettings) -> dict[str, Any]:
    """Return the settings of an issuer that differ from the defaults."""
    values = {key: getattr(settings, key) for key in ISSUER_DEFAULTS}
    return {key: value for key, value in values.items() if value != ISSUER_DEFAULTS[key]}


def dead_letter_settings(state: State, name: str) -> dict[str, str]:
    """Return the retention settings of a topic's dead letters that differ from `DEAD_LETTER_DEFAULTS`."""
    letters = topic_named(state.image, name + DEAD_LETTERS)
    if letters is None or state.managers.of(letters.name) is None:
        # There is no dead-letter topic, or the topic of that name was created as an ordinary topic.
        return {}
    texts = texts_of(letters.config, FEATURE_LEVEL)
    return {key: texts[key] for key, usual in DEAD_LETTER_DEFAULTS.items() if texts[key] != usual}


def _image_of(stored: Stored, view: ClusterView) -> MetadataImage:
    """Build an image on which the brokers' handlers can be tried. Every partition is put on one broker."""
    holders = {each for topic in view.topics.values() for its in topic.partitions for each in its.replicas}
    brokers = {
        key: BrokerImage(key, 0, b"", "", broker.address, "", broker.rack, broker.version)
        for key, broker in view.brokers.items()
        if not broker.leaving and (broker.state == "running" or broker.voter or key in holders)
    }
    requests = stored.requests
    image = MetadataImage(
        feature_level=min(view.feature_level, FEATURE_LEVEL),
        brokers=brokers,
        queue_defaults={
            each["pattern"]: _parsed(each.get("settings", {})) for each in requests.get("queue_defaults", ())
        },
        access=_access_of(requests),
    )
    queues: dict[str, dict[str, QueueSettings]] = {}
    for each in requests.get("queues", ()):
        queues.setdefault(each["topic"], {})[each["group"]] = _parsed(each.get("set", {}))
    first = min(brokers, default=1)
    anywhere = PartitionImage(
        leader=first, leader_epoch=0, partition_epoch=0, replicas=(first,), isr=(first,)
    )
    topics = (
        TopicImage(
            topic_id=topic_id,
            name=name,
            replicas=request["replicas"],
            min_insync=request["min_insync"],
            config=TopicConfig.parse(request.get("config", {})),
            config_set=tuple(sorted(request.get("config", {}).items())),
            partitions=(anywhere,) * request["partitions"],
            queues=queues.get(name, {}),
        )
        for name, (topic_id, request) in stored.topics.items()
    )
    return with_topics(image, topics)


def _parsed(texts: Mapping[str, str]) -> QueueSettings:
    return changed(DEFAULTS, tuple(texts.items()))


def _access_of(requests: Mapping[str, Any]) -> AccessImage:
    rules = (
        parse_rule(each["subject"], each["operation"], each["kind"], each.get("name", ""))
        for each in requests.get("rules", ())
    )
    rights = Rights(
        rules=tuple(sorted(rules)),
        members={each["party"]: tuple(each["added"]) for each in requests.get("members", ())},
        quotas={
            each["subject"]: {limit: int(number) for limit, number in each["set"].items()}
            for each in requests.get("quotas", ())
        },
    )
    # For planning it only matters which principals have a credential, so each gets an empty token.
    names = [each["request"]["name"] for each in requests.get("tokens", ())]
    names += [each["name"] for each in requests.get("users", ())]
    issuers = {each["name"]: Issuer(IssuerSettings(**each)) for each in requests.get("issuers", ())}
    return AccessImage(tokens={name: Token(name, b"") for name in names}, rights=rights, issuers=issuers)
