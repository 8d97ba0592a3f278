"""Converts errors and metadata to protobuf messages, for all services in `rpc/`."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable
from typing import Final

from millpond.v1 import errors_pb2, metadata_pb2
from millpond.wire.errors import MillpondError
from millpond.wire.origins import EARLIER_NOTE
from millpond_broker.core.cluster.internal_topics import shown_name
from millpond_broker.core.metadata.apply import (
    BrokerImage,
    BrokerState,
    MetadataImage,
    PartitionImage,
    TopicImage,
)
from millpond_broker.core.metadata.growths import growths_of
from millpond_broker.core.metadata.incarnations import start_number
from millpond_broker.core.metadata.topic_config import NOTE, texts_of
from millpond_broker.rpc.gate import prefix_of_caller

TEXT_BYTES_MAX: Final = 512
"""The limit for an error's message and for each fact. The error is sent three times (in the status, in the
detail, and in base64), which must stay below the 8 KiB of metadata beyond which gRPC drops the error's
code."""
_CUT: Final = "…".encode()
DEFINITIONS_LEVEL: Final = 24
"""The level that `millpond apply` and `export` must support in order to lose no setting. They reject a level
that they do not know, so this is not the cluster's."""

_STATES: Final = {
    BrokerState.RUNNING: metadata_pb2.BROKER_STATE_RUNNING,
    BrokerState.FENCED: metadata_pb2.BROKER_STATE_FENCED,
    BrokerState.STOPPING: metadata_pb2.BROKER_STATE_STOPPING,
}


def error_detail(error: MillpondError) -> errors_pb2.ErrorDetail:
    """Convert an error to its protobuf form. Facts become text of up to TEXT_BYTES_MAX; those that are None
    are omitted.
    """
    prefix = prefix_of_caller()
    facts = {}
    for name, value in error.facts().items():
        if value is None:
            continue
        text = str(value.value) if isinstance(value, enum.Enum) else str(value)
        facts[name] = truncate_text(_strip_tenant_prefix(text, prefix))
    errors_pb2.ErrorCode.Name(error.number)  # raises ValueError if errors.proto lacks this error
    message = truncate_text(_strip_tenant_prefix(str(error), prefix))
    return errors_pb2.ErrorDetail(code=error.number, message=message, facts=facts)  # type: ignore[arg-type]  # a number of the enum


def _strip_tenant_prefix(text: str, prefix: str) -> str:
    """Remove the tenant's prefix from the names in a text."""
    if not prefix:
        return text
    return re.sub(rf"(?<![\w.-]){re.escape(prefix)}", "", text)  # only at the start of a name


def truncate_text(text: str) -> str:
    """Shorten a text to TEXT_BYTES_MAX bytes. Invalid Unicode, which a path may contain, is escaped."""
    data = text.encode(errors="backslashreplace")
    if len(data) <= TEXT_BYTES_MAX:
        return data.decode()
    return data[: TEXT_BYTES_MAX - len(_CUT)].decode(errors="ignore") + _CUT.decode()


def cluster_metadata(
    image: MetadataImage, topics: Iterable[TopicImage], batch_bytes_max: int, told_by: int
) -> metadata_pb2.ClusterMetadata:
    """Build the metadata message with the given topics. `told_by` is the id of the sending broker."""
    return metadata_pb2.ClusterMetadata(
        cluster_id=image.cluster_id or b"",
        version=image.version,
        controller_id=image.controller_id or 0,
        brokers=[
            _broker_message(broker, is_voter=key in image.voters) for key, broker in image.brokers.items()
        ],
        topics=[topic_message(topic, image.feature_level) for topic in topics],
        batch_bytes_max=batch_bytes_max,
        told_by=told_by,
        feature_level=DEFINITIONS_LEVEL,
        current_feature_level=image.feature_level,
    )


def _broker_message(broker: BrokerImage, *, is_voter: bool) -> metadata_pb2.Broker:
    return metadata_pb2.Broker(
        id=broker.broker_id,
        address=broker.address,
        rack=broker.rack,
        state=_STATES[broker.state],
        epoch=broker.epoch,
        version=broker.version,
        voter=is_voter,
        leaving=broker.is_leaving,
        start=start_number(broker.incarnation),
    )


def topic_message(topic: TopicImage, level: int) -> metadata_pb2.Topic:
    """Convert one topic with its partitions and all effective settings."""
    notes = {key: text for key, text in topic.config_set if key.startswith(NOTE) and key != EARLIER_NOTE}
    return metadata_pb2.Topic(
        name=shown_name(topic),
        topic_id=topic.topic_id,
        partitions=[_partition_message(number, state) for number, state in enumerate(topic.partitions)],
        replicas=topic.replicas,
        min_insync=topic.min_insync,
        # Clients pass the settings on when they create a companion, so none may be above the cluster's level.
        config=texts_of(topic.config, level) | notes,
        last_erasure=topic.last_erasure,
        growths=[metadata_pb2.TopicGrowth(partitions=count, cuts=cuts) for count, cuts in growths_of(topic)],
    )


def _partition_message(number: int, state: PartitionImage) -> metadata_pb2.Partition:
    return metadata_pb2.Partition(
        partition=number,
        leader=state.leader or 0,
        leader_epoch=state.leader_epoch,
        partition_epoch=state.partition_epoch,
        replicas=state.replicas,
        isr=state.isr,
        elr=state.elr,
        adding=state.adding,
        removing=state.removing,
        throttle=state.throttle,
    )
