"""Converts protobuf messages to the types of `_core` and to typed errors, and back.

Errors that arrive inside a response are converted where that response is read.
"""

from __future__ import annotations

import dataclasses
import types
import typing
from collections.abc import Mapping
from functools import cache
from typing import Any, Final

from google.protobuf.message import DecodeError

from millpond._core.cluster_view import BrokerView, ClusterUpdate, PartitionView, TopicView
from millpond._transport.connection.authorization import AUTHORIZATION_KEY
from millpond.v1 import errors_pb2, metadata_pb2
from millpond.wire.errors import ERRORS, InternalError, MillpondError, Outcome
from millpond.wire.growths import Growth

ERROR_METADATA_KEY: Final = "millpond-error-bin"
"""Key in the trailing metadata of a refused call or stream. The value is a serialized ErrorDetail."""
CLIENT_ID_METADATA_KEY: Final = "millpond-client-id"
"""Key in the metadata of every call. Ids that are not printable ASCII are sent as UTF-8, under this key +
`-bin`.
"""


def call_metadata(client_id: str, authorization: str | None) -> tuple[tuple[str, str | bytes], ...]:
    """Return the gRPC metadata for every call: the credentials and the client id."""
    shown = () if authorization is None else ((AUTHORIZATION_KEY, authorization),)
    if client_id.isascii() and client_id.isprintable():
        return (*shown, (CLIENT_ID_METADATA_KEY, client_id))
    return (*shown, (f"{CLIENT_ID_METADATA_KEY}-bin", client_id.encode(errors="replace")))


_CLASSES: Final[Mapping[int, type[MillpondError]]] = types.MappingProxyType(
    {cls.number: cls for cls in ERRORS.values()}
)
"""The error classes by the number of their code."""


@cache
def _fact_types(number: int) -> Mapping[str, tuple[Any, bool]]:
    """The facts of the error with this number, by name: the type of each, and whether it is required."""
    cls = _CLASSES[number]
    hints = typing.get_type_hints(cls)
    return {
        field.name: (hints[field.name], field.default is dataclasses.MISSING)
        for field in dataclasses.fields(cls)  # type: ignore[arg-type]  # every subclass is a dataclass
    }


def error_of(detail: errors_pb2.ErrorDetail) -> MillpondError:
    """Convert the error that a broker reports. An unknown code, from a newer broker, becomes an
    InternalError.

    A missing fact gets the field's default or an empty value of its type. Unknown
    facts are ignored.
    """
    cls = _CLASSES.get(detail.code)
    if cls is None:
        return InternalError(reason=f"error {detail.code} which this client does not know: {detail.message}")
    facts = dict(detail.facts)
    return cls(
        **{
            name: _parse_fact(kind, facts.get(name), detail.message)
            for name, (kind, required) in _fact_types(detail.code).items()
            if required or name in facts
        }
    )


def error_in(metadata: Any) -> MillpondError | None:
    """The error in a call's trailing metadata, or None if there is no valid one."""
    for key, value in metadata or ():
        if key == ERROR_METADATA_KEY and isinstance(value, bytes):
            try:
                return error_of(errors_pb2.ErrorDetail.FromString(value))
            except DecodeError:
                return None
    return None


def _parse_fact(kind: Any, text: str | None, message: str) -> Any:
    """Convert `text` to a value of `kind`. Missing or invalid text gives a placeholder, such as -1 or "?"."""
    choices = typing.get_args(kind) if isinstance(kind, types.UnionType) else (kind,)
    if type(None) in choices and text is None:
        return None
    kind = choices[0]
    try:
        if kind is int:
            return int(text) if text is not None else -1
        if kind is float:
            return float(text) if text is not None else -1.0
        if kind is bool:
            return text == "True"
        if kind is Outcome:
            return Outcome(text) if text is not None else Outcome.UNKNOWN
    except ValueError:
        return {int: -1, float: -1.0, Outcome: Outcome.UNKNOWN}[kind]
    if kind is BaseException:
        return InternalError(reason=text or message)
    if typing.get_origin(kind) is dict:
        return {} if text is None else {"": text}
    return text if text is not None else "?"


_STATES: Final[Mapping[int, str]] = types.MappingProxyType(
    {
        metadata_pb2.BROKER_STATE_RUNNING: "running",
        metadata_pb2.BROKER_STATE_FENCED: "fenced",
        metadata_pb2.BROKER_STATE_STOPPING: "stopping",
    }
)


def broker_of(broker: metadata_pb2.Broker) -> BrokerView:
    """Convert one broker."""
    state = _STATES.get(broker.state, "unknown")
    return BrokerView(
        broker.id,
        broker.address,
        broker.rack,
        state,
        broker.epoch,
        broker.version,
        broker.voter,
        broker.leaving,
    )


def topic_of(topic: metadata_pb2.Topic) -> TopicView:
    """Convert one topic."""
    partitions = sorted(map(_partition_of, topic.partitions))
    return TopicView(
        topic.name,
        topic.topic_id,
        tuple(partitions),
        topic.replicas,
        topic.min_insync,
        types.MappingProxyType(dict(topic.config)),
        topic.last_erasure,
        tuple(Growth(growth.partitions, tuple(growth.cuts)) for growth in topic.growths),
    )


def _partition_of(partition: metadata_pb2.Partition) -> PartitionView:
    return PartitionView(
        partition.partition,
        partition.leader or None,
        partition.leader_epoch,
        partition.partition_epoch,
        tuple(partition.replicas),
        tuple(partition.isr),
        tuple(partition.elr),
        tuple(partition.adding),
        tuple(partition.removing),
        partition.throttle,
    )


def update_of(update: metadata_pb2.MetadataUpdate, *, whole: bool) -> ClusterUpdate:
    """Convert one message of a watch. `whole` is True for the first of a stream."""
    changed = update.changed
    return ClusterUpdate(
        whole,
        changed.cluster_id,
        changed.version,
        changed.controller_id or None,
        tuple(map(broker_of, changed.brokers)),
        tuple(map(topic_of, changed.topics)),
        tuple(update.removed_topic_ids),
        changed.batch_bytes_max,
        changed.tenant,
        changed.current_feature_level,
        changed.feature_level,
    )
