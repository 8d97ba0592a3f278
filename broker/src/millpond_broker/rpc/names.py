"""Name prefixes for tenants: a tenant's principals call `orders` what the cluster calls `acme.orders`.

Requests get the prefix where they arrive, and responses lose it where they leave, so that nothing in between
knows of tenants. The fields that have names are listed here, and a test compares them with all messages.
`rpc/gate.py` is the only caller.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from millpond.wire.names import is_reserved_name

NAMES: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "AbortTransactionRequest": ("transactional_id",),
        "AddToTransactionRequest": ("transactional_id", "groups"),
        "AlterQueueRequest": ("topic", "group"),
        "AcknowledgeInTransactionRequest": ("group",),
        "AcknowledgedMessages": ("group",),
        "AlterTopicRequest": ("name",),
        "CancelWorkRequest": ("group",),
        "ChangePausedKeysRequest": ("topic", "group"),
        "ChangeWorkRequest": ("group",),
        "ChangeSchemaSettingsRequest": ("subject",),
        "CheckSchemaRequest": ("subject",),
        "CommitInTransactionRequest": ("group",),
        "CommitUnsubscribedRequest": ("group",),
        "CreateTopicRequest": ("name", "companion_of"),
        "DelegateRequest": ("transactional_id",),
        "DeleteGroupRequest": ("group",),
        "DeleteQueueRequest": ("topic", "group"),
        "DeleteSchemasRequest": ("subject",),
        "DeleteTopicRequest": ("name",),
        "DescribeGroupRequest": ("group",),
        "DescribeRequest": ("topics",),
        "DescribeSchemaSettingsRequest": ("subject",),
        "DescribeWorkRequest": ("group",),
        "ElectLeadersRequest": ("name",),
        "EndTransactionRequest": ("transactional_id", "groups"),
        "Erased": ("topic",),
        "ExtendRequest": ("group",),
        "FindSchemaRequest": ("subject",),
        "FinishTransactionRequest": ("transactional_id",),
        "GetSchemaVersionRequest": ("subject",),
        "GroupAction": ("group", "topic"),
        "GroupFigures": ("group", "topics"),
        "GroupListing": ("group",),
        "GroupMember": ("topics",),
        "JoinGroup": ("group", "topics"),
        "KnownTopic": ("name",),
        "LedPartition": ("topic",),
        "ListEventsRequest": ("topic",),
        "ListPausedKeysRequest": ("topic", "group"),
        "ListSchemasRequest": ("subject",),
        "FindWorkRequest": ("group",),
        "SelectWorkRequest": ("group",),
        "ListWorkRequest": ("group",),
        "MeasureRequest": ("topic_prefix",),
        "PartitionChange": ("topic",),
        "PauseGroupRequest": ("group",),
        "Queue": ("topic", "group"),
        "QueueDefaults": ("pattern",),
        "QueueFigures": ("topic", "group"),
        "ReadHistoryRequest": ("topic", "group"),
        "ReadProgressRequest": ("group",),
        "ReassignPartitionsRequest": ("name",),
        "ReceiveRequest": ("group",),
        "RegisterSchemaRequest": ("subject",),
        "ResetOffsetsRequest": ("group",),
        "RestoreProgressRequest": ("group",),
        "SchemaReference": ("subject",),
        "SchemaSettings": ("subjects",),
        "SchemaVersion": ("subject",),
        "SettleRequest": ("group",),
        "SkipRecordRequest": ("group",),
        "StoredPausedKeys": ("topic", "group"),
        "TakeTransactionalIdRequest": ("transactional_id",),
        "Topic": ("name",),
        "TaskFigures": ("topic",),
        "TaskSeries": ("topic",),
        "TopicFigures": ("topic",),
        "TransactionalId": ("transactional_id",),
        "Worker": ("group",),
    }
)
"""The fields with names of topics and groups, and transactional ids, by message."""

_Plan = tuple[tuple[FieldDescriptor, Any], ...]
"""The fields of a message type that hold names: each with None if it is a name or a list of names, or else
with the plan of its nested message.
"""
_plans: Final[dict[str, _Plan]] = {}
"""The plans by message type, and so bounded by the number of types."""


def has_names(message: Message) -> bool:
    """Whether this message type has fields that take a tenant's prefix, directly or nested."""
    return bool(_name_fields(message.DESCRIPTOR))


def add_prefix(message: Message, prefix: str) -> None:
    """Add the tenant's prefix to every name in a request, except empty ones and those of internal topics."""

    def with_prefix(field: str, name: str) -> str:
        is_internal = is_reserved_name(name) and field not in ("group", "groups", "transactional_id")
        if not name or is_internal:
            return name
        return f"{prefix}{name}"

    _map_names(message, with_prefix)


def remove_prefix(message: Message, prefix: str) -> None:
    """Remove the tenant's prefix from every name in a response."""
    _map_names(message, lambda _, name: name.removeprefix(prefix))


def _map_names(message: Message, to: Callable[[str, str], str]) -> None:
    """Replace every name in a message by what `to` returns for the name of its field and the name."""
    for field, plan in _name_fields(message.DESCRIPTOR):
        value: Any = getattr(message, field.name)
        if plan is None:
            if isinstance(value, str):
                setattr(message, field.name, to(field.name, value))
            else:
                value[:] = [to(field.name, name) for name in value]
        elif not isinstance(value, Message):
            for item in value:
                _map_names(item, to)
        elif message.HasField(field.name):
            _map_names(value, to)


def _name_fields(descriptor: Any) -> _Plan:
    """Return the plan of a message type, which is computed once."""
    known = _plans.get(descriptor.full_name)
    if known is not None:
        return known
    _plans[descriptor.full_name] = ()  # ends the recursion for messages that contain themselves
    names = NAMES.get(descriptor.name, ())
    fields: list[tuple[FieldDescriptor, Any]] = []
    for field in descriptor.fields:
        if field.name in names:
            fields.append((field, None))
        elif field.message_type is not None:
            plan = _name_fields(field.message_type)
            if plan:
                fields.append((field, plan))
    _plans[descriptor.full_name] = tuple(fields)
    return _plans[descriptor.full_name]
