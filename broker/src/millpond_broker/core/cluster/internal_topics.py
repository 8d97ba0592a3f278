"""Internal topics, in which coordinators store their state (rule H1).

Clients see them under names that begin with `__`. The command that creates a topic refuses these names, and
has to do so in every version. So an internal topic is known by its id, which no other topic can have, and the
metadata have it under a plain name.

Whatever shows a topic's name, or looks a topic up by name, uses `shown_name` and `topic_id_of`.
"""

from __future__ import annotations

from itertools import chain, count
from typing import Final, NamedTuple

from millpond.wire.errors import InvalidRequest
from millpond.wire.records.batch import BODY_BYTES_MAX
from millpond.wire.schedules import PARTITIONS, SCHEDULED_TOPIC
from millpond.wire.schemas.framing import SCHEMAS_TOPIC
from millpond.wire.standby import HEADS_PARTITION, STANDBY_TOPIC
from millpond_broker.core.cluster.admin_requests import REPLICAS_DEFAULT_MAX, new_topic, spread_replicas
from millpond_broker.core.metadata.commands import CreateTopic, Pairs, ReassignPartitions, SetTopicConfig
from millpond_broker.core.metadata.image import STAGING_ID_PREFIX, MetadataImage, TopicImage
from millpond_broker.core.metadata.replicas import leaving, running


class InternalTopic(NamedTuple):
    """The definition of an internal topic. Clients see `name`; the metadata holds `stored_name`."""

    topic_id: bytes
    """Fixed. The ids of other topics are random UUIDs, and this id lacks their version bits."""
    name: str
    stored_name: str
    partitions: int
    config: Pairs = ()
    """Settings in addition to those that all internal topics have."""


GROUPS: Final = InternalTopic(b"millpond-groups\0", "__groups", "_groups", 16)
"""Consumer groups: the events of their coordinators."""

QUEUES: Final = InternalTopic(b"millpond-queues\0", "__queues", "_queues", 16)
"""Work queues: which messages of each partition are settled, failed or leased."""

SCHEDULED: Final = InternalTopic(
    b"millpond-schedul",
    SCHEDULED_TOPIC,
    "_scheduled",
    PARTITIONS,
    # Small segments, so that obsolete messages are soon trimmed; and room for the largest record of any
    # topic.
    (("record_bytes_max", str(BODY_BYTES_MAX // 2)), ("segment_bytes", str(1 << 20))),
)
"""Scheduled messages, until they are produced."""

SCHEMAS: Final = InternalTopic(
    b"millpond-schemas", SCHEMAS_TOPIC, "_schemas", 1, (("record_bytes_max", str(BODY_BYTES_MAX // 2)),)
)
"""Schemas. One partition has them all, so that ids are unique."""

TRANSACTIONS: Final = InternalTopic(b"millpond-transac", "__transactions", "_transactions", 16)
"""Transactional ids, and how their transactions have ended."""

_STAGING: Final = InternalTopic(
    STAGING_ID_PREFIX,
    STANDBY_TOPIC,
    "_standby",
    HEADS_PARTITION + 1,
    (("record_bytes_max", str(BODY_BYTES_MAX // 2)), ("segment_bytes", str(8 << 20))),
)
"""The moments that a mirror stages in a standby (rule M2). Only the beginning of its id is fixed."""

_BY_ID: Final = {topic.topic_id: topic for topic in (GROUPS, QUEUES, SCHEDULED, SCHEMAS, TRANSACTIONS)}
_BY_NAME: Final = {topic.name: topic for topic in _BY_ID.values()}


def staging_topic(image: MetadataImage) -> InternalTopic:
    """Return the definition of `__standby` for a cluster that is a standby."""
    return _STAGING._replace(topic_id=image.role.staging_id)


def _definition_of(topic_id: bytes) -> InternalTopic | None:
    if topic_id.startswith(STAGING_ID_PREFIX):
        return _STAGING
    return _BY_ID.get(topic_id)


def shown_name(topic: TopicImage) -> str:
    """Return the name by which clients, logs and metrics know a topic."""
    internal = _definition_of(topic.topic_id)
    return topic.name if internal is None else internal.name


def topic_id_of(image: MetadataImage, name: str) -> bytes | None:
    """Return the id of the topic that clients know by this name, or None."""
    if name == STANDBY_TOPIC:
        staging_id = image.role.staging_id
        return staging_id if staging_id in image.topics else None
    if name in _BY_NAME:
        topic_id = _BY_NAME[name].topic_id
        return topic_id if topic_id in image.topics else None
    stored_id = image.topic_ids.get(name)
    if stored_id is None or is_internal(stored_id):  # clients do not know the stored names
        return None
    return stored_id


def is_internal(topic_id: bytes) -> bool:
    """Whether this is an internal topic, which clients may read but not change."""
    return topic_id in _BY_ID or topic_id.startswith(STAGING_ID_PREFIX)


def check_not_internal(topic_id: bytes) -> None:
    """Raise InvalidRequest for an internal topic, which only brokers may change."""
    internal = _definition_of(topic_id)
    if internal is not None:
        raise InvalidRequest(reason=f"{internal.name} is internal; only brokers change it")


def new_internal_topic(image: MetadataImage, internal: InternalTopic) -> CreateTopic:
    """Return the command that creates an internal topic, on up to three brokers. Raises NotEnoughBrokers."""
    # A user's topic may have the stored name already. Then a number is appended.
    numbered = (f"{internal.stored_name}-{number}" for number in count(1))
    names = chain([internal.stored_name], numbered)
    return new_topic(
        image,
        topic_id=internal.topic_id,
        name=next(name for name in names if name not in image.topic_ids),
        partitions=internal.partitions,
        replicas=None,
        min_insync=None,
        config={"retention_ms": "-1", **dict(internal.config)},
    )


def grown_topics(image: MetadataImage) -> list[ReassignPartitions | SetTopicConfig]:
    """Return commands that add replicas to internal topics created when the cluster was smaller.

    Once the added replicas are in sync, `min_insync` is raised to a majority.
    """
    topic_ids = (*_BY_ID, image.role.staging_id)
    topics = [image.topics[topic_id] for topic_id in topic_ids if topic_id in image.topics]
    commands = [_next_growth_command(image, topic) for topic in topics]
    return [command for command in commands if command is not None]


def _next_growth_command(
    image: MetadataImage, topic: TopicImage
) -> ReassignPartitions | SetTopicConfig | None:
    """Return the next step for one topic: first more replicas, then a higher `min_insync`; or None."""
    if any(partition.adding or partition.removing for partition in topic.partitions):
        return None
    replicas = min(REPLICAS_DEFAULT_MAX, len(running(image) - leaving(image)))
    if any(len(partition.target) < replicas for partition in topic.partitions):
        return spread_replicas(image, topic, replicas)
    replicas = min(len(partition.replicas) for partition in topic.partitions)
    majority = replicas // 2 + 1
    if majority <= topic.min_insync or any(len(partition.isr) < majority for partition in topic.partitions):
        return None
    return SetTopicConfig(topic.topic_id, set=(), unset=(), min_insync=majority, replicas=replicas)
