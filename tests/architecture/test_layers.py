"""The tree obeys the rules, and each rule bites when a violation is planted."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.architecture import rules
from tests.architecture.rules import Check, Module

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def tree() -> list[Module]:
    """Every hand-written module of the project."""
    paths = sorted(path for root in rules.HAND_WRITTEN_ROOTS for path in (ROOT / root).rglob("*.py"))
    return [rules.module_at(path) for path in paths if not rules.GENERATED.match(path.as_posix())]


@pytest.mark.parametrize("check", rules.CHECKS, ids=lambda check: check.__name__)
def test_the_source_tree_obeys_the_rules(check: Check, tree) -> None:
    findings = [finding for module in tree for finding in check(module)]
    assert not findings, "\n".join(["", *findings])


def test_the_rules_look_at_the_tree(tree) -> None:
    """An empty tree would obey everything."""
    names = {module.name for module in tree}
    assert {"millpond.wire.records.batch", "millpond_broker.storage.log", "millpond.cli"} <= names


def test_every_crossing_is_in_use(tree) -> None:
    """A crossing that nobody takes any more is a door left open."""
    taken = {
        rules.crossing_of(module.name, found.target)
        for module in tree
        if module.name
        for found in module.imports
    }
    assert set(rules.CROSSINGS) <= taken


def test_the_broker_imports_of_the_sdk_what_the_architecture_page_says(tree) -> None:
    page = (ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
    listed = [set(re.findall(r"`(millpond\.\w+)`", sentence)) for sentence in re.split(r"\.\s", page)]
    imported = {
        ".".join(found.target.split(".")[:2])
        for module in tree
        if rules.within(module.name, (rules.BROKER, *rules.SHARED))
        for found in module.imports
        if rules.within(found.target, rules.CLIENT)
    }
    assert set(rules.SHARED) == imported - {"millpond.__version__"}
    assert set(rules.SHARED) in listed


def test_a_broker_loads_nothing_of_the_logs_client() -> None:
    program = "import sys, millpond_broker.app; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert "millpond._jobs.host" in loaded
    client = ("millpond._core", "millpond._runtime", "millpond._transport", "millpond.tasks")
    assert [name for name in loaded if rules.within(name, client)] == []


@pytest.mark.parametrize("package", rules.WITHOUT_CIRCLES)
def test_the_modules_of_a_package_import_each_other_in_no_circle(package: str, tree) -> None:
    assert package in {module.name for module in tree}
    circle = rules.circle_in(package, tree)
    assert not circle, " imports ".join(circle)


@pytest.mark.parametrize(
    "closing_import",
    [
        "from millpond_broker.replication.a import A",
        "from millpond_broker.replication import a",
        "import millpond_broker.replication.a",
        "from .a import A",
        "if TYPE_CHECKING:\n    from millpond_broker.replication.a import A",
        "def f():\n    from millpond_broker.replication.a import A",
    ],
)
def test_a_planted_circle_is_found(closing_import: str) -> None:
    package = "millpond_broker.replication"
    directory = "broker/src/millpond_broker/replication"
    a = Module(f"{directory}/a.py", f"from {package}.b import B")
    b = Module(f"{directory}/b.py", f"from {package}.c import C")
    assert rules.circle_in(package, [a, b, Module(f"{directory}/c.py", "")]) == []
    circle = rules.circle_in(package, [a, b, Module(f"{directory}/c.py", closing_import)])
    assert set(circle) == {f"{package}.{name}" for name in "abc"}


SDK = "client/src/millpond/__init__.py"
WIRE = "client/src/millpond/wire/x.py"
SDK_CORE = "client/src/millpond/_core/x.py"
JOBS = "client/src/millpond/_jobs/x.py"
TRANSPORT = "client/src/millpond/_transport/x.py"
TASKS = "client/src/millpond/tasks/x.py"
PRODUCER = "client/src/millpond/producer.py"
EMBEDDED = "client/src/millpond/embedded/x.py"
CLI = "client/src/millpond/cli/x.py"
CORE = "broker/src/millpond_broker/core/x.py"
STORAGE = "broker/src/millpond_broker/storage/x.py"
FILES = "broker/src/millpond_broker/storage/files.py"
METADATA = "broker/src/millpond_broker/metadata/x.py"
LIBRARY = "broker/src/millpond_broker/metadata/raft/library.py"
CODEC = "broker/src/millpond_broker/metadata/command_codec.py"
REPLICATION = "broker/src/millpond_broker/replication/x.py"
RPC = "broker/src/millpond_broker/rpc/x.py"
GATEWAY = "broker/src/millpond_gateway/http/x.py"
TEST = "tests/unit/test_x.py"

PLANTED: list[tuple[Check, str, str]] = [
    # upward, sideways, and the modules that the table does not know
    (rules.check_layers, WIRE, "from millpond._core import retry"),
    (rules.check_layers, WIRE, "from .._core import retry"),
    (rules.check_layers, WIRE, "import millpond.client"),
    (rules.check_layers, WIRE, "from millpond import Record"),
    (rules.check_layers, WIRE, "def f():\n    from millpond import client"),
    (rules.check_layers, "client/src/millpond/wire/__init__.py", "from .. import errors"),
    (rules.check_layers, SDK_CORE, "from millpond._transport import call"),
    (rules.check_layers, PRODUCER, "from millpond.cli import main"),
    (rules.check_layers, TASKS, "from millpond.sqlalchemy import InOutbox"),
    (rules.check_layers, TASKS, "import importlib\nx = importlib.import_module('millpond.sqlalchemy')"),
    (rules.check_layers, CORE, "from millpond_broker.storage import log"),
    (rules.check_layers, STORAGE, "from millpond_broker import replication as runtime"),
    (rules.check_layers, STORAGE, "import millpond_broker.metadata"),
    (rules.check_layers, RPC, "from millpond_gateway.http import app"),
    (rules.check_layers, REPLICATION, "from millpond_broker.config import BrokerConfig"),
    (rules.check_layers, "broker/src/millpond_broker/helpers.py", ""),
    (rules.check_layers, "client/src/millpond/utils/__init__.py", ""),
    # between the two packages
    (rules.check_layers, PRODUCER, "from millpond_broker.core.metadata import topic_config"),
    (rules.check_layers, CLI, "def up():\n    import millpond_broker.app"),
    (rules.check_layers, EMBEDDED, "from millpond_broker.metadata import raft"),
    (rules.check_layers, SDK, "from millpond import embedded"),
    (rules.check_layers, CLI, "from millpond.embedded import open"),
    (rules.check_layers, STORAGE, "from millpond.errors import StorageFull"),
    (rules.check_layers, STORAGE, "from millpond import Record"),
    (rules.check_layers, STORAGE, "from millpond.tasks._rules import jobs"),
    (rules.check_layers, JOBS, "from millpond._core import retry"),
    (rules.check_layers, REPLICATION, "from millpond.embedded.queue import Queue"),
    (rules.check_layers, GATEWAY, "from millpond_broker.replication import host"),
    (rules.check_layers, GATEWAY, "from millpond._core import retry"),
    (rules.check_layers, GATEWAY, "from millpond_gateway import process"),
    (rules.check_layers, CLI, "import millpond_gateway.process"),
    # foreign packages
    (rules.check_fences, PRODUCER, "import grpc"),
    (rules.check_fences, REPLICATION, "from grpc import aio"),
    (rules.check_fences, REPLICATION, "def f():\n    import grpc.aio"),
    (rules.check_fences, REPLICATION, "import pysyncobj"),
    (rules.check_fences, METADATA, "import pysyncobj"),
    (rules.check_fences, METADATA, "from google.protobuf import message"),
    (rules.check_fences, CORE, "from millpond.v1 import errors_pb2"),
    (rules.check_fences, PRODUCER, "import rich.progress"),
    # input and output, clock, randomness, threads, logs
    (rules.check_sans_io, CORE, "import os"),
    (rules.check_sans_io, CORE, "import os.path as p"),
    (rules.check_sans_io, SDK_CORE, "from time import monotonic"),
    (rules.check_sans_io, WIRE, "def f():\n    import threading"),
    (rules.check_sans_io, CORE, "import logging"),
    (rules.check_sans_io, CORE, "import random"),
    (rules.check_sans_io, CORE, "from uuid import uuid4"),
    (rules.check_sans_io, CORE, "from pathlib import Path"),
    (rules.check_sans_io, CORE, "from concurrent.futures import Future"),
    (rules.check_sans_io, CORE, "from datetime import datetime\nx = datetime.now()"),
    (rules.check_sans_io, CORE, "from datetime import datetime as d\nx = d.utcnow()"),
    (rules.check_sans_io, CORE, "import datetime as d\nx = d.date.today()"),
    (rules.check_sans_io, CORE, "x = open('f')"),
    (rules.check_sans_io, CORE, "print('x')"),
    (rules.check_sans_io, CORE, "import sys\nsys.stderr.write('x')"),
    (rules.check_sans_io, CORE, "from sys import stdout\nstdout.write('x')"),
    # around the file layer
    (rules.check_file_layer, STORAGE, "import os\nos.fsync(3)"),
    (rules.check_file_layer, STORAGE, "from os import fdatasync"),
    (rules.check_file_layer, STORAGE, "import os as system\nsystem.unlink('f')"),
    (rules.check_file_layer, STORAGE, "import os\nos.path.exists('f')"),
    (rules.check_file_layer, STORAGE, "import mmap"),
    (rules.check_file_layer, STORAGE, "x = open('f')"),
    (rules.check_file_layer, STORAGE, "def f(path):\n    path.read_bytes()"),
    (rules.check_file_layer, STORAGE, "def f(self):\n    self.path.open()"),
    (rules.check_file_layer, STORAGE, "def f(path):\n    (path / 'x').open()"),
    (rules.check_file_layer, STORAGE, "def f(directory):\n    directory.mkdir()"),
    (rules.check_file_layer, EMBEDDED, "import shutil"),
    (rules.check_file_layer, METADATA, "import os\nos.fsync(3)"),
    # form
    (rules.check_exemptions, TEST, "x = 1  # noqa"),
    (rules.check_exemptions, TEST, "x = 1  # noqa: E501"),
    (rules.check_exemptions, TEST, "x = 1  # type: ignore"),
    (rules.check_exemptions, TEST, "x = 1  # type: ignore[arg-type]"),
    (rules.check_exemptions, TEST, "x = 1  # type: ignore  # whatever it is"),
    (rules.check_exemptions, TEST, "x = 1  # pragma: no cover"),
    (rules.check_broad_except, TEST, "try:\n    f()\nexcept:\n    pass"),
    (rules.check_broad_except, TEST, "try:\n    f()\nexcept Exception:\n    pass"),
    (rules.check_broad_except, TEST, "try:\n    f()\nexcept BaseException as e:\n    raise"),
    (
        rules.check_broad_except,
        TEST,
        "try:\n    f()\nexcept (OSError, Exception):  # noqa\n    pass",
    ),
    (rules.check_tasks, REPLICATION, "import asyncio\nasyncio.create_task(f())"),
    (rules.check_tasks, REPLICATION, "from asyncio import ensure_future as go\nx = go(f())"),
    (rules.check_tasks, REPLICATION, "import asyncio\nasyncio.get_running_loop().create_task(f())"),
    (rules.check_test_imports, TEST, "from tests.unit.test_y import helper"),
    (rules.check_docstring, TEST, "x = 1"),
]


@pytest.mark.parametrize(("check", "path", "source"), PLANTED)
def test_a_planted_violation_is_found(check: Check, path: str, source: str) -> None:
    findings = check(Module(path, source))
    assert len(findings) == 1, findings
    assert findings[0].startswith(f"{path}:"), "a finding says where"


VALID: list[tuple[Check, str, str]] = [
    (
        rules.check_layers,
        SDK,
        "from millpond.wire.records.record import Record",
    ),
    (rules.check_layers, PRODUCER, "from millpond.client import Client\nfrom . import consumer"),
    (rules.check_layers, CLI, "from millpond import __version__, connect"),
    (rules.check_layers, CLI, "def f():\n    from millpond import embedded"),
    (rules.check_layers, EMBEDDED, "from millpond_broker.storage.log import Log"),
    (rules.check_layers, METADATA, "from millpond_broker.storage.files import Files"),
    (
        rules.check_layers,
        RPC,
        "from millpond.v1 import errors_pb2\nfrom millpond.wire import batch",
    ),
    (rules.check_layers, RPC, "from millpond_broker.replication import host"),
    (rules.check_layers, GATEWAY, "from millpond_gateway.shared.cluster import Cluster"),
    (rules.check_layers, GATEWAY, "import millpond\nfrom millpond.errors import UnknownTopic"),
    (rules.check_layers, TEST, "import millpond_broker.storage, millpond.cli"),
    (rules.check_fences, RPC, "import grpc\nfrom google.protobuf import message"),
    (rules.check_fences, TRANSPORT, "import grpc.aio\nfrom millpond.v1 import errors_pb2"),
    (rules.check_fences, CODEC, "from millpond.v1 import errors_pb2"),
    (rules.check_fences, LIBRARY, "import pysyncobj.node"),
    (rules.check_fences, PRODUCER, "import grpcish"),
    (rules.check_sans_io, CORE, "from datetime import datetime\ndatetime.fromtimestamp(0)"),
    (rules.check_sans_io, CORE, "def f(log):\n    log.open()\n    log.now()"),
    (rules.check_sans_io, REPLICATION, "import asyncio, os, time"),
    (
        rules.check_file_layer,
        STORAGE,
        "def f(files, path):\n    files.unlink(path)\n    Log.open(path)",
    ),
    (rules.check_file_layer, STORAGE, "def f(self, path):\n    self._files.exists(path)"),
    (rules.check_file_layer, EMBEDDED, "import os\nos.getpid()\nx: os.PathLike[str]"),
    (rules.check_file_layer, FILES, "import os\nos.fsync(3)"),
    (rules.check_exemptions, TEST, "x = 1  # noqa: E501 - a table reads better whole"),
    (rules.check_exemptions, TEST, "x = 1  # type: ignore[arg-type]  # a null raises here"),
    (rules.check_exemptions, TEST, "x = '# noqa'"),
    (rules.check_broad_except, TEST, "try:\n    f()\nexcept OSError:\n    pass"),
    (
        rules.check_broad_except,
        TEST,
        "try:\n    f()\nexcept Exception:  # the root of a task\n    raise",
    ),
    (rules.check_tasks, REPLICATION, "async def f(group):\n    group.create_task(g())"),
    (rules.check_docstring, TEST, "'''Says why.'''"),
]


@pytest.mark.parametrize(("check", "path", "source"), VALID)
def test_code_that_follows_the_rules_passes(check: Check, path: str, source: str) -> None:
    assert check(Module(path, source)) == []


def test_every_check_has_a_planted_violation() -> None:
    assert {check for check, _, _ in PLANTED} == set(rules.CHECKS)
