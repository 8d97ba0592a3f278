"""The cluster's metadata as known to a client: the brokers, the topics and the leaders of their partitions.

A view is immutable. Each update creates a new one, so a view stays consistent while it is in use. The
versions of views are comparable between brokers. A client follows the metadata with a *watch*, a stream from
one broker. The first update of a watch replaces the view; later ones have only the changes.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from millpond.wire.errors import ClusterUnavailable, UnknownTopic, UnsupportedFormat
from millpond.wire.growths import Growth
from millpond.wire.partitioner import KEY_HASHES, KeyPlacer

RECORD_BYTES_MAX_DEFAULT: Final = 1 << 20
"""For brokers that do not report the setting."""
BATCH_BYTES_MAX_DEFAULT: Final = 4 << 20
"""For brokers that do not report the setting."""


class BrokerView(NamedTuple):
    """One broker. `address` is host:port for clients; `state` is running, fenced, stopping or unknown."""

    id: int
    address: str
    rack: str
    state: str
    epoch: int
    version: str
    voter: bool = False
    leaving: bool = False


class PartitionView(NamedTuple):
    """One partition. `leader` is None while it has no leader."""

    partition: int
    leader: int | None
    leader_epoch: int
    partition_epoch: int
    replicas: tuple[int, ...]
    isr: tuple[int, ...]
    elr: tuple[int, ...]
    adding: tuple[int, ...] = ()
    """Replicas that a reassignment in progress adds."""
    removing: tuple[int, ...] = ()
    """Replicas that the reassignment removes once the added ones are in sync."""
    throttle: int = 0
    """The bytes per second that `adding` shares with other moves, or 0."""

    @property
    def target(self) -> tuple[int, ...]:
        """The replicas of the partition once any reassignment is complete."""
        return tuple(member for member in self.replicas if member not in self.removing)

    @property
    def is_moving(self) -> bool:
        """Whether a reassignment is in progress."""
        return bool(self.adding or self.removing)


class TopicView(NamedTuple):
    """One topic. `partitions` has all partitions in order; `config` maps every setting to its text."""

    name: str
    topic_id: bytes
    partitions: tuple[PartitionView, ...]
    replicas: int
    min_insync: int
    config: Mapping[str, str]
    last_erasure: int = 0
    """The number of the latest erasure that covers the topic, or 0."""
    growths: tuple[Growth, ...] = ()
    """The growths that have kept the order of its keys, the oldest first."""

    @property
    def record_bytes_max(self) -> int:
        """The size of the largest record that the topic accepts, in bytes."""
        return int(self.config.get("record_bytes_max", RECORD_BYTES_MAX_DEFAULT))

    @property
    def compacted(self) -> bool:
        """Whether compaction may remove records from the middle of its logs."""
        return self.config.get("cleanup_policy", "delete") != "delete"

    @property
    def has_gaps(self) -> bool:
        """Whether compaction or an erasure may have removed records, whose offsets are still counted."""
        return self.compacted or self.last_erasure > 0

    @property
    def key_hash(self) -> str:
        """The name of the hash by which keys choose their partitions."""
        return self.config.get("key_hash", "murmur3")

    @property
    def key_placer(self) -> KeyPlacer:
        """The function that places keys. It raises UnsupportedFormat for a hash of a later version."""
        return KEY_HASHES.get(self.key_hash, self._refuse_key)

    def partition_for(self, key: bytes) -> int:
        """Return the partition of a key. Raises UnsupportedFormat."""
        return self.key_placer(key, len(self.partitions))

    def _refuse_key(self, _key: bytes, _partitions: int) -> int:
        raise UnsupportedFormat(what=f"key_hash {self.key_hash!r} of topic {self.name!r}")


class ClusterUpdate(NamedTuple):
    """One message of a watch. The first is `whole` and has all topics; the others have the changed ones.

    Every message has all brokers.
    """

    whole: bool
    cluster_id: bytes
    version: int
    controller_id: int | None
    brokers: tuple[BrokerView, ...]
    topics: tuple[TopicView, ...]
    removed_topic_ids: tuple[bytes, ...]
    batch_bytes_max: int
    tenant: str = ""
    feature_level: int = 0
    definitions_level: int = 0


class _Topics(dict[str, TopicView]):
    """Topics by name. A topic may be deleted during any `await`, so a missing name raises UnknownTopic and
    not KeyError.
    """

    def __missing__(self, name: str) -> TopicView:
        raise UnknownTopic(topic=name)


class ClusterView(NamedTuple):
    """The whole metadata at one version. `version` is -1 before the first update."""

    cluster_id: bytes = b""
    version: int = -1
    controller_id: int | None = None
    brokers: Mapping[int, BrokerView] = MappingProxyType({})
    topics: Mapping[str, TopicView] = MappingProxyType(_Topics())
    """Looking up a name that is not there raises UnknownTopic."""
    batch_bytes_max: int = BATCH_BYTES_MAX_DEFAULT
    tenant: str = ""
    """The tenant of this client. Brokers prefix the names of its topics and groups: see `full_name`."""
    feature_level: int = 0
    """What all brokers support."""
    definitions_level: int = 0
    """The feature level that a client must support to understand all the settings in use."""

    def updated(self, update: ClusterUpdate) -> ClusterView:
        """Return the view after `update`. An update with an older version of the same cluster is ignored.

        The first update of a broker that lags behind is older than this view. Its later updates have all
        changes since then, so they can be applied as soon as they are newer than this view.
        """
        if update.cluster_id == self.cluster_id and update.version < self.version:
            return self
        if not update.whole and update.version == self.version:
            return self
        topics = {topic.name: topic for topic in update.topics}
        if not update.whole:
            kept = _without_removed_topics(self.topics, set(update.removed_topic_ids))
            kept.update(topics)
            topics = kept
        return ClusterView(
            cluster_id=update.cluster_id,
            version=update.version,
            controller_id=update.controller_id,
            brokers=MappingProxyType({broker.id: broker for broker in update.brokers}),
            topics=MappingProxyType(_Topics(topics)),
            batch_bytes_max=update.batch_bytes_max or BATCH_BYTES_MAX_DEFAULT,
            tenant=update.tenant,
            feature_level=update.feature_level,
            definitions_level=update.definitions_level,
        )

    def full_name(self, name: str) -> str:
        """The name that brokers use for a topic or group of this client. It determines the coordinator."""
        return f"{self.tenant}.{name}" if self.tenant else name

    def leader(self, topic: str, partition: int) -> BrokerView | None:
        """The leader of a partition. None without one, or if the topic, partition or broker is unknown."""
        view = self.topics.get(topic)
        if view is None or not 0 <= partition < len(view.partitions):
            return None
        leader = view.partitions[partition].leader
        return None if leader is None else self.brokers.get(leader)


def _without_removed_topics(topics: Mapping[str, TopicView], removed: set[bytes]) -> dict[str, TopicView]:
    if not removed and isinstance(topics, MappingProxyType):
        return topics.copy()
    return {topic.name: topic for topic in topics.values() if topic.topic_id not in removed}


class Unreached(enum.StrEnum):
    """Why an address could not be reached, for reasons that the client acts on.

    These members appear as values of `ClusterUnavailable.tried`, whose other values are plain texts. Code
    compares members, never their text.
    """

    REFUSED = "connection refused"
    """Nothing listens there, so the request was not sent."""
    OTHER_CLUSTER = "a broker of another cluster answers there"
    """That broker has refused the request without serving it (rule N1)."""
    OTHER_BROKER = "another broker of the cluster answers there"
    """That broker has refused the request without serving it (rule N3)."""
    HTTP_PORT = "this port speaks HTTP and does not accept clients; it may be a broker's port for metrics"
    PEER_PORT = "this port does not accept clients; it may be a broker's port for other brokers"

    @property
    def is_misdirected(self) -> bool:
        """Whether something other than a broker's client port answers there. Waiting does not help then."""
        return self in (Unreached.HTTP_PORT, Unreached.PEER_PORT)

    def __repr__(self) -> str:
        return repr(self.value)


class NotReady(str):
    """A value of `ClusterUnavailable.tried`: the reason of a broker that answered that it is not ready."""

    __slots__ = ()


class TimedOut(str):
    """The reason for a broker that neither refused a request nor responded in time. It may be running."""

    __slots__ = ()


class NotTrusted(str):
    """A value of `ClusterUnavailable.tried`: why client and broker do not accept each other's encryption.
    Waiting does not help.
    """

    __slots__ = ()


def may_be_balancer(view: ClusterView, address: str) -> bool:
    """Whether an address may be a load balancer, so that new connections may reach different brokers. That is
    assumed unless exactly one broker advertises the address.
    """
    return sum(broker.address == address for broker in view.brokers.values()) != 1


def is_turned_away(error: Exception | None) -> bool:
    """Whether this error proves that no broker has begun to serve a call or stream."""
    if not (isinstance(error, ClusterUnavailable) and error.tried):
        return False
    certain = Unreached.REFUSED, Unreached.OTHER_CLUSTER, Unreached.OTHER_BROKER
    return all(isinstance(reason, Unreached) and reason in certain for reason in error.tried.values())


def is_permanent_failure(reason: str | None) -> bool:
    """Whether `reason` means that an address can never be used with the client's settings."""
    return isinstance(reason, NotTrusted) or (isinstance(reason, Unreached) and reason.is_misdirected)
