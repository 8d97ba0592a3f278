"""Every method of every service, called by everybody: the table in docs/reference/rights.md.

`python -m tests.integration.security.calls` writes the table anew.
"""

from __future__ import annotations

import asyncio
import re
import tempfile
import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from millpond.v1 import (
    access_pb2,
    activity_pb2,
    admin_pb2,
    backup_pb2,
    erasures_pb2,
    errors_pb2,
    events_pb2,
    fetch_pb2,
    groups_pb2,
    keys_pb2,
    metadata_pb2,
    offsets_pb2,
    produce_pb2,
    queues_pb2,
    rights_pb2,
    schedules_pb2,
    schemas_pb2,
    transactions_pb2,
)
from millpond_broker.rpc.rights import ROWS, MethodRights
from tests.integration.security.secured import ADMINISTRATOR, Secured, secured
from tests.support.raw_client import batch, code_of, detail_of

PAGE: Final = Path(__file__).parents[3] / "docs/reference/rights.md"
BEGIN, END = "<!-- made by tests/integration/security/calls.py -->\n", "<!-- end -->"

TOPIC, GROUP = "acme.orders", "acme.billing"
CALLERS: Final[Mapping[str, str]] = {
    "anonymous": "",
    "another tenant": "mallory",
    "viewer": "viewer",
    "reader": "reader",
    "writer": "writer",
    "administrator": ADMINISTRATOR,
}
"""By the title of their column. `mallory` may do everything in a tenant of her own, `viewer` may view all,
`reader` may read the topic and the group of another tenant, and `writer` may write to the topic.
"""
RULES: Final = (
    ("tenant:other", "administer", "topic", "*"),
    ("tenant:other", "administer", "group", "*"),
    ("viewer", "view", "cluster", ""),
    ("viewer", "view", "topic", "*"),
    ("viewer", "view", "group", "*"),
    ("reader", "read", "topic", TOPIC),
    ("reader", "read", "group", "acme.*"),
    ("writer", "write", "topic", TOPIC),
)

MODULES: Final = (
    access_pb2,
    activity_pb2,
    admin_pb2,
    backup_pb2,
    erasures_pb2,
    events_pb2,
    fetch_pb2,
    groups_pb2,
    keys_pb2,
    metadata_pb2,
    offsets_pb2,
    produce_pb2,
    queues_pb2,
    rights_pb2,
    schedules_pb2,
    schemas_pb2,
    transactions_pb2,
)

REFUSED: Final = ("FORBIDDEN", "UNAUTHENTICATED")
HIDDEN: Final = ("UNKNOWN_TOPIC", "UNKNOWN_GROUP")
SUBJECT: Final = f"{TOPIC}-value"
SCHEMA: Final = schemas_pb2.Schema(kind="JSON", text="{}")


class Made(NamedTuple):
    """What there is to ask for."""

    topic_id: bytes


def _scheduled(made: Made) -> schedules_pb2.ScheduleRequest:
    message = schedules_pb2.MessageToSchedule(topic_id=made.topic_id, delay_ms=3_600_000, value=b"v")
    return schedules_pb2.ScheduleRequest(messages=[message])


def _end(made: Any) -> Any:
    return transactions_pb2.EndTransactionRequest(
        transactional_id="acme.none",
        transaction=transactions_pb2.TransactionName(producer_id=1),
        written=[transactions_pb2.WrittenPartitions(topic_id=made.topic_id, partitions=[0])],
    )


def _queue(request: Callable[..., Message], **more: Any) -> Callable[[Made], Message]:
    return lambda made: request(group=GROUP, topic_id=made.topic_id, **more)


_RULE: Final = rights_pb2.AccessRule(subject="x", operation="read", kind="topic", name="x")
REQUESTS: Final[Mapping[str, Callable[[Made], Message]]] = {
    "ProduceService/Produce": lambda made: produce_pb2.ProduceRequest(
        acks=produce_pb2.ACKS_LEADER,
        batches=[produce_pb2.ProduceBatch(topic_id=made.topic_id, batch=batch([b"v"]))],
    ),
    "ProducerService/InitProducer": lambda _: produce_pb2.InitProducerRequest(),
    "FetchService/Fetch": lambda made: fetch_pb2.FetchRequest(
        credit_bytes=1 << 20, start=[fetch_pb2.FetchStart(handle=1, topic_id=made.topic_id)]
    ),
    "KeyService/Use": lambda made: keys_pb2.KeyRequest(
        reads=[keys_pb2.KeyReads(topic_id=made.topic_id, reads=[keys_pb2.KeyRead(key=b"k")])]
    ),
    "MetadataService/Describe": lambda _: metadata_pb2.DescribeRequest(),
    "MetadataService/Watch": lambda _: metadata_pb2.WatchRequest(),
    "MetadataService/Tunnel": lambda _: metadata_pb2.TunnelRequest(broker_id=1),
    "OffsetService/ListOffsets": lambda made: offsets_pb2.ListOffsetsRequest(
        queries=[offsets_pb2.OffsetQuery(topic_id=made.topic_id)]
    ),
    "AdminService/CreateTopic": lambda _: admin_pb2.CreateTopicRequest(name="acme.new", partitions=1),
    "AdminService/CheckTopic": lambda _: admin_pb2.CheckTopicRequest(
        declared=admin_pb2.CreateTopicRequest(name=TOPIC, partitions=1)
    ),
    "AdminService/DeleteTopic": lambda _: admin_pb2.DeleteTopicRequest(name="acme.old"),
    "AdminService/AlterTopic": lambda _: admin_pb2.AlterTopicRequest(
        name=TOPIC, set={"retention_ms": "60000"}
    ),
    "AdminService/ListTopicSettings": lambda _: admin_pb2.ListTopicSettingsRequest(),
    "AdminService/TrimTopic": lambda made: admin_pb2.TrimTopicRequest(topic_id=made.topic_id),
    "AdminService/CompactTopic": lambda made: admin_pb2.CompactTopicRequest(topic_id=made.topic_id),
    "AdminService/ReassignPartitions": lambda _: admin_pb2.ReassignPartitionsRequest(
        name=TOPIC, partitions=[admin_pb2.PartitionReplicas(partition=0, replicas=[1])]
    ),
    "AdminService/ElectLeaders": lambda _: admin_pb2.ElectLeadersRequest(name=TOPIC),
    "AdminService/DrainBroker": lambda _: admin_pb2.DrainBrokerRequest(broker_id=1),
    "AdminService/AddVoter": lambda _: admin_pb2.AddVoterRequest(broker_id=9),
    "AdminService/Balance": lambda _: admin_pb2.BalanceRequest(on=False),
    "AdminService/SetLeaving": lambda _: admin_pb2.SetLeavingRequest(),
    "AdminService/GiveUpDamaged": lambda made: admin_pb2.GiveUpDamagedRequest(topic_id=made.topic_id),
    "AdminService/ForgetBroker": lambda _: admin_pb2.ForgetBrokerRequest(broker_id=9),
    "AdminService/RemoveVoter": lambda _: admin_pb2.RemoveVoterRequest(broker_id=9),
    "AdminService/ListQueues": lambda _: admin_pb2.ListQueuesRequest(),
    "AdminService/AlterQueue": lambda _: admin_pb2.AlterQueueRequest(
        topic=TOPIC, group=GROUP, set={"lease": "60000"}, may_create=True
    ),
    "AdminService/DeleteQueue": lambda _: admin_pb2.DeleteQueueRequest(topic=TOPIC, group=GROUP),
    "AdminService/ChangePausedKeys": lambda _: admin_pb2.ChangePausedKeysRequest(
        topic=TOPIC, group=GROUP, keys=[b"k"]
    ),
    "AdminService/ListPausedKeys": lambda _: admin_pb2.ListPausedKeysRequest(
        topic=TOPIC, group=GROUP, limit=1
    ),
    "AdminService/SetQueueDefaults": lambda _: admin_pb2.SetQueueDefaultsRequest(
        defaults=admin_pb2.QueueDefaults(pattern="acme.*", settings={"lease": "60000"})
    ),
    "AccessService/Identify": lambda _: access_pb2.IdentifyRequest(),
    "AccessService/CreateToken": lambda _: access_pb2.CreateTokenRequest(
        id="x", name="x", token_hash=bytes(32)
    ),
    "AccessService/ListTokens": lambda _: access_pb2.ListTokensRequest(),
    "AccessService/RevokeToken": lambda _: access_pb2.RevokeTokenRequest(id="none"),
    "AccessService/SetUser": lambda _: access_pb2.SetUserRequest(name="x"),
    "AccessService/ListUsers": lambda _: access_pb2.ListUsersRequest(),
    "AccessService/DeleteUser": lambda _: access_pb2.DeleteUserRequest(name="none"),
    "AccessService/SetIssuer": lambda _: access_pb2.SetIssuerRequest(),
    "AccessService/ListIssuers": lambda _: access_pb2.ListIssuersRequest(),
    "AccessService/RemoveIssuer": lambda _: access_pb2.RemoveIssuerRequest(name="none"),
    "AccessService/CheckLogins": lambda _: access_pb2.CheckLoginsRequest(),
    "ActivityService/Measure": lambda _: activity_pb2.MeasureRequest(with_topics=True, with_queues=True),
    "ActivityService/ReadHistory": lambda _: activity_pb2.ReadHistoryRequest(),
    "ActivityService/MeasureLoad": lambda _: activity_pb2.MeasureLoadRequest(),
    "ErasureService/Count": lambda made: erasures_pb2.ErasedKeys(topic_id=made.topic_id, keys=[b"k"]),
    "ErasureService/CancelScheduled": lambda made: erasures_pb2.EraseScheduledRequest(
        topic_ids=[made.topic_id], keys=[b"k"]
    ),
    "ErasureService/Prepare": lambda made: erasures_pb2.ErasedKeys(topic_id=made.topic_id, keys=[b"k"]),
    "ErasureService/ForgetReasons": lambda made: erasures_pb2.ForgetReasonsRequest(topic_id=made.topic_id),
    "ErasureService/Begin": lambda made: erasures_pb2.BeginErasureRequest(
        topics=[erasures_pb2.ErasedTopic(topic_id=made.topic_id)]
    ),
    "ErasureService/List": lambda made: erasures_pb2.ListErasuresRequest(topic_id=made.topic_id),
    "EventService/ListEvents": lambda _: events_pb2.ListEventsRequest(partitions_max=100),
    "GroupService/Join": lambda _: groups_pb2.MemberRequest(
        request_id=1, join=groups_pb2.JoinGroup(group="acme.readers", member_id="m", topics=[TOPIC])
    ),
    "GroupService/CommitInTransaction": lambda _: groups_pb2.CommitInTransactionRequest(
        group=GROUP, member_id="m"
    ),
    "GroupService/CommitUnsubscribed": lambda made: groups_pb2.CommitUnsubscribedRequest(
        group=GROUP, member_id="m", offsets=[groups_pb2.GroupOffset(topic_id=made.topic_id)]
    ),
    "GroupService/ListGroups": lambda _: groups_pb2.ListGroupsRequest(),
    "GroupService/DescribeGroup": lambda _: groups_pb2.DescribeGroupRequest(group=GROUP),
    "GroupService/ResetOffsets": lambda _: groups_pb2.ResetOffsetsRequest(group=GROUP),
    "GroupService/PauseGroup": lambda _: groups_pb2.PauseGroupRequest(group=GROUP),
    "GroupService/SkipRecord": lambda made: groups_pb2.SkipRecordRequest(
        group=GROUP, record=groups_pb2.SkippedRecord(topic_id=made.topic_id), undo=True
    ),
    "GroupService/DeleteGroup": lambda _: groups_pb2.DeleteGroupRequest(group=GROUP),
    "QueueService/Work": lambda made: queues_pb2.WorkRequest(
        worker=queues_pb2.Worker(group=GROUP, worker_id="w", concurrency=1),
        start=[queues_pb2.WorkStart(handle=1, topic_id=made.topic_id)],
        ping=1,
    ),
    "QueueService/Describe": _queue(queues_pb2.DescribeWorkRequest),
    "QueueService/List": _queue(queues_pb2.ListWorkRequest, state=queues_pb2.WORK_STATE_READY, limit=1),
    "QueueService/Select": _queue(queues_pb2.SelectWorkRequest, states=[queues_pb2.WORK_STATE_READY]),
    "QueueService/ChangeSelected": lambda made: queues_pb2.ChangeSelectedRequest(
        selection=_queue(queues_pb2.SelectWorkRequest, states=[queues_pb2.WORK_STATE_WAITING])(made),
        action=queues_pb2.WORK_ACTION_SKIP,
    ),
    "QueueService/Find": _queue(queues_pb2.FindWorkRequest, key=b"k"),
    "QueueService/Cancel": _queue(queues_pb2.CancelWorkRequest, offset=1 << 40),
    "QueueService/Change": _queue(queues_pb2.ChangeWorkRequest),
    "QueueService/Receive": _queue(queues_pb2.ReceiveRequest, messages_max=0),
    "QueueService/Settle": _queue(queues_pb2.SettleRequest),
    "QueueService/Extend": _queue(queues_pb2.ExtendRequest),
    "QueueService/AcknowledgeInTransaction": _queue(queues_pb2.AcknowledgeInTransactionRequest),
    "QueueService/DescribeEach": lambda made: queues_pb2.DescribeEachRequest(
        requests=[REQUESTS["QueueService/Describe"](made)]
    ),
    "QueueService/FindEach": lambda made: queues_pb2.FindEachRequest(
        requests=[REQUESTS["QueueService/Find"](made)]
    ),
    "RightsService/ChangeRules": lambda _: rights_pb2.ChangeRulesRequest(added=[_RULE]),
    "RightsService/ChangeMembers": lambda _: rights_pb2.ChangeMembersRequest(party="role:x", added=["x"]),
    "RightsService/ListRules": lambda _: rights_pb2.ListRulesRequest(),
    "RightsService/TestAccess": lambda _: rights_pb2.TestAccessRequest(
        principal="x", operation="read", kind="topic", name="x"
    ),
    "RightsService/ChangeQuota": lambda _: rights_pb2.ChangeQuotaRequest(subject="x", set={"connections": 9}),
    "RightsService/DescribeQuotas": lambda _: rights_pb2.DescribeQuotasRequest(),
    "BackupService/ReadMetadata": lambda _: backup_pb2.ReadMetadataRequest(),
    "BackupService/ReadProgress": _queue(backup_pb2.ReadProgressRequest),
    "BackupService/ReadScheduled": lambda _: backup_pb2.ReadScheduledRequest(),
    "BackupService/HoldCommits": lambda _: backup_pb2.HoldCommitsRequest(),
    "BackupService/HoldScheduled": lambda _: backup_pb2.HoldScheduledRequest(),
    "BackupService/FindBatch": lambda made: backup_pb2.SentBatch(topic_id=made.topic_id),
    "BackupService/DescribeRole": lambda _: backup_pb2.DescribeRoleRequest(),
    "BackupService/SetRole": lambda _: backup_pb2.SetRoleRequest(role="none"),
    "BackupService/ReadStaged": lambda _: backup_pb2.ReadStagedRequest(),
    "BackupService/DescribeStandby": lambda _: backup_pb2.DescribeStandbyRequest(),
    "BackupService/RestoreRecords": lambda made: backup_pb2.RestoreRecordsRequest(topic_id=made.topic_id),
    "BackupService/RestoreProgress": _queue(backup_pb2.RestoreProgressRequest),
    "ScheduleService/Schedule": _scheduled,
    "ScheduleService/ScheduleInTransaction": _scheduled,
    "ScheduleService/Cancel": lambda made: schedules_pb2.CancelScheduledRequest(
        topic_id=made.topic_id, id="x"
    ),
    "ScheduleService/Find": lambda made: schedules_pb2.FindScheduledRequest(topic_id=made.topic_id, id="x"),
    "ScheduleService/List": lambda made: schedules_pb2.ListScheduledRequest(topic_id=made.topic_id, limit=1),
    "ScheduleService/Scan": lambda made: schedules_pb2.ScanScheduledRequest(topic_id=made.topic_id, limit=1),
    "SchemaService/Register": lambda _: schemas_pb2.RegisterSchemaRequest(subject=SUBJECT, schema=SCHEMA),
    "SchemaService/Find": lambda _: schemas_pb2.FindSchemaRequest(subject=SUBJECT, schema=SCHEMA),
    "SchemaService/Check": lambda _: schemas_pb2.CheckSchemaRequest(subject=SUBJECT, schema=SCHEMA),
    "SchemaService/GetVersion": lambda _: schemas_pb2.GetSchemaVersionRequest(subject=SUBJECT),
    "SchemaService/GetSchema": lambda _: schemas_pb2.GetSchemaRequest(id=1),
    "SchemaService/List": lambda _: schemas_pb2.ListSchemasRequest(),
    "SchemaService/Delete": lambda _: schemas_pb2.DeleteSchemasRequest(subject=SUBJECT),
    "SchemaService/DescribeSettings": lambda _: schemas_pb2.DescribeSchemaSettingsRequest(subject=SUBJECT),
    "SchemaService/ChangeSettings": lambda _: schemas_pb2.ChangeSchemaSettingsRequest(
        subject=SUBJECT, mode="READWRITE"
    ),
    "TransactionService/Take": lambda _: transactions_pb2.TakeTransactionalIdRequest(
        transactional_id=f"acme.{uuid.uuid4().hex}", instance="x", timeout_ms=60_000
    ),
    "TransactionService/End": _end,
    "TransactionService/EndEach": _end,
    "TransactionService/Delegate": lambda _: transactions_pb2.DelegateRequest(
        transactional_id=f"acme.{uuid.uuid4().hex}", timeout_ms=60_000
    ),
    "TransactionService/Add": lambda made: transactions_pb2.AddToTransactionRequest(
        transactional_id="acme.none", partitions=_end(made).written
    ),
    "TransactionService/Finish": lambda _: transactions_pb2.FinishTransactionRequest(
        transactional_id="acme.none"
    ),
    "TransactionService/ListProducers": lambda made: transactions_pb2.ListProducersRequest(
        topic_id=made.topic_id
    ),
    "TransactionService/List": lambda _: transactions_pb2.ListTransactionsRequest(),
    "TransactionService/Abort": lambda _: transactions_pb2.AbortTransactionRequest(
        transactional_id="acme.none"
    ),
}
"""By method. Each is one that an administrator may send, and that changes nothing the next ones need."""


async def answer(channel: Any, method: str, request: Message, metadata: Any) -> str:
    """The code of the error that the broker answers with; empty: it served the request."""
    name, _, call = method.partition("/")
    service = _service(name)
    described = service.methods_by_name[call]
    path, response = f"/{service.full_name}/{call}", GetMessageClass(described.output_type)
    options = {"request_serializer": _serialize, "response_deserializer": response.FromString}
    try:
        if described.client_streaming:
            stream = channel.stream_stream(path, **options)(metadata=metadata)
            with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # what is read says why
                await stream.write(request)
            return _first_error(await _read(stream))
        if described.server_streaming:
            return _first_error(
                await _read(channel.unary_stream(path, **options)(request, metadata=metadata))
            )
        return _first_error(
            await channel.unary_unary(path, **options)(request, metadata=metadata, timeout=20)
        )
    except grpc.aio.AioRpcError as error:
        detail = detail_of(error)
        if detail is not None:
            return code_of(detail)
        if error.code() is not grpc.StatusCode.INTERNAL:
            raise
    # gRPC loses the reason if a stream is refused just when its first message is being sent.
    return await answer(channel, method, request, metadata)


async def _read(stream: Any) -> Any:
    """The first response. A stream that is refused raises its error."""
    try:
        response = await stream.read()
        if response is grpc.aio.EOF:
            raise grpc.aio.AioRpcError(
                await stream.code(), await stream.initial_metadata(), await stream.trailing_metadata()
            )
        return response
    finally:
        stream.cancel()


def _first_error(message: Any) -> str:
    """An error anywhere in a response: that of a batch, say."""
    if isinstance(message, errors_pb2.ErrorDetail):
        return code_of(message)
    for field, value in message.ListFields():
        if field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for each in (value,) if isinstance(value, Message) else list(value):
                if found := _first_error(each):
                    return found
    return ""


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


def _service(name: str) -> Any:
    for module in MODULES:
        if name in module.DESCRIPTOR.services_by_name:
            return module.DESCRIPTOR.services_by_name[name]
    raise AssertionError(f"{name} is in none of these")


def shown(code: str, row: MethodRights, title: str) -> str:
    """The cell for such an answer."""
    if code in REFUSED:
        return "no"
    if title == "another tenant" and (row.needs or row.each):
        return "its own"
    return "yes"


async def ask_all(cluster: Secured) -> dict[str, dict[str, str]]:
    """The codes by method and caller."""
    topic_id = await cluster.prepare(TOPIC, GROUP, RULES, {"tenant:other": ["mallory"]})
    found: dict[str, dict[str, str]] = {}
    for method, request in REQUESTS.items():
        found[method] = {}
        for title, caller in CALLERS.items():
            if method == "AdminService/DeleteTopic":
                await cluster.prepare("acme.old", GROUP)
            found[method][title] = await answer(
                cluster.channel, method, request(Made(topic_id)), cluster.metadata(caller)
            )
    return found


def table(codes: Mapping[str, Mapping[str, str]]) -> str:
    """The table, as it stands in the manual."""
    titles = ["call", "needs", *CALLERS, "read-only cluster"]
    lines = [f"| {' | '.join(titles)} |", f"|{' --- |' * len(titles)}"]
    for method, answers in codes.items():
        row = ROWS[method]
        needs = [f"{need.operation} the {need.kind}" for need in row.needs]
        needs += [f"{row.each} each topic"] * (row.each is not None)
        text = " and ".join(dict.fromkeys(needs)) or "to be known"
        cells = [shown(code, row, title) for title, code in answers.items()]
        cells.append(row.read_only.value)
        note = f"; {row.note}" if row.note else ""
        lines.append(f"| `{method.replace('Service/', '.')}` | {text}{note} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def in_page(page: str) -> str:
    """The table that the page has."""
    found = re.search(f"{re.escape(BEGIN)}(.*?){re.escape(END)}", page, re.DOTALL)
    assert found is not None, "it has the two marks"
    return found[1]


@asynccontextmanager
async def _in_directory() -> AsyncIterator[Secured]:
    with tempfile.TemporaryDirectory() as directory:
        async with secured(Path(directory)) as cluster:
            yield cluster


async def _write() -> None:
    async with _in_directory() as cluster:
        codes = await ask_all(cluster)
    made = table(codes)
    page = PAGE.read_text(encoding="utf-8")
    PAGE.write_text(page.replace(BEGIN + in_page(page) + END, BEGIN + made + END), encoding="utf-8")


if __name__ == "__main__":
    asyncio.run(_write())
