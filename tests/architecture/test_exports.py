"""The public names, pinned: one that comes or goes is a decision, and shows in docs/reference/modules.md."""

from __future__ import annotations

import inspect
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import millpond
from millpond import embedded, errors, tasks, testing
from millpond.consumer import ConsumerOptions
from millpond.producer import ProducerOptions
from tests.architecture import members
from tests.architecture.rules import module_at
from tests.architecture.surface import MODULES, PUBLIC, exported_by

RELEASED = set(Path(__file__).with_name("released_modules.txt").read_text().split())
"""Internal modules that a release has had without an underscore. No others join them."""
INTERNAL = ("millpond.cli.", "millpond.wire.", "millpond.v1.", "millpond.django.migrations.")
"""Packages that are internal as a whole, so that their modules need no underscore."""

ERRORS = [
    "ERRORS",
    "BrokerNotReady",
    "BufferFull",
    "ClientClosed",
    "ClusterReadOnly",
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
    "MirrorFenced",
    "ErasureIncomplete",
    "TopicGrown",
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


@pytest.mark.parametrize("module", sorted(PUBLIC.keys() - {"millpond.errors"}))
def test_a_public_module_exports_exactly_what_the_manual_lists(module) -> None:
    assert exported_by(module) == PUBLIC[module]


def test_a_new_module_is_private_unless_the_manual_lists_it() -> None:
    plain = {name for name in MODULES if "._" not in name and not name.startswith(INTERNAL)}
    assert plain - RELEASED - PUBLIC.keys() == set()
    assert RELEASED - MODULES.keys() == set()


def test_no_member_or_parameter_of_a_public_class_is_lost() -> None:
    """To rename one, keep the released name working beside the new one."""
    listed = members.listed()
    now = {}
    for path in listed:
        if "." not in path.partition(":")[2]:
            now |= members.surface_of(path)
    assert sorted(listed.keys() - now.keys()) == []
    broken = {name: members.broken_calls(listed[name], now[name]) for name in listed}
    assert {name: parameters for name, parameters in broken.items() if parameters} == {}


def test_a_new_member_of_a_public_class_is_private_or_listed() -> None:
    new = sorted(members.found().keys() - members.listed().keys())
    assert new == [], (
        "If only our own code uses these, begin their names with `_`."
        " If they are for users, document them and run `python -m tests.architecture.members`."
    )


@pytest.mark.parametrize(
    ("now", "broken"),
    [
        ("topic key more * other timeout", []),
        ("topic key timeout", []),
        ("topic key * deadline", ["timeout"]),
        ("key topic * timeout", ["topic", "key"]),
        ("topic * key timeout", ["key"]),
    ],
)
def test_a_parameter_is_lost_if_it_is_renamed_or_moved(now: str, broken: list[str]) -> None:
    assert members.broken_calls(["topic", "key", "*", "timeout"], now.split()) == broken


def test_no_public_module_is_in_a_circle_of_imports() -> None:
    """Imports for types and in functions count. An internal module counts as the public package around it."""

    def owner(name):
        while name not in PUBLIC and name.count(".") > 1:
            name = name.rpartition(".")[0]
        return name if name in MODULES else "millpond"

    graph = TopologicalSorter()
    for name, path in MODULES.items():
        found = module_at(path).imports
        targets = {it.target for it in found if it.target.startswith("millpond.")} - {"millpond.__version__"}
        if not name.startswith("millpond.wire"):  # it imports nothing else of ours
            graph.add(owner(name), *({*map(owner, targets)} - {owner(name)}))
    graph.prepare()  # raises CycleError


def test_the_errors_are_exactly_these() -> None:
    assert sorted(errors.__all__) == sorted(ERRORS)


def test_every_exported_name_is_there() -> None:
    for module in (millpond, embedded, errors, tasks, testing):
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
