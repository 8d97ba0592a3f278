"""Which rights each call needs: one row for each method of every service.

`rpc.gate` applies the rows to requests, and docs/operate/rights.md has them as a table. Fields are named by
their path in the request; those that are `bytes` have the id of a topic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from millpond_broker.core.access.rules import Kind, Operation

_DESCRIBE, _READ, _WRITE, _ADMINISTER = Operation


class Need(NamedTuple):
    """An operation that has to be allowed, on the topics or groups that a field of the request names."""

    operation: Operation
    kind: Kind
    field: str = ""


class Row(NamedTuple):
    """What one method needs."""

    needs: tuple[Need, ...] = ()
    """Every request needs all of these. If empty, any known caller may call the method."""
    each: Operation | None = None
    """The operation needed for each topic in the request's list. If one topic is refused, the others are
    still served.
    """
    unless: tuple[Callable[[Any], bool], tuple[Need, ...]] | None = None
    """A predicate on the request, and the needs that replace `needs` if it holds."""
    note: str = ""
    """For the table in the manual."""


def _topic(operation: Operation, field: str) -> Need:
    return Need(operation, Kind.TOPIC, field)


def _group(operation: Operation, field: str = "group") -> Need:
    return Need(operation, Kind.GROUP, field)


_ADMINISTRATOR: Final = Row((Need(_ADMINISTER, Kind.CLUSTER),))
_SEES_ALL: Final = Row((Need(_READ, Kind.CLUSTER),))
_ENDS: Final = Row((_group(_READ, "groups"), _group(_READ, "acknowledged.group")), each=_WRITE)
_SEES: Final = "shows what the caller may see"
_SUBJECT: Final = "the subject `orders-value` has the rights of `orders`"
_BURIES: Final = "to make dead letters: write to the topic or to its dead letters"
_OF_OTHERS: Final = "to replace or cancel the message of another principal: administer the topic"
_SEES_SUBJECT: Final = Row((_topic(_DESCRIBE, "subject"),))
_TAKES: Final = (_topic(_READ, "topic_id"), _group(_READ))

ROWS: Final[Mapping[str, Row]] = MappingProxyType(
    {
        "ProduceService/Produce": Row(each=_WRITE),
        "ProducerService/InitProducer": Row(),
        "FetchService/Fetch": Row(each=_READ),
        "MetadataService/Describe": Row(note=_SEES),
        "MetadataService/Watch": Row(note=_SEES),
        "OffsetService/ListOffsets": Row(each=_DESCRIBE),
        "AdminService/CreateTopic": Row(
            (_topic(_ADMINISTER, "name"),),
            unless=(lambda request: bool(request.companion_of), (_topic(_WRITE, "companion_of"),)),
            note="a companion topic: write to the topic that it belongs to",
        ),
        "AdminService/DeleteTopic": Row((_topic(_ADMINISTER, "name"),)),
        "AdminService/AlterTopic": Row((_topic(_ADMINISTER, "name"),)),
        "AdminService/TrimTopic": Row((_topic(_ADMINISTER, "topic_id"),)),
        "AdminService/CompactTopic": Row((_topic(_ADMINISTER, "topic_id"),)),
        "AdminService/ReassignPartitions": _ADMINISTRATOR,
        "AdminService/ElectLeaders": _ADMINISTRATOR,
        "AdminService/DrainBroker": _ADMINISTRATOR,
        "AdminService/AddVoter": _ADMINISTRATOR,
        "AdminService/RemoveVoter": _ADMINISTRATOR,
        "AdminService/SetLeaving": _ADMINISTRATOR,
        "AdminService/ForgetBroker": _ADMINISTRATOR,
        "AdminService/ListQueues": Row(note=_SEES),
        "AdminService/AlterQueue": Row(
            (_group(_ADMINISTER), _topic(_READ, "topic")),
            unless=(
                lambda request: "depth" in request.set,
                (_group(_ADMINISTER), _topic(_ADMINISTER, "topic")),
            ),
            note="`depth` can stop producers: administer the topic",
        ),
        "AdminService/DeleteQueue": Row((_group(_ADMINISTER), _topic(_READ, "topic"))),
        "AdminService/SetQueueDefaults": _ADMINISTRATOR,
        "AccessService/Identify": Row(),
        "AccessService/CreateToken": _ADMINISTRATOR,
        "AccessService/ListTokens": _ADMINISTRATOR,
        "AccessService/RevokeToken": _ADMINISTRATOR,
        "AccessService/SetUser": _ADMINISTRATOR,
        "AccessService/ListUsers": _ADMINISTRATOR,
        "AccessService/DeleteUser": _ADMINISTRATOR,
        "GroupService/Join": Row((_group(_READ, "join.group"), _topic(_READ, "join.topics"))),
        "GroupService/CommitInTransaction": Row((_group(_READ),)),
        "GroupService/ListGroups": Row(note=_SEES),
        "GroupService/DescribeGroup": Row((_group(_DESCRIBE),)),
        "GroupService/ResetOffsets": Row((_group(_ADMINISTER),)),
        "GroupService/DeleteGroup": Row((_group(_ADMINISTER),)),
        "QueueService/Work": Row((_group(_READ, "worker.group"),), each=_READ, note=_BURIES),
        "QueueService/Describe": Row((_topic(_DESCRIBE, "topic_id"), _group(_DESCRIBE))),
        "QueueService/List": Row(_TAKES),
        "QueueService/Change": Row((_group(_ADMINISTER), _topic(_READ, "topic_id"))),
        "QueueService/Receive": Row(_TAKES),
        "QueueService/Settle": Row(_TAKES, note=_BURIES),
        "QueueService/Extend": Row(_TAKES),
        "QueueService/AcknowledgeInTransaction": Row(_TAKES),
        "RightsService/ChangeRules": _ADMINISTRATOR,
        "RightsService/ChangeMembers": _ADMINISTRATOR,
        "RightsService/ListRules": _SEES_ALL,
        "RightsService/TestAccess": _SEES_ALL,
        "RightsService/ChangeQuota": _ADMINISTRATOR,
        "RightsService/DescribeQuotas": Row(note="without `read` for the cluster: the caller's own"),
        "BackupService/ReadMetadata": _ADMINISTRATOR,
        "BackupService/ReadProgress": _ADMINISTRATOR,
        "BackupService/ReadScheduled": _ADMINISTRATOR,
        "BackupService/RestoreRecords": _ADMINISTRATOR,
        "BackupService/RestoreProgress": _ADMINISTRATOR,
        "ScheduleService/Schedule": Row(each=_WRITE, note=_OF_OTHERS),
        "ScheduleService/ScheduleInTransaction": Row(each=_WRITE, note=_OF_OTHERS),
        "ScheduleService/Cancel": Row((_topic(_WRITE, "topic_id"),), note=_OF_OTHERS),
        "ScheduleService/List": Row((_topic(_READ, "topic_id"),)),
        "SchemaService/Register": Row(
            (_topic(_WRITE, "subject"), _topic(_DESCRIBE, "schema.references.subject")), note=_SUBJECT
        ),
        "SchemaService/Find": _SEES_SUBJECT,
        "SchemaService/Check": _SEES_SUBJECT,
        "SchemaService/GetVersion": _SEES_SUBJECT,
        "SchemaService/GetSchema": Row(note=_SEES),
        "SchemaService/List": Row(note=_SEES),
        "SchemaService/Delete": Row((_topic(_ADMINISTER, "subject"),)),
        "SchemaService/DescribeSettings": Row(
            (_topic(_DESCRIBE, "subject"),), unless=(lambda request: not request.subject, ())
        ),
        "SchemaService/ChangeSettings": Row(
            (_topic(_ADMINISTER, "subject"),),
            # Schema ids are shared by the whole cluster.
            unless=(
                lambda request: not request.subject or request.mode.upper() == "IMPORT",
                (Need(_ADMINISTER, Kind.CLUSTER),),
            ),
            note="those of all subjects, and mode IMPORT: administer the cluster",
        ),
        "TransactionService/Take": Row(note="an id belongs to the first principal that uses it"),
        "TransactionService/End": _ENDS,
        "TransactionService/EndEach": _ENDS,
        "TransactionService/List": Row(note="without `read` for the cluster: the caller's own"),
        "TransactionService/Abort": _ADMINISTRATOR,
    }
)
"""The rows by service and method. A test compares them with the services."""


def needs_of(row: Row, request: Message) -> tuple[Need, ...]:
    """Return the rights that this request needs."""
    if row.unless is not None and row.unless[0](request):
        return row.unless[1]
    return row.needs


def values(message: Any, path: str) -> Iterator[str | bytes]:
    """Yield the values of a field, by its path. Lists have several; a message that is not set has none."""
    name, _, rest = path.partition(".")
    if rest and message.DESCRIPTOR.fields_by_name[name].has_presence and not message.HasField(name):
        return
    found: Any = getattr(message, name)
    several: Iterable[Any] = (found,) if isinstance(found, str | bytes | Message) else found
    for each in several:
        if rest:
            yield from values(each, rest)
        else:
            yield each
