"""Which rights each call needs: one row for each method of every service.

`rpc.gate` applies the rows to requests, and docs/reference/rights.md has them as a table. Fields
are named by their path in the request; those that are `bytes` have the id of a topic.

A scheduled message's id belongs to the principal that schedules it, even in a transaction that is still open.
A message scheduled without `security.required` has no owner, so any writer can cancel it.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from millpond.wire.replies import OWN_PARTITIONS, SETTINGS, without_principal
from millpond_broker.core.access.rules import Kind, Operation

_DESCRIBE, _VIEW, _READ, _WRITE, _ADMINISTER = Operation


class RequiredRight(NamedTuple):
    """An operation that the caller must be allowed to perform on the topics or groups that a field of the
    request names.
    """

    operation: Operation
    kind: Kind
    field: str = ""


class Unless(NamedTuple):
    """An exception in a method's row: the rights that a request needs instead, if `applies` holds for it."""

    applies: Callable[[Any], bool]
    needs: tuple[RequiredRight, ...]


class WhenReadOnly(enum.Enum):
    """What a cluster that takes no writes does with the calls of a method (rule M1)."""

    REFUSED = "rejected"
    """Unless a standby gets the call from its mirror. This is the default, so that no write is overlooked."""
    SERVED = "served"
    PARTLY = "rejects new writes"
    """The call's reads and retries are served. Whatever would store something new checks the role itself."""


class MethodRights(NamedTuple):
    """The rights that a caller needs for one gRPC method, and the roles of the cluster that allow it."""

    needs: tuple[RequiredRight, ...] = ()
    """Every request needs all of these. If empty, any known caller may call the method."""
    each: Operation | None = None
    """The operation needed for each topic in the request's list. If one topic is refused, the others are
    still served.
    """
    unless: tuple[Unless, ...] = ()
    """The requests that need other rights than `needs`."""
    note: str = ""
    """A remark for this method's row in docs/reference/rights.md."""
    read_only: WhenReadOnly = WhenReadOnly.REFUSED


def _creates_reply_topic(request: Any) -> bool:
    is_usual = request.partitions == OWN_PARTITIONS and dict(request.config) == SETTINGS
    return is_usual and without_principal(request.name) != request.name


def _served(row: MethodRights) -> MethodRights:
    return row._replace(read_only=WhenReadOnly.SERVED)


def _partly_served(row: MethodRights) -> MethodRights:
    return row._replace(read_only=WhenReadOnly.PARTLY)


def _topic(operation: Operation, field: str) -> RequiredRight:
    return RequiredRight(operation, Kind.TOPIC, field)


def _group(operation: Operation, field: str = "group") -> RequiredRight:
    return RequiredRight(operation, Kind.GROUP, field)


_ADMINISTRATOR: Final = MethodRights((RequiredRight(_ADMINISTER, Kind.CLUSTER),))
_SEES_ALL: Final = MethodRights((RequiredRight(_VIEW, Kind.CLUSTER),))
_END_TRANSACTION: Final = MethodRights(
    (_group(_READ, "groups"), _group(_READ, "acknowledged.group")), each=_WRITE
)
_OWN_ID_NOTE: Final = "only with the caller's own transactional id"
_FILTERED_NOTE: Final = "shows what the caller may see"
_SUBJECT_NOTE: Final = "the subject `orders-value` has the rights of `orders`"
_DEAD_LETTER_NOTE: Final = "write to a dead-letter topic that was created manually"
_OWNER_NOTE: Final = "to replace or cancel the message of another principal: administer the topic"
_SEES_SUBJECT: Final = MethodRights((_topic(_DESCRIBE, "subject"),))
_SEES_QUEUE: Final = MethodRights((_topic(_VIEW, "topic_id"), _group(_VIEW)))
_DELETES_RECORDS: Final = MethodRights((_topic(_ADMINISTER, "topic_id"),))
_CONSUME_RIGHTS: Final = (_topic(_READ, "topic_id"), _group(_READ))

ROWS: Final[Mapping[str, MethodRights]] = MappingProxyType(
    {
        "ProduceService/Produce": _partly_served(MethodRights(each=_WRITE)),
        "ProducerService/InitProducer": _served(MethodRights()),
        "FetchService/Fetch": _served(MethodRights(each=_VIEW)),
        "KeyService/Use": _partly_served(
            MethodRights(
                each=_VIEW,
                note="to write: write to it; with a condition: read too; "
                "to change a job: both, and rights for its queue",
            )
        ),
        "MetadataService/Describe": _served(MethodRights(note=_FILTERED_NOTE)),
        "MetadataService/Watch": _served(MethodRights(note=_FILTERED_NOTE)),
        "MetadataService/Tunnel": _served(MethodRights(note="the broker at its end checks each call inside")),
        "OffsetService/ListOffsets": _served(MethodRights(each=_DESCRIBE)),
        "AdminService/CreateTopic": MethodRights(
            (_topic(_ADMINISTER, "name"),),
            unless=(
                Unless(lambda request: bool(request.companion_of), (_topic(_WRITE, "companion_of"),)),
                Unless(_creates_reply_topic, (_topic(_READ, "name"),)),
            ),
            note="a companion topic: write to the topic that it belongs to; one's own reply topic: read",
        ),
        "AdminService/CheckTopic": _served(MethodRights((_topic(_DESCRIBE, "declared.name"),))),
        "AdminService/DeleteTopic": MethodRights((_topic(_ADMINISTER, "name"),)),
        "AdminService/AlterTopic": MethodRights((_topic(_ADMINISTER, "name"),)),
        "AdminService/ListTopicSettings": _served(MethodRights()),
        "AdminService/TrimTopic": _DELETES_RECORDS,
        "AdminService/CompactTopic": _served(_DELETES_RECORDS),
        "ErasureService/Count": _served(_DELETES_RECORDS),
        "ErasureService/CancelScheduled": MethodRights((_topic(_ADMINISTER, "topic_ids"),)),
        "ErasureService/Prepare": _DELETES_RECORDS,
        "ErasureService/ForgetReasons": _DELETES_RECORDS,
        "ErasureService/Begin": MethodRights((_topic(_ADMINISTER, "topics.topic_id"),)),
        "ErasureService/List": _served(
            _DELETES_RECORDS._replace(
                unless=(Unless(lambda request: not request.topic_id, _ADMINISTRATOR.needs),),
                note="without a topic: administer the cluster",
            )
        ),
        "AdminService/ReassignPartitions": _served(_ADMINISTRATOR),
        "AdminService/ElectLeaders": _served(_ADMINISTRATOR),
        "AdminService/DrainBroker": _served(_ADMINISTRATOR),
        "AdminService/AddVoter": _served(_ADMINISTRATOR),
        "AdminService/RemoveVoter": _served(_ADMINISTRATOR),
        "AdminService/Balance": _served(
            _ADMINISTRATOR._replace(
                unless=(Unless(lambda request: not request.ListFields(), _SEES_ALL.needs),),
                note="to only ask: view it",
            )
        ),
        "AdminService/SetLeaving": _served(_ADMINISTRATOR),
        "AdminService/GiveUpDamaged": _served(_ADMINISTRATOR),
        "AdminService/ForgetBroker": _served(_ADMINISTRATOR),
        "AdminService/ListQueues": _served(MethodRights(note=_FILTERED_NOTE)),
        "AdminService/AlterQueue": MethodRights(
            (_group(_ADMINISTER), _topic(_READ, "topic")),
            unless=(
                Unless(
                    lambda request: "depth" in request.set,
                    (_group(_ADMINISTER), _topic(_ADMINISTER, "topic")),
                ),
            ),
            note="`depth` can stop producers: administer the topic",
        ),
        "AdminService/DeleteQueue": MethodRights((_group(_ADMINISTER), _topic(_READ, "topic"))),
        "AdminService/ChangePausedKeys": MethodRights((_group(_ADMINISTER), _topic(_READ, "topic"))),
        "AdminService/ListPausedKeys": _served(MethodRights((_topic(_VIEW, "topic"), _group(_VIEW)))),
        "AdminService/SetQueueDefaults": _ADMINISTRATOR,
        "AccessService/Identify": _served(MethodRights()),
        "AccessService/CreateToken": _served(_ADMINISTRATOR),
        "AccessService/ListTokens": _served(_ADMINISTRATOR),
        "AccessService/RevokeToken": _served(_ADMINISTRATOR),
        "AccessService/SetUser": _served(_ADMINISTRATOR),
        "AccessService/ListUsers": _served(_ADMINISTRATOR),
        "AccessService/DeleteUser": _served(_ADMINISTRATOR),
        "AccessService/SetIssuer": _served(_ADMINISTRATOR),
        "AccessService/ListIssuers": _served(_ADMINISTRATOR),
        "AccessService/RemoveIssuer": _served(_ADMINISTRATOR),
        "AccessService/CheckLogins": _served(
            MethodRights(note="about others: write to the topic `mqtt.sessions`")
        ),
        "ActivityService/Measure": _served(MethodRights(note=_FILTERED_NOTE)),
        "ActivityService/ReadHistory": _served(MethodRights(note=_FILTERED_NOTE)),
        "ActivityService/MeasureLoad": _served(MethodRights(note="to see the clients: view the cluster")),
        "EventService/ListEvents": _served(MethodRights(note=_FILTERED_NOTE)),
        "GroupService/Join": MethodRights((_group(_READ, "join.group"), _topic(_READ, "join.topics"))),
        "GroupService/CommitInTransaction": MethodRights((_group(_READ),)),
        "GroupService/CommitUnsubscribed": MethodRights((_group(_READ), _topic(_READ, "offsets.topic_id"))),
        "GroupService/ListGroups": _served(MethodRights(note=_FILTERED_NOTE)),
        "GroupService/DescribeGroup": _served(MethodRights((_group(_DESCRIBE),))),
        "GroupService/ResetOffsets": MethodRights((_group(_ADMINISTER),)),
        "GroupService/PauseGroup": MethodRights((_group(_ADMINISTER),)),
        "GroupService/SkipRecord": MethodRights((_group(_ADMINISTER),)),
        "GroupService/DeleteGroup": MethodRights((_group(_ADMINISTER),)),
        "QueueService/Work": MethodRights(
            (_group(_READ, "worker.group"),), each=_READ, note=_DEAD_LETTER_NOTE
        ),
        "QueueService/Describe": _served(MethodRights((_topic(_DESCRIBE, "topic_id"), _group(_DESCRIBE)))),
        "QueueService/List": _served(_SEES_QUEUE),
        "QueueService/Find": _served(_SEES_QUEUE),
        "QueueService/Cancel": MethodRights(_CONSUME_RIGHTS),
        "QueueService/Change": MethodRights((_group(_ADMINISTER), _topic(_READ, "topic_id"))),
        "QueueService/Select": _served(_SEES_QUEUE),
        "QueueService/ChangeSelected": MethodRights(
            (_group(_ADMINISTER, "selection.group"), _topic(_READ, "selection.topic_id"))
        ),
        "QueueService/Receive": MethodRights(_CONSUME_RIGHTS, note=_DEAD_LETTER_NOTE),
        "QueueService/Settle": MethodRights(_CONSUME_RIGHTS, note=_DEAD_LETTER_NOTE),
        "QueueService/Extend": MethodRights(_CONSUME_RIGHTS),
        "QueueService/AcknowledgeInTransaction": MethodRights(_CONSUME_RIGHTS),
        "QueueService/DescribeEach": _served(
            MethodRights((_topic(_DESCRIBE, "requests.topic_id"), _group(_DESCRIBE, "requests.group")))
        ),
        "QueueService/FindEach": _served(
            MethodRights((_topic(_VIEW, "requests.topic_id"), _group(_VIEW, "requests.group")))
        ),
        "RightsService/ChangeRules": _served(_ADMINISTRATOR),
        "RightsService/ChangeMembers": _served(_ADMINISTRATOR),
        "RightsService/ListRules": _served(_SEES_ALL),
        "RightsService/TestAccess": _served(_SEES_ALL),
        "RightsService/ChangeQuota": _served(_ADMINISTRATOR),
        "RightsService/DescribeQuotas": _served(
            MethodRights(note="without `view` for the cluster: the caller's own")
        ),
        "BackupService/ReadMetadata": _served(_ADMINISTRATOR),
        "BackupService/ReadProgress": _served(_ADMINISTRATOR),
        "BackupService/ReadScheduled": _served(_ADMINISTRATOR),
        "BackupService/HoldCommits": _served(_ADMINISTRATOR),
        "BackupService/HoldScheduled": _served(_ADMINISTRATOR),
        "BackupService/FindBatch": _served(_ADMINISTRATOR),
        "BackupService/DescribeRole": _served(_SEES_ALL),
        "BackupService/SetRole": _served(_ADMINISTRATOR),
        "BackupService/ReadStaged": _served(_ADMINISTRATOR),
        "BackupService/DescribeStandby": _served(_SEES_ALL),
        "BackupService/RestoreRecords": _ADMINISTRATOR,
        "BackupService/RestoreProgress": _ADMINISTRATOR,
        "ScheduleService/Schedule": _partly_served(MethodRights(each=_WRITE, note=_OWNER_NOTE)),
        "ScheduleService/ScheduleInTransaction": MethodRights(each=_WRITE, note=_OWNER_NOTE),
        "ScheduleService/Cancel": MethodRights((_topic(_WRITE, "topic_id"),), note=_OWNER_NOTE),
        "ScheduleService/Find": _served(MethodRights((_topic(_VIEW, "topic_id"),))),
        "ScheduleService/List": _served(MethodRights((_topic(_VIEW, "topic_id"),))),
        "ScheduleService/Scan": _served(
            MethodRights(
                (_topic(_VIEW, "topic_id"),),
                unless=(Unless(lambda request: not request.topic_id, ()),),
                note="without a topic: shows those that the caller may view",
            )
        ),
        "SchemaService/Register": MethodRights(
            (_topic(_WRITE, "subject"), _topic(_DESCRIBE, "schema.references.subject")), note=_SUBJECT_NOTE
        ),
        "SchemaService/Find": _served(_SEES_SUBJECT),
        "SchemaService/Check": _served(_SEES_SUBJECT),
        "SchemaService/GetVersion": _served(_SEES_SUBJECT),
        "SchemaService/GetSchema": _served(MethodRights(note=_FILTERED_NOTE)),
        "SchemaService/List": _served(MethodRights(note=_FILTERED_NOTE)),
        "SchemaService/Delete": MethodRights((_topic(_ADMINISTER, "subject"),)),
        "SchemaService/DescribeSettings": _served(
            MethodRights(
                (_topic(_DESCRIBE, "subject"),), unless=(Unless(lambda request: not request.subject, ()),)
            )
        ),
        "SchemaService/ChangeSettings": MethodRights(
            (_topic(_ADMINISTER, "subject"),),
            # Schema ids are shared by the whole cluster.
            unless=(
                Unless(
                    lambda request: not request.subject or request.mode.upper() == "IMPORT",
                    (RequiredRight(_ADMINISTER, Kind.CLUSTER),),
                ),
            ),
            note="those of all subjects, and mode IMPORT: administer the cluster",
        ),
        "TransactionService/Take": MethodRights(
            note="any right beyond `view`; an id belongs to the first principal that uses it"
        ),
        "TransactionService/End": _partly_served(_END_TRANSACTION),
        "TransactionService/EndEach": _partly_served(_END_TRANSACTION),
        "TransactionService/Delegate": MethodRights(note="as `Take`"),
        "TransactionService/Add": MethodRights((_group(_READ, "groups"),), each=_WRITE, note=_OWN_ID_NOTE),
        "TransactionService/Finish": _partly_served(MethodRights(note=_OWN_ID_NOTE)),
        "TransactionService/ListProducers": _served(MethodRights((_topic(_VIEW, "topic_id"),))),
        "TransactionService/List": _served(
            MethodRights(note="without `view` for the cluster: the caller's own")
        ),
        "TransactionService/Abort": _served(_ADMINISTRATOR),
    }
)
"""The rows by service and method. A test compares them with the services."""


def required_rights(row: MethodRights, request: Message) -> tuple[RequiredRight, ...]:
    """Return the rights that this request needs."""
    return next((each.needs for each in row.unless if each.applies(request)), row.needs)


def field_values(message: Any, path: str) -> Iterator[str | bytes]:
    """Yield the values at a dotted field path: each item of a repeated field, none of an unset message."""
    name, _, inner_path = path.partition(".")
    if inner_path:
        can_be_unset = message.DESCRIPTOR.fields_by_name[name].has_presence
        if can_be_unset and not message.HasField(name):
            return
    value: Any = getattr(message, name)
    is_single = isinstance(value, str | bytes | Message)
    items: Iterable[Any] = (value,) if is_single else value
    for item in items:
        if inner_path:
            yield from field_values(item, inner_path)
        else:
            yield item
