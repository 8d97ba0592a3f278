"""What of the product the random runs reach, and why they do not reach the rest.

A run has reached a method if a broker has answered a call of it, a command if the metadata has accepted one,
and a setting if some topic or queue has had it.
"""

from __future__ import annotations

import dataclasses
import importlib
import pkgutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, get_args
from unittest.mock import patch

import millpond.v1
from millpond_broker.core.metadata.commands import Command
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.core.queues import settings as queue_settings
from millpond_broker.metadata import command_codec
from tests.sim.cluster.calls import Seen
from tests.sim.cluster.process import BrokerHost
from tests.sim.cluster.world import World

_REASONS: Final = {
    "the voters of these runs are a fixed model; the simulation `raft` changes real ones": (
        "method AdminService/AddVoter",
        "method AdminService/RemoveVoter",
        "command AddVoter",
        "command RemoveVoter",
        "command MoveCluster",
    ),
    "a run ends with all its brokers on their own disks, so none leaves for good": (
        "method AdminService/SetLeaving",
        "method AdminService/ForgetBroker",
        "command SetLeaving",
        "command ForgetBroker",
    ),
    "the judges of these runs expect every record; the simulation `erasures` and its stories erase keys": (
        "method ErasureService/Count",
        "method ErasureService/CancelScheduled",
        "method ErasureService/Prepare",
        "method ErasureService/ForgetReasons",
        "method ErasureService/Begin",
        "command BeginErasure",
        "command RecordErasureTrims",
        "command ConfirmErasure",
    ),
    "schemas are checked in a child process; `tests/sim/cluster/schemas.py` has runs with a stand-in": (
        "method SchemaService/Register",
        "method SchemaService/Check",
        "method SchemaService/Find",
        "topic setting schema",
    ),
    "it needs a registered schema": (
        "method SchemaService/GetSchema",
        "method SchemaService/GetVersion",
        "method SchemaService/Delete",
    ),
    "only the Kafka gateway calls it, and no gateway runs on the simulated network": (
        "method GroupService/CommitUnsubscribed",
        "method TransactionService/Delegate",
        "method TransactionService/Add",
        "method TransactionService/Finish",
        "method TransactionService/ListProducers",
    ),
    "it checks credentials, and simulated calls carry none": (
        "method AccessService/CheckLogins",
        "method SignInService/Scram",
    ),
    "only the console's sign-in uses it, which takes a browser": (
        "method SignInService/ListProviders",
        "method SignInService/RedeemCode",
        "method SignInService/SignOut",
        "command AddSession",
    ),
    "a webhook is called over a real socket": ("queue setting webhook", "queue setting webhook_secret"),
    "it takes weeks of uptime, which `tests/property/test_year.py` plays": ("queue setting abandoned",),
    "only releases at feature level 1 have proposed it": ("command ChangePartitions",),
}
EXCEPTIONS: Final[Mapping[str, str]] = {name: reason for reason, names in _REASONS.items() for name in names}
"""What random runs never reach, and why."""


def everything() -> set[str]:
    """All methods of the API, settings of topics and queues, and metadata commands."""
    stubs = [each.name for each in pkgutil.iter_modules(millpond.v1.__path__) if each.name.endswith("_pb2")]
    files = [importlib.import_module(f"millpond.v1.{name}").DESCRIPTOR for name in stubs]
    services = [service for file in files for service in file.services_by_name.values()]
    return {
        *(f"method {service.name}/{method.name}" for service in services for method in service.methods),
        *(f"topic setting {field.name}" for field in dataclasses.fields(TopicConfig)),
        *(f"queue setting {key}" for key in queue_settings._SETTINGS),
        *(f"command {command.__name__}" for command in get_args(Command)),
    }


@contextmanager
def watching(world: World) -> Iterator[Callable[[], frozenset[str]]]:
    """Gives a function that tells what the world has reached. Its brokers must start later."""
    methods: set[str] = set()
    watch = BrokerHost._watch

    def watching_answers(host: BrokerHost, path: str) -> Seen:
        seen, method = watch(host, path), f"method {path.rpartition('.')[2]}"

        def noting(way: str, data: bytes) -> None:
            if way == ">":
                methods.add(method)
            seen(way, data)

        return noting

    with patch.object(BrokerHost, "_watch", watching_answers):
        yield lambda: frozenset((*methods, *_in_metadata(world)))


def _in_metadata(world: World) -> Iterator[str]:
    for cluster in (world, *world.neighbours):
        yield from _commands(cluster)
        yield from _settings(cluster)


def _commands(world: World) -> Iterator[str]:
    for entry in world.voters.log:
        if not isinstance(world.voters._results[entry.index], Refused):
            yield f"command {type(command_codec.decode(entry.data).command).__name__}"


def _settings(world: World) -> Iterator[str]:
    topics = {
        id(topic): topic for image in world.voters.snapshots.values() for topic in image.topics.values()
    }
    for topic in topics.values():
        yield from (f"topic setting {key}" for key, _ in topic.config_set)
        for queue in topic.queues.values():
            yield from (f"queue setting {key}" for key, _ in queue_settings.to_pairs(queue))


def told(runs: Iterable[frozenset[str]]) -> Iterator[str]:
    """Lines about a batch of runs."""
    reached = frozenset[str]().union(*runs)
    missed = everything() - reached - EXCEPTIONS.keys()
    yield f"never reached, besides the {len(EXCEPTIONS)} exceptions: {', '.join(sorted(missed)) or 'nothing'}"
    if needless := reached & EXCEPTIONS.keys():
        yield f"reached, although listed as exceptions: {', '.join(sorted(needless))}"
