"""The public names, pinned: one that comes or goes is a decision, and shows in this file."""

from __future__ import annotations

import importlib
import inspect

import pytest

import millpond
from millpond import embedded, errors, tasks, testing
from millpond.consumer import ConsumerOptions
from millpond.producer import ProducerOptions
from tests.architecture.rules import EARLIER_NAMES

PUBLIC = [
    "ABSENT",
    "Ack",
    "ArrowRecords",
    "Backoff",
    "Changes",
    "Client",
    "Consumer",
    "Delivery",
    "Duration",
    "Entry",
    "Headers",
    "Json",
    "LazyTable",
    "Message",
    "Producer",
    "Record",
    "RecordBatch",
    "RemoteFailure",
    "Runner",
    "Scheduled",
    "SendResult",
    "Serde",
    "SerdeContext",
    "Table",
    "TopicPartition",
    "Transaction",
    "VersionConflict",
    "Worker",
    "Write",
    "__version__",
    "connect",
]

EMBEDDED = [
    "GroupStats",
    "LazyTable",
    "PartitionStats",
    "Producer",
    "Queue",
    "QueueStats",
    "Table",
    "WorkCounts",
    "Worker",
    "open",
    "producer",
]

TESTING = ["LocalCluster", "message"]

ERRORS = [
    "ERRORS",
    "BrokerNotReady",
    "BufferFull",
    "ClientClosed",
    "ClusterUnavailable",
    "CommitFenced",
    "CoordinatorLoading",
    "CorruptBatch",
    "DeliveryFailed",
    "DeliveryTimeout",
    "DeserializationError",
    "DirectoryInUse",
    "ErrorCode",
    "FencedEpoch",
    "Forbidden",
    "ForkedClient",
    "GroupNotEmpty",
    "IneligibleReplica",
    "InternalError",
    "InvalidConfig",
    "InvalidGroupName",
    "InvalidRecord",
    "InvalidRequest",
    "InvalidTopicName",
    "InvalidUpdateVersion",
    "LeaseLost",
    "MillpondError",
    "NotADataDirectory",
    "NotController",
    "NotEnoughBrokers",
    "NotEnoughReplicas",
    "NotEnoughReplicasAfterAppend",
    "NotLeader",
    "OffsetOutOfRange",
    "OperationTimeout",
    "OutOfOrderSequence",
    "Outcome",
    "PartialDelivery",
    "ProducerFenced",
    "QueueFull",
    "QuotaExceeded",
    "RecordTooLarge",
    "RequestFailed",
    "StorageFailed",
    "StorageFull",
    "TooManyKeys",
    "TopicExists",
    "TransactionAborted",
    "Unauthenticated",
    "UnknownGroup",
    "UnknownMember",
    "UnknownPartition",
    "UnknownTopic",
    "UnsupportedFormat",
    "VersionConflict",
    "UnknownSchema",
    "InvalidSchema",
    "IncompatibleSchema",
    "SchemaProtected",
    "UnknownJob",
    "UnknownTask",
    "InvalidArguments",
    "JobFailed",
]


def test_the_package_exports_exactly_this() -> None:
    assert sorted(millpond.__all__) == sorted(PUBLIC)


def test_the_embedded_queue_exports_exactly_this() -> None:
    assert sorted(embedded.__all__) == sorted(EMBEDDED)


def test_the_support_for_tests_exports_exactly_this() -> None:
    assert sorted(testing.__all__) == sorted(TESTING)


def test_tasks_export_exactly_this() -> None:
    assert sorted(tasks.__all__) == sorted(
        "App Backoff Batch Bound Current Enqueued Fail FailedAttempt InvalidArguments Job JobError "
        "JobFailed JobInfo"
        " Parameter Prepared Progress STATES Snooze State Task TaskAdmin TaskInfo UnknownJob UnknownTask"
        " ScannedJob ScheduleInfo Schedules app_in app_of_queue current list_apps".split()
    )


def test_the_errors_are_exactly_these() -> None:
    assert sorted(errors.__all__) == sorted(ERRORS)


def test_every_exported_name_is_there() -> None:
    for module in (millpond, embedded, errors, testing):
        for name in module.__all__:
            assert hasattr(module, name), f"{module.__name__}.{name}"


def test_every_error_of_the_table_is_public() -> None:
    assert {cls.__name__ for cls in errors.ERRORS.values()} <= set(errors.__all__)


def test_completion_finds_names_that_are_imported_at_first_use() -> None:
    assert {"connect", "errors", "sync"} <= set(dir(millpond))


@pytest.mark.parametrize("client", [millpond.Client, millpond.sync.Client])
def test_help_shows_the_options_of_producers_and_consumers(client) -> None:
    for method, options in ((client.producer, ProducerOptions), (client.consumer, ConsumerOptions)):
        shown = inspect.signature(method).parameters
        assert set(options.__annotations__) < set(shown)
        assert not {"connection", "options"} & set(shown)


@pytest.mark.parametrize(("earlier", "name"), EARLIER_NAMES.items())
def test_a_module_that_has_moved_keeps_its_earlier_name(earlier: str, name: str) -> None:
    old, new = vars(importlib.import_module(earlier)), vars(importlib.import_module(name))
    assert [each for each in new if not each.startswith("_") and old.get(each) is not new[each]] == []
