"""Metadata and DescribeCluster: gateways appear as the brokers, and each partition belongs to one gateway.

Metadata also creates missing topics, if the client and the gateway's options allow that. Other handlers share
the helpers here for the ids of topics and the addresses of gateways.
"""

from __future__ import annotations

import base64
import logging
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final
from uuid import UUID
from weakref import WeakKeyDictionary

from kio.schema.errors import ErrorCode

import millpond
from millpond.errors import InvalidTopicName, MillpondError, UnknownTopic
from millpond.gateways import ClusterView, PartitionView, TopicView, find_topic, is_reserved_name, view_of
from millpond_gateway.kafka.calls import KafkaCall
from millpond_gateway.kafka.gateway import Gateway
from millpond_gateway.kafka.handlers.topic_settings import new_topic
from millpond_gateway.kafka.large import each_of
from millpond_gateway.kafka.operations import FOR_CLUSTER, FOR_TOPICS, NOT_ASKED, authorized, learn_rights
from millpond_gateway.kafka.peers import Peer
from millpond_gateway.kafka.protocol.errors import NONE, code_of, explained
from millpond_gateway.kafka.protocol.messages import NO_TIME
from millpond_gateway.kafka.refused_topics import RefusedTopics

FIND_SECONDS: Final = 5.0
"""How long to ask for topics that are not known yet."""
OF_GATEWAYS: Final = ("kafka.gateways", "kafka.groups", "kafka.refusals", "kafka.transactions")
"""The gateways' own topics. They are reported as internal, so that pattern subscriptions skip them."""
BROKERS = 1
CONTROLLERS = 2
"""The types of endpoints that DescribeCluster can ask for."""
_VALID_NAME: Final = re.compile(r"(?!\.\.?$)[a-zA-Z0-9._-]{1,249}")

_log: Final = logging.getLogger("millpond")


class TopicIds:
    """The names of topics by their ids, which newer clients use."""

    def __init__(self, _gateway: Gateway) -> None:
        self._known: WeakKeyDictionary[millpond.Client, tuple[ClusterView, Mapping[UUID, str]]]
        self._known = WeakKeyDictionary()

    def of(self, client: millpond.Client) -> Mapping[UUID, str]:
        """Return the names of the topics that this client knows, by id."""
        view = view_of(client)
        seen, names = self._known.get(client, (None, {}))
        if seen is not view:
            names = {topic_uuid(topic): topic.name for topic in view.topics.values()}
            self._known[client] = view, names
        return names


async def metadata(call: KafkaCall) -> Any:
    """Metadata: topics with their partitions, and the gateway that serves each."""
    request = call.request
    types = call.types
    client = await call.caller.cluster.client()
    await learn_rights(call, FOR_TOPICS)
    await learn_rights(call, FOR_CLUSTER)
    view = view_of(client)
    wants_all = request.topics is None or (call.version == 0 and not request.topics)
    if wants_all:
        topics = [
            _describe_topic(call, view, topic)
            for name, topic in sorted(view.topics.items())
            if not is_reserved_name(name)
        ]
    else:
        may_create = getattr(request, "allow_auto_topic_creation", True)
        topics = await _describe_requested(call, client, request.topics, may_create=may_create)
    return types.MetadataResponse(
        throttle_time=NO_TIME,
        brokers=tuple(
            types.MetadataResponseBroker(node_id=peer.id, rack=peer.rack or None, **address_of(call, peer))
            for peer in call.gateway.peers.all
        ),
        cluster_id=cluster_id(view),
        controller_id=call.gateway.peers.controller.id,
        topics=tuple(topics),
        cluster_authorized_operations=authorized(call, FOR_CLUSTER, "cluster"),
        error_code=NONE,
    )


async def describe_cluster(call: KafkaCall) -> Any:
    """DescribeCluster: list the gateways as brokers."""
    types = call.types
    peers = call.gateway.peers
    if (kind := getattr(call.request, "endpoint_type", BROKERS)) != BROKERS:
        code = (
            ErrorCode.mismatched_endpoint_type if kind == CONTROLLERS else ErrorCode.unsupported_endpoint_type
        )
        return types.error_response(
            explained(code, "gateways are brokers, and there are no controllers to ask")
        )
    view = view_of(await call.caller.cluster.client())
    await learn_rights(call, FOR_CLUSTER)
    return types.DescribeClusterResponse(
        throttle_time=NO_TIME,
        error_code=NONE,
        error_message=None,
        endpoint_type=BROKERS,
        cluster_id=cluster_id(view),
        controller_id=peers.controller.id,
        brokers=tuple(
            types.DescribeClusterBroker(
                broker_id=peer.id, rack=peer.rack or None, is_fenced=False, **address_of(call, peer)
            )
            for peer in peers.all
        ),
        cluster_authorized_operations=authorized(call, FOR_CLUSTER, "cluster"),
    )


def cluster_id(view: ClusterView) -> str:
    """Return the cluster's id in Kafka's form: URL-safe base64 without padding."""
    return base64.urlsafe_b64encode(view.cluster_id).decode().rstrip("=")


def is_internal(name: str) -> bool:
    """Whether a topic is reported as internal, so that pattern subscriptions skip it."""
    return is_reserved_name(name) or name in OF_GATEWAYS


def topic_uuid(topic: TopicView) -> UUID:
    """Return a topic's id as the UUID that Kafka clients use."""
    return UUID(bytes=topic.topic_id)


def address_of(call: KafkaCall, peer: Peer) -> dict[str, Any]:
    """Return the `host` and `port` fields with which this client can reach a gateway."""
    host, port = call.gateway.peers.address_of(peer, call.caller.reached_at)
    return {"host": host, "port": port}


async def _describe_requested(
    call: KafkaCall, client: millpond.Client, wanted: Iterable[Any], *, may_create: bool
) -> list[Any]:
    """Describe the requested topics, which are given by name or id."""
    names = call.gateway.part(TopicIds).of(client) if call.version >= 10 else {}

    async def describe_one(each: Any) -> Any:
        topic_id = getattr(each, "topic_id", None)
        name = each.name
        if not name and topic_id is not None:  # Java's admin client sends an empty name beside an id
            name = names.get(topic_id)
        if name is None:
            return _topic_with_error(call, None, topic_id, ErrorCode.unknown_topic_id)
        if (known := view_of(client).topics.get(name)) is not None:
            return _describe_topic(call, view_of(client), known)
        try:
            topic = await _find_or_create_topic(call, client, name, may_create=may_create)
            return _describe_topic(call, view_of(client), topic)
        except MillpondError as error:
            return _topic_with_error(call, name, topic_id, code_of(error))

    return await each_of(describe_one, dict.fromkeys(wanted))


async def find_named_topic(client: millpond.Client, name: str, timeout_s: float) -> TopicView:
    """Return a topic. Raises UnknownTopic, or InvalidTopicName if no topic could have this name."""
    try:
        return await find_topic(client, name, timeout_s)
    except UnknownTopic:
        if _VALID_NAME.fullmatch(name):
            raise
        raise InvalidTopicName(
            topic=name, reason="must have 1 to 249 letters, digits, '.', '_' or '-'"
        ) from None


async def _find_or_create_topic(
    call: KafkaCall, client: millpond.Client, name: str, *, may_create: bool
) -> TopicView:
    """Look up a topic that is not in the cached metadata, and create it if that is allowed."""
    try:
        return await find_named_topic(client, name, FIND_SECONDS)
    except UnknownTopic:
        if not (may_create and call.gateway.options.creates_topics):
            raise
    view = view_of(client)
    if await call.gateway.part(RefusedTopics).is_refused(view.full_name(name)):
        raise UnknownTopic(topic=name)
    config = new_topic({}, 1).config
    await client.admin.create_topic(name, config=config, exist_ok="unchecked", timeout=FIND_SECONDS)
    _log.info("topic %s was created because a Kafka client asked for it", name)
    return await find_topic(client, name, FIND_SECONDS)


def replica_gateways(call: KafkaCall, view: ClusterView, topic: str, partition: PartitionView) -> list[Peer]:
    """Return the gateways that a client sees as a partition's replicas. The first is its leader.

    Clients know only gateways, so these stand in for the brokers. Their number matters, because Quix Streams
    gives a changelog as many replicas as it sees in the input topic. Their racks matter too, because Java's
    client reads only from gateways in this list.
    """
    racks = [view.brokers[broker].rack if broker in view.brokers else "" for broker in partition.target]
    return call.gateway.peers.replicas_of(topic, partition.partition, racks)


def _describe_topic(call: KafkaCall, view: ClusterView, topic: TopicView) -> Any:
    """Describe a topic. Its partitions have the brokers' leader epochs, which clients compare."""
    types = call.types
    partitions = []
    for partition in topic.partitions:
        replicas = tuple(peer.id for peer in replica_gateways(call, view, topic.name, partition))
        partitions.append(
            types.MetadataResponsePartition(
                error_code=NONE,
                partition_index=partition.partition,
                leader_id=replicas[0],
                leader_epoch=partition.leader_epoch,
                replica_nodes=replicas,
                isr_nodes=replicas[: len(partition.isr)],
                offline_replicas=(),
            )
        )
    return types.MetadataResponseTopic(
        error_code=NONE,
        name=topic.name,
        topic_id=topic_uuid(topic),
        is_internal=is_internal(topic.name),
        partitions=tuple(partitions),
        topic_authorized_operations=authorized(call, FOR_TOPICS, f"topic:{topic.name}"),
    )


def _topic_with_error(call: KafkaCall, name: str | None, topic_id: UUID | None, code: ErrorCode) -> Any:
    return call.types.MetadataResponseTopic(
        error_code=code,
        name=name if name is not None or call.version >= 12 else "",
        topic_id=topic_id,
        is_internal=False,
        partitions=(),
        topic_authorized_operations=NOT_ASKED
        if name is None
        else authorized(call, FOR_TOPICS, f"topic:{name}"),
    )
